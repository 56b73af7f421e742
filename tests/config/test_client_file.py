"""A client's file works whatever the settings are, and its maker is told what it will not do."""

import re
from ipaddress import ip_address, ip_network

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from nefia.api.hub.tunnels import Client, Defaults, Hub, Peer
from nefia.config.tunnel.client_file import ClientFile

BRANCH = "192.168.7.0/24"
SERVERS = ("10.99.0.53", "192.168.7.1", "fd00:9::53", "198.51.100.53", "127.0.0.1")
HOSTS = ("10.99.0.10", "10.77.0.200", "203.0.113.1", "2001:db8::1", "10.99.0.20", *SERVERS[:4])
ENDPOINTS = (
    # What the file names, the virtual IP, and the address that the device then dials.
    ("10.99.0.10", "10.99.0.10", "10.99.0.10"),
    ("10.77.0.200", "10.99.0.10", "10.77.0.200"),
    ("203.0.113.1", "10.99.0.10", "203.0.113.1"),
    ("[2001:db8::1]", "2001:db8::1", "2001:db8::1"),
    ("vpn.example.com", "203.0.113.1", "203.0.113.1"),
    ("hub.internal", "10.99.0.10", "10.99.0.10"),
)

networks = st.builds(
    lambda host, prefix: str(ip_network((host, prefix), strict=False)),
    st.sampled_from(HOSTS),
    st.sampled_from((0, 1, 8, 16, 24, 25, 32)),
)
clients = st.builds(
    Client,
    routes=st.none() | st.lists(networks, max_size=4).map(tuple),
    dns=st.none() | st.lists(st.sampled_from((*SERVERS, "corp.example")), max_size=3).map(tuple),
    mtu=st.sampled_from((None, 576, 1279, 1420)),
)


def hub_at(host: str, **more) -> Hub:
    return Hub(
        service="wg0", public_key="k", endpoint=f"{host}:51820", networks=["10.77.0.0/24"], **more
    )


@settings(max_examples=max(200, settings().max_examples))
@given(st.sampled_from(ENDPOINTS), clients, clients, st.sampled_from((None, 1200)), st.booleans())
@example(ENDPOINTS[0], Client(routes=(BRANCH,)), Client(), None, True)
@example(ENDPOINTS[0], Client(routes=("::/0",)), Client(mtu=1000), None, False)
@example(ENDPOINTS[0], Client(("10.99.0.0/24",), SERVERS[:1]), Client(routes=()), None, False)
@pytest.mark.release
def test_no_file_cuts_its_own_device_off(endpoint, defaults, own, hub_mtu, is_router) -> None:
    host, source, dialled = endpoint
    hub = hub_at(host, sources=(source,), defaults=Defaults(client=defaults), mtu=hub_mtu)
    peer = Peer(
        name="device",
        public_key="p",
        allowed_ips=("10.77.0.2/32", *[BRANCH] * is_router),
        state="active",
        source="cluster",
        has_preshared_key=False,
        expires_at=None,
    )
    lines = dict(re.findall(r"(\w+) = (.*)", ClientFile.of(hub, own).text(peer)))
    routes = [ip_network(each) for each in lines["AllowedIPs"].split(", ")]

    def prefix_to(address: str) -> int:
        return max((each.prefixlen for each in routes if ip_address(address) in each), default=-1)

    assert prefix_to(dialled) <= 0, "the tunnel's own packets go into the tunnel"
    assert not is_router or prefix_to("192.168.7.1") < 24, "it loses its own network"
    assert ":" not in lines["AllowedIPs"] or int(lines.get("MTU", 1420)) >= 1280, "it cannot start"
    asked = [*map(ip_network, (defaults.routes if own.routes is None else own.routes) or ())]
    private_servers = {*lines.get("DNS", "").split(", ")} & {*SERVERS[:3]}
    for each in {"10.77.0.1", *HOSTS, *SERVERS} - {dialled, *["192.168.7.1"] * is_router}:
        is_wanted = each.startswith("10.77.") or any(ip_address(each) in it for it in asked)
        assert (prefix_to(each) >= 0) == (is_wanted or each in private_servers), each


def test_two_halves_become_a_default_route_if_the_endpoint_is_a_name() -> None:
    halves = Client(routes=("0.0.0.0/1", "128.0.0.0/1"))
    assert ClientFile.of(hub_at("vpn.example.com"), halves).routes == ("0.0.0.0/0",)


@pytest.mark.parametrize(
    ("endpoint", "portal", "warns"),
    [
        ("10.99.0.10", "vpn.example.com", True),
        ("[fd00::10]", "203.0.113.1", True),
        ("hub", "vpn.example.com", True),
        ("10.99.0.10", "vpn.corp.internal", False),
        ("10.99.0.10", "10.99.0.10", False),
        ("10.99.0.10", None, False),
        ("vpn.example.com", "vpn.example.com", False),
        ("[2001:db8::1]", "vpn.example.com", False),
    ],
)
def test_a_private_endpoint_of_a_public_portal_is_named(endpoint, portal, warns) -> None:
    file = ClientFile.of(hub_at(endpoint, portal_host=portal), Client(routes=(BRANCH,)))
    assert [f'endpoint: "{portal}:51820"' in each for each in file.warnings()] == [True] * warns


@pytest.mark.parametrize(
    ("gateway", "route", "advice"),
    [
        (False, "0.0.0.0/0", ["gateway"]),
        (False, "fd00::/64", ["gateway"]),
        (False, "10.77.0.128/25", ["defaults"]),
        (True, "10.77.0.128/25", ["defaults"]),
        (True, "0.0.0.0/0", []),
        (None, "0.0.0.0/0", []),
    ],
)
def test_a_file_that_reaches_only_the_hub_is_named(gateway, route, advice) -> None:
    file = ClientFile.of(hub_at("hub", gateway=gateway), Client(routes=(route,)))
    assert re.findall(r"nefia tunnel (\w+)", " ".join(file.warnings())) == advice
