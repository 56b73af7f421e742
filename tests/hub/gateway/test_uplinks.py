"""The check of the ways to a hub's networks, against a real kernel."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_network

import pytest

from nefia.hub.gateway.uplinks import MAX_NETWORKS, Ways, given_networks
from nefia.state.records import ClientSettings
from tests.lab.hosts import Host, needs_hosts

MACHINE = "".join(
    f"link add eth{n} up type veth peer name port{n}; link set port{n} up;"
    f"address add 10.{n}.0.128/24 dev eth{n}; address add fd0{n}::1/64 dev eth{n} nodad;"
    for n in range(3)
)
OFFICE, FAR, DEFAULT = "10.1.0.0/24", "198.51.100.0/24", "route add default via 10.0.0.1"
PULL, NO_CARRIER = "link set port1 down", "eth1 has no carrier"
ROUTED = f"route add {FAR} via 10.1.0.1"
BRIDGE = "link add br0 up type bridge; link set eth2 master br0; address add 172.17.0.1/16 dev br0"
CASES = {
    "cable": (OFFICE, "", PULL, NO_CARRIER),
    "cable, before the start": (OFFICE, PULL, "", NO_CARRIER),
    "cable, with a manager": (OFFICE, DEFAULT, f"{PULL}; address flush dev eth1", NO_CARRIER),
    "link": (OFFICE, DEFAULT, "link set eth1 down", "eth1 is down"),
    "IPv6": ("fd01::/64", "", PULL, NO_CARRIER),
    "behind a router": (FAR, ROUTED, PULL, NO_CARRIER),
    "by a rule": (FAR, f"{ROUTED} table 7; rule add lookup 7", PULL, NO_CARRIER),
    "in a wide route": ("10.0.0.0/8", DEFAULT, "link set eth1 down", "eth1 is down"),
    "internet": ("0.0.0.0/0", DEFAULT, "route del default", "its route is gone"),
    "blackhole": (FAR, ROUTED, f"route replace blackhole {FAR}", "its route is gone"),
    "another link": (OFFICE, "", "link set port2 down", ""),
    "another link, full tunnel": ("0.0.0.0/0", DEFAULT, PULL, ""),
    "never there": ("::/0", "", "", ""),
    "own address": ("10.1.0.128/32", "", PULL, ""),
    "backup": (FAR, f"{ROUTED}; route add {FAR} via 10.2.0.1 metric 9", "link set eth1 down", ""),
    "rerouted": (FAR, f"{DEFAULT}; {ROUTED}", f"route del {FAR}", ""),
    "a tunnel's": (FAR, ROUTED, "link del eth1", ""),
    "a virtual IP's": ("10.2.0.0/24", "", "address flush dev eth2", ""),
    "containers": ("172.16.0.0/12", BRIDGE, "link set eth2 nomaster", ""),
}


@needs_hosts
@pytest.mark.netns
@pytest.mark.parametrize(("given", "before", "change", "why"), CASES.values(), ids=CASES)
def test_a_lost_way_is_named(given, before, change, why):
    ways = Ways()

    def after(lines):
        subprocess.run(["ip", "-batch", "-"], input=lines.replace(";", "\n").encode(), check=True)
        return ways.losses([ip_network(given)], ["10.2.0.128/24"])

    with Host() as host, ThreadPoolExecutor(1, initializer=host.move_thread_here) as there:
        first = there.submit(after, MACHINE + before).result()
        assert not (first and change)
        for lines in (change, ""):
            found = there.submit(after, lines).result()
            assert [each.partition(", since ")[2] for each in found] == [why] * bool(why)
        if change == PULL:
            assert not there.submit(after, "link set port1 up").result()


def test_routes_and_private_name_servers_are_given():
    client = ClientSettings(routes=(OFFICE,), dns=("10.9.0.53", "192.0.2.53", "example.com"))
    many = [ClientSettings(routes=(f"fd00:{n}::/64",)) for n in range(1, 2 * MAX_NETWORKS)]
    given = [*map(str, given_networks([client, ClientSettings(), client, *many]))]
    assert given[:3] == [OFFICE, "10.9.0.53/32", "fd00:1::/64"]
    assert len(given) == MAX_NETWORKS
