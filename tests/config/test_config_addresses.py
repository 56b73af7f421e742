"""The keys of virtual IPs and health checks."""

import pytest

from nefia.config.diff import differing
from nefia.config.schema.top_level import MAX_SERVICES
from nefia.config.validation.programs import lacking
from nefia.config.validation.virtual_ips import unusual_addresses
from nefia.guard.kinds.factory import from_section, to_section
from nefia.node.placement.member_health import HealthReport
from nefia.node.settings import config_digests
from nefia.state.cluster.placement import PlacementState
from tests.config.workspace import Workspace

ROUTE = {"to": "default", "via": "192.0.2.1"}


@pytest.fixture
def workspace(tmp_path):
    return Workspace(tmp_path)


def service(**values):
    return {"name": "ip", "kind": "address"} | values


def test_a_network_or_broadcast_address_loads_with_a_note(workspace) -> None:
    usual = ["192.0.2.10/24", "203.0.113.0/31", "203.0.113.8/32", "2001:db8:1::ff/120"]
    config = workspace.load(service(addresses=[*usual, "192.0.2.255/24", "2001:db8::/64"]))
    broadcast, network = unusual_addresses(config)
    assert "is the broadcast address of 192.0.2.0/24" in broadcast
    assert "is the network address of 2001:db8::/64" in network


def test_only_virtual_ips_may_have_a_short_stop_budget(workspace) -> None:
    ip, app = service(address="192.0.2.10/24"), {"name": "app", "kind": "command", "run": ["app"]}
    raft = {"leader_lease": "200ms", "heartbeat_timeout": "250ms"}
    assert workspace.mistakes(ip, raft=raft) == []
    assert "the service app needs at least 200ms" in workspace.mistake(ip, app, raft=raft)
    raft["heartbeat_timeout"] = "249ms"
    assert "virtual IPs need at least 50ms" in workspace.mistake(ip, raft=raft)


def test_a_thousand_addresses_and_routes_reach_the_guard(workspace) -> None:
    many = [f"2001:db8:1234:5678:9abc:def0:1234:{n + 1:x}/64" for n in range(1000)]
    routes = [ROUTE, {"to": "default", "via": "fe80::1", "metric": 5, "table": 7}]
    config = workspace.load(service(address="192.0.2.10/24", addresses=many, routes=routes))
    [made] = config.services
    assert made.all_addresses == ("192.0.2.10/24", *many)
    assert [each.network for each in made.routes] == ["0.0.0.0/0", "::/0"]
    assert from_section(to_section(made)) == made
    assert lacking(config) == []


@pytest.mark.parametrize(
    ("values", "part"),
    [
        ({"address": ""}, "address: is missing"),
        (
            {"address": "", "addresses": ["192.0.2.7"]},
            'addresses: "192.0.2.7" is not an IP address',
        ),
        ({"addresses": ["192.0.2.10/32"]}, "192.0.2.10 is already used by services[0]"),
        ({"addresses": ["10.0.0.1/8"] * 1001}, "write at most 1000"),
        ({"address": "fe80::1/64"}, "is link-local"),
        ({"addresses": ["2001:db8::11/64"]}, "is also this node's advertise_addr"),
        ({"routes": [{"via": "192.0.2.1"}]}, "to: is missing"),
        ({"routes": [{"to": "10.0.0.1/8"}]}, "is not a network"),
        ({"routes": [{"to": "10.0.0.0/8", "via": "fe80::1"}]}, "mixes IPv4 and IPv6"),
        ({"routes": [ROUTE, ROUTE | {"to": "0.0.0.0/0"}]}, "is the same route as"),
        ({"routes": [{"to": "default", "via": "fe80::1%eth0"}]}, "has a zone"),
        ({"check_http": "http://a..b/"}, "is not an HTTP URL"),
        ({"check_tcp": "192.0.2.10"}, "check_tcp: "),
        ({"check_http": "192.0.2.10/health"}, "is not an HTTP URL"),
        ({"check_http": "http://a/\r\nHost: b"}, "is not an HTTP URL"),
        ({"can_run_http": "http://a:99999/"}, "is not an HTTP URL"),
    ],
)
def test_mistakes(workspace, values, part) -> None:
    section = service(address="192.0.2.10/24") | values
    assert part in workspace.mistake(section, advertise_addr="[2001:DB8:0::11]:9700")


def test_each_link_may_have_the_same_link_local_address(workspace) -> None:
    both = [service(name=name, address="fe80::1/64", interface=name) for name in ("eth0", "eth1")]
    assert workspace.mistakes(*both) == []


def test_interfaces_may_differ_between_nodes_but_addresses_and_routes_may_not(workspace) -> None:
    def digests(**values):
        return config_digests(
            workspace.load(service(address="192.0.2.10/24", flows=True, **values))
        )

    ours = digests(interface="eth0", flows_interface="eth1")
    assert ours == digests(interface="enp3s0", flows_interface="10g0") == digests()
    assert differing(ours, digests(addresses=["192.0.2.11/24"])) == ["services[0].addresses"]
    assert differing(ours, digests(routes=[ROUTE]))


def test_the_names_of_128_services_can_be_sent_and_stored() -> None:
    assert MAX_SERVICES == 128
    names, remembered = tuple(f"{n:032}" for n in range(MAX_SERVICES)), {}

    class ServiceLease:
        def remembered(self, service):
            return remembered.get(service, {})

    for services in (HealthReport(services=names).services, names[:2]):
        for command in PlacementState.of(ServiceLease()).recording(services):
            command.check()
            remembered.setdefault(command.service, {})[command.key] = command.value
        assert PlacementState.of(ServiceLease()).services == services
