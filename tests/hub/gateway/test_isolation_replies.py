"""A guest must not pass off its packets as replies. The kernel is real, and `wg0` is a veth."""

import socket
from contextlib import ExitStack

import pytest

from nefia.hub.access.large_tables import LargeSocket
from nefia.hub.access.spans import Spans
from nefia.hub.gateway.isolation_table import Forwarded, IsolationTable
from tests.lab.hosts import Host, needs_hosts

pytestmark = [pytest.mark.netns, needs_hosts]

NETWORKS = {"wg0": "10.77.0", "office": "10.1.0", "guests": "10.2.0", "routing": "10.3.0"}
DEVICE = ("10.77.0.2", 7000)
SERVER = ("10.1.0.2", 7001)
GUEST = ("10.2.0.9", 7002)
"""It is not the address of the guests' host, which thus sends to it through the hub."""
ROUTED = ("10.3.0.2", 7003)
IP_TRANSPARENT = 19


class Links:
    """Without neighbour discovery, a packet has passed the hub by the time that it is sent."""

    def __init__(self, stack: ExitStack) -> None:
        self.hub = stack.enter_context(Host())
        self.hub.shell(
            "sysctl -qw net.ipv4.ip_forward=1",
            "sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0",
            "nft 'table ip seen { chain c { type filter hook forward priority 1; counter; }; }'",
        )
        self.hosts = {link: stack.enter_context(Host()) for link in NETWORKS}
        for link, host in self.hosts.items():
            self.hub.shell(f"ip link add {link} type veth peer eth0 netns {host.pid}")
            for end, name, last in ((self.hub, link, 1), (host, "eth0", 2)):
                end.shell(
                    f"ip link set {name} address 02:00:00:00:00:01 arp off up",
                    f"ip address add {NETWORKS[link]}.{last}/24 dev {name}",
                )
            host.shell(
                "ip route add default dev eth0",
                "nft 'table ip t { chain c { type filter hook input priority 0; drop; }; }'",
            )
        forwarded = Forwarded({"wg0": Spans.of_networks(["10.1.0.0/24"])}, ("routing",), ())
        self.hub.call(lambda: LargeSocket().request(IsolationTable(4).replacement(forwarded)))

    def passes(self, link, source, target) -> bool:
        before = self.hub.run("nft", "list table ip seen")
        with self.hosts[link].call(socket.socket, socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.SOL_IP, IP_TRANSPARENT, 1)
            sender.bind(source)
            sender.sendto(b"", target)
        return self.hub.run("nft", "list table ip seen") != before


@pytest.fixture
def links():
    with ExitStack() as stack:
        yield Links(stack)


@pytest.mark.parametrize(("link", "opener"), [("wg0", DEVICE), ("routing", ROUTED)])
def test_a_guest_answers_those_that_may_open_a_connection(links, link, opener):
    assert not links.passes("guests", GUEST, opener)
    assert links.passes(link, opener, GUEST)
    assert links.passes("guests", GUEST, opener)


@pytest.mark.parametrize("victim", [DEVICE, SERVER, ROUTED])
def test_a_packet_that_returns_by_its_own_link_opens_no_way_to_another(links, victim):
    assert links.passes("guests", victim, GUEST)
    assert not links.passes("guests", GUEST, victim)


def test_a_guest_cannot_answer_the_office_in_a_devices_name(links):
    assert links.passes("office", SERVER, DEVICE)
    assert not links.passes("guests", DEVICE, SERVER)
    assert links.passes("wg0", DEVICE, SERVER)
