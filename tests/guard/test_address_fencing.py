"""Virtual IPs in a real kernel: the lease, the lifetime, routes, and exact removal."""

import json
import sys
import time
from contextlib import ExitStack

import pytest

from tests.guard.addresses import BOTH, V4, V6, Neighbours, known_mac, mac_of
from tests.guard.plan_runner import Runner
from tests.lab.hosts import Switch, needs_hosts
from tests.waiting import until

pytestmark = [needs_hosts, pytest.mark.realtime]


@pytest.fixture
def lan():
    with ExitStack() as stack:
        yield Neighbours(stack)


def freeze(lan, run, *, keep_lifetime=False):
    """Stop renewing. Unless the lifetime is kept, only nftables can silence the addresses."""
    run("lease", "0")
    if not keep_lifetime:
        for each in BOTH:
            lan.ip(f"address change {each} dev eth0 valid_lft forever preferred_lft forever")


def test_the_lease_silences_the_addresses_and_without_it_they_answer(lan) -> None:
    run = lan.start(lease="30")
    assert run("status")["lease_in_kernel"]
    for ip in (V4, V6):
        until(lambda: lan.answers(ip) == (True, True), f"{ip} answers")  # noqa: B023
    run("lease", "0")
    run("renew", "0.05")
    freeze(lan, run)
    time.sleep(0.1)
    assert [lan.answers(ip) for ip in (V4, V6)] == [(False, False)] * 2
    until(lambda: lan.answers("192.0.2.1") == (True, True), "the node's own address answers")
    lan.node.run("nft", "flush", "ruleset")
    for ip in (V4, V6):
        until(lambda: lan.answers(ip) == (True, True), f"{ip} answers again")  # noqa: B023


def test_the_lifetime_ends_what_a_flushed_ruleset_revives(lan) -> None:
    before = lan.state()[0], lan.ip("-6 route show proto kernel")
    run = lan.start()
    freeze(lan, run, keep_lifetime=True)
    assert run("status")["lifetime_s"] == 3
    lan.node.run("nft", "flush", "ruleset")
    until(lambda: not lan.has(V4) and not lan.has(V6), "the addresses expire")
    assert (lan.state()[0], lan.ip("-6 route show proto kernel")) == before


def test_a_flushed_ruleset_is_made_again_and_can_be_saved_and_loaded(lan) -> None:
    lan.start(lease="30")
    rules = lan.node.run("nft", "--stateless", "list", "ruleset")
    assert f"elements = {{ {V4} }}" in rules
    assert rules.count("@lease accept") == 2
    for rule in ("ip daddr @ipv4", "ip6 saddr @ipv6", "!= @lease arp saddr ip @ipv4"):
        assert f"{rule} drop" in rules
    lan.node.run("nft", "--check", f"flush ruleset\n{rules}")
    lan.node.run("nft", "flush", "ruleset")
    until(lambda: lan.node.run("nft", "list", "tables").count("nefia_ip_") == 2, "both are back")


TWO_SERVICES = """
import subprocess
from nefia.config.schema.services import AddressConfig
from nefia.guard.kinds.virtual_ip import service as address
from nefia.linux import syscalls
plans = [address.plan_of(AddressConfig(name="ip", address=f"192.0.2.{n}/24")) for n in (10, 20)]
def perform(plan, *phases):
    plan.renew(syscalls.boottime() + 60)
    for phase in phases:
        for step in getattr(plan, phase):
            step.action()
    rules = subprocess.run(["nft", "list ruleset"], capture_output=True, text=True).stdout
    print(rules.count("table "), *(n for n in (10, 20) if f" 192.0.2.{n}" in rules), end="; ")
for plan in plans:
    perform(plan, "leftovers", "start")
perform(plans[0], "stop", "after")
"""


def test_services_share_their_tables_and_none_is_lost_with_the_first(lan) -> None:
    before = lan.state()
    assert lan.node.run(sys.executable, "-c", TWO_SERVICES) == "2 10; 2 10 20; 2 20; "
    with Runner(lan.node, kind="address", address="10.9.0.1/32", interface="lo") as successor:
        successor("leftovers")
    assert lan.state() == before


STANDBY = """
import sys, trio
from nefia.base.clock import TrioNodeClock
from nefia.config.schema.services import AddressConfig
from nefia.services.virtual_ip.conflict_monitor import AddressMonitor
from nefia.guard.kinds.virtual_ip import service as address
from nefia.services.links import Links
config = AddressConfig(name="ip", addresses=tuple(sys.argv[1:]))
plan = address.removal_of(config)
for step in plan.leftovers:
    step.action()
monitor = AddressMonitor(TrioNodeClock(), Links(TrioNodeClock()))
print(plan.is_present(), [monitor._examine([config], False)[0] for _ in range(2)])
"""


def test_a_standby_on_the_same_machine_leaves_the_leaders_addresses_alone(lan) -> None:
    run = lan.start(lease="60")
    run("lease", "0")  # Otherwise it would add them again.
    assert lan.node.run(sys.executable, "-c", STANDBY, *BOTH) == "False [[], []]\n"
    assert [lan.has(V4), lan.has(V6)] == [True, True]
    assert lan.node.run("nft", "list", "tables").count("nefia_ip_") == 2


ROUTES = [
    {"to": "default", "via": "192.0.2.2"},
    {"to": "default", "via": "2001:db8::2", "src": V6},
    {"to": "203.0.113.0/24", "via": "192.0.2.2", "metric": 7, "table": 1000, "src": V4},
    {"to": "198.51.100.0/24"},
]


@pytest.mark.parametrize("end", ["stop", "fence"])
def test_exactly_what_was_added_is_removed_from_a_renamed_interface(lan, end) -> None:
    for gateway in ("192.0.2.2", "2001:db8::2"):
        lan.ip(f"route add default via {gateway}")
    before = lan.state()
    run = lan.start(routes=ROUTES)
    until(lambda: f"src {V6}" in lan.ip("-6 route get 2001:db8:9::1"), "its route is preferred")
    assert f"via 192.0.2.2 dev eth0 proto 110 src {V4} metric 7" in lan.ip("route show table 1000")
    # Linux before 6.2 refuses to rename an interface that is up.
    lan.node.run("ip", "link", "set", "eth0", "name", "lan0", check=False)
    run(end)
    assert run("present") is False
    run("after")
    lan.node.run("ip", "link", "set", "lan0", "name", "eth0", check=False)
    assert lan.state() == before


def test_what_a_dead_guard_added_is_removed_under_another_configuration(lan) -> None:
    before = lan.state()
    first = lan.start(lease="60", routes=ROUTES)
    other = lan.start(addresses=["192.0.2.77/24"])
    assert lan.has(V4), "a living guard's addresses stay"
    first.process.kill()
    first.process.wait()
    for phase in ("stop", "after", "leftovers"):
        other(phase)
    assert lan.state() == before


def test_the_nodes_own_address_outlives_a_primary_virtual_ip(lan) -> None:
    lan.node.run(
        "sysctl", "-qw", *(f"net.ipv4.conf.{n}.promote_secondaries=0" for n in ("all", "eth0"))
    )
    lan.ip("address add 198.51.100.2/29 dev eth0")
    lan.ip("address add 198.51.100.3/29 dev eth0")
    run = lan.start(addresses=["198.51.100.2/29"])
    run("stop")
    assert (lan.has("198.51.100.2"), lan.has("198.51.100.3")) == (False, True)


def test_addresses_and_routes_come_back(lan) -> None:
    run = lan.start(
        addresses=["198.51.100.2/29"], routes=[{"to": "default", "via": "198.51.100.1"}]
    )
    for removal in ("route delete default", "address delete 198.51.100.2/29 dev eth0"):
        lan.ip(removal)
        until(lambda: lan.has("198.51.100.2"), "the address is back")
        until(lambda: "via 198.51.100.1" in lan.ip("route show default"), "the route is back")
    assert "failure" not in run("status")


def test_a_route_that_cannot_be_had_is_a_failure(lan) -> None:
    lan.ip("address add 10.9.0.1/24 dev eth0")
    run = lan.start(routes=[{"to": "default", "via": "10.9.0.2"}])
    lan.ip("address delete 10.9.0.1/24 dev eth0")
    lan.node.run("ip", "route", "delete", "default", check=False)
    failure = until(lambda: run("status").get("failure"), "it gives up")
    assert failure.startswith("the kernel refuses the route to 0.0.0.0/0 via 10.9.0.2")


def source_for(lan, ip):
    """Return None without a route, as in the moment in which the kernel promotes an address."""
    routes = lan.node.run("ip", "-json", "route", "get", ip, check=False)
    return json.loads(routes)[0]["prefsrc"] if routes else None


def test_no_virtual_ip_is_the_source_of_the_nodes_own_connections(lan) -> None:
    """2001:db8::3 shares the longest prefix with the neighbour, and /25 is the best route."""
    lan.start(addresses=["2001:db8::3/64", "192.0.2.11/25", BOTH[0]])
    until(lambda: not lan.ip("-6 address show tentative"), "the address is usable")
    assert [source_for(lan, ip) for ip in ("2001:db8::2", "192.0.2.2")] == [
        "2001:db8::1",
        "192.0.2.1",
    ]


def test_the_nodes_own_address_is_the_source_again_after_a_reconfiguration(lan) -> None:
    lan.start()
    lan.ip("address delete 192.0.2.1/24 dev eth0")
    lan.ip("address add 192.0.2.1/24 dev eth0")
    until(lambda: source_for(lan, "192.0.2.2") == "192.0.2.1" and lan.has(V4), "it is the primary")


@pytest.mark.parametrize("forwards", [0, 1])
def test_advertisements_have_the_router_flag_of_a_node_that_forwards(lan, forwards) -> None:
    lan.node.run("sysctl", "-qw", f"net.ipv6.conf.all.forwarding={forwards}")
    was = () if forwards else ("router",)
    entry = (V6, "lladdr", "02:00:00:00:00:01", "dev", "eth0", "nud", "stale", *was)
    lan.neighbour.run("ip", "neighbour", "add", *entry)
    lan.start()
    until(lambda: known_mac(lan.neighbour, V6) == mac_of(lan.node), "the neighbour follows")
    assert ("router" in lan.neighbour.run("ip", "neighbour", "show", V6)) == bool(forwards)


def test_the_interface_is_found_by_network_or_altname(lan) -> None:
    lan.switch.plug_in(lan.node, "10.9.0.1/16", "eth1")
    lan.start(interface=None, addresses=[*BOTH, "10.9.7.7/32"])
    altname = "an-altname-that-is-longer-than-a-name"
    lan.ip(f"link property add dev eth1 altname {altname}")
    lan.start(interface=altname, addresses=["10.8.0.1/24"])
    expected = {("eth0", V4), ("eth0", V6), ("eth1", "10.9.7.7"), ("eth1", "10.8.0.1")}
    assert expected <= set(lan.addresses())
    with pytest.raises(AssertionError, match=r"no interface is in the network of 10\.7\.0\.1/24"):
        lan.start(interface=None, addresses=["10.7.0.1/24"])


def test_a_link_local_address_of_another_interface_stays(lan) -> None:
    lan.switch.plug_in(lan.node, "10.9.0.1/16", "eth1")
    lan.ip("address add fe80::1/64 dev eth1")
    run = lan.start(addresses=["fe80::1/64"])
    assert "fe80::1/" in lan.ip("address show eth0")
    run("stop")
    assert ["fe80::1/" in lan.ip(f"address show {name}") for name in ("eth0", "eth1")] == [
        False,
        True,
    ]


def test_a_link_local_address_is_silenced_only_on_its_own_interface(lan) -> None:
    with Switch() as other_network:
        for host, address in ((lan.node, "fe80::1/64"), (lan.neighbour, "fe80::2/64")):
            other_network.plug_in(host, address, "eth1")

        def answers(interface):
            ping = ("ping", "-c1", "-W0.1", f"fe80::1%{interface}")
            return " 0% packet" in lan.neighbour.run(*ping, check=False)

        run = lan.start(lease="30", addresses=["fe80::1/64"])
        until(lambda: answers("eth0") and answers("eth1"), "both answer")
        run("lease", "0")
        run("renew", "0")
        assert not answers("eth0")
        until(lambda: answers("eth1"), "the node's own address answers")
        rules = lan.node.run("nft", "--stateless", "list", "ruleset")
        lan.node.run("nft", "--check", f"flush ruleset\n{rules}")


def test_a_thousand_addresses_come_and_go(lan) -> None:
    before = lan.state()
    many = [f"10.9.{n // 250}.{n % 250 + 1}/16" for n in range(500)]
    many += [f"2001:db8::1:{n:x}/64" for n in range(500)]
    run = lan.start(lease="30", addresses=many)
    assert run("status")["lease_in_kernel"]
    assert len(lan.addresses()) == len(before[0]) + 1000
    for phase in ("stop", "after"):
        run(phase)
    assert lan.state() == before
