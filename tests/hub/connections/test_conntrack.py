"""What the replication of connections assumes about the kernel, without any daemon."""

from __future__ import annotations

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from nefia.guard.linux.netlink import packed
from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import ESTABLISHED, Connection
from nefia.hub.connections.conntrack import Conntrack, Timeouts, changes_in, insertion
from nefia.hub.connections.kernel import own_networks
from nefia.hub.connections.table import ConnectionsTable, Rules
from nefia.hub.gateway.nat import Nat, survey
from nefia.hub.gateway.table import GatewayTable
from tests.end_to_end.conversations import socket_on, tcp_pair, udp_pair
from tests.hosts import needs_hosts
from tests.hub.access.access_network import HUB, SERVER, AccessNetwork
from tests.waiting import LIMIT_SECONDS

pytestmark = [pytest.mark.netns, needs_hosts]

TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
SOURCES = ("10.1.0.1", "fd01::1")
FAMILIES = {"IPv4": ("10.77.0.11", SERVER), "IPv6": ("fd77::11", "fd01::2")}
HUB_PORT = 443


class Gateway:
    """The tables of a hub whose tunnel does not run yet, and a socket that gets its events."""

    def __init__(self, network: AccessNetwork, stack: ExitStack) -> None:
        self.network = network
        self._stack = stack
        stack.enter_context(socket_on(network.hub, "0.0.0.0", port=HUB_PORT)).listen()
        stack.enter_context(socket_on(network.hub, "::", UDP, port=HUB_PORT + 1))
        self.table = GatewayTable("wg0")
        self.on_hub(self.table.make, self.on_hub(survey, Nat(SOURCES)).translation)
        self.on_hub(ConnectionsTable().put, Rules(("wg0",), ("wg0",), SOURCES, ()))
        self.on_hub(conntrack.turn_on_events)
        self.kernel = stack.enter_context(closing(self.on_hub(Conntrack)))
        self.events = stack.enter_context(closing(self.on_hub(lambda: Conntrack(with_events=True))))

    def on_hub(self, function, *arguments):
        return self.network.on(self.network.hub, function, *arguments)

    def connect(self, family: str, kind: int, port: int = 0) -> tuple[socket.socket, socket.socket]:
        peer_ip, server_ip = FAMILIES[family]
        peer = self._stack.enter_context(socket_on(self.network.peers, peer_ip, kind, port))
        server = self._stack.enter_context(socket_on(self.network.server, server_ip, kind))
        if kind == UDP:
            return udp_pair(peer, server)
        server.listen()
        return peer, self._stack.enter_context(tcp_pair(peer, server)[1])

    def entries(self) -> list[Connection]:
        found = (each for data in self.kernel.dump() for each, _ in changes_in(data))
        return [each for each in found if each.is_labelled]


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with AccessNetwork() as network, ExitStack() as stack:
        yield Gateway(network, stack)


def arrives(receiver: socket.socket) -> bool:
    return bool(select.select([receiver], [], [], LIMIT_SECONDS)[0] and receiver.recv(9))


@pytest.mark.parametrize("kind", [TCP, UDP])
@pytest.mark.parametrize("family", FAMILIES)
def test_an_inserted_copy_carries_on_even_if_the_server_was_too_early(gateway, family, kind):
    peer, server = gateway.connect(family, kind, HUB_PORT + (kind == UDP))
    assert server.getpeername()[0] in SOURCES
    assert server.getpeername()[1] not in (HUB_PORT, HUB_PORT + 1)
    [entry] = gateway.entries()
    gateway.kernel.delete([entry.original])
    server.send(b"early")  # This makes an entry that is in the way, and would get a reset.
    assert gateway.kernel.insert([insertion(entry, Timeouts())]) == []
    assert gateway.entries() == [entry]
    server.send(b"x")
    assert arrives(peer)
    peer.send(b"x")
    assert arrives(server)


def test_a_whole_batch_of_the_longest_entries_can_be_replaced(gateway):
    """Neither the replacements nor the kernel's refusals may overflow a buffer."""
    gateway.connect("IPv6", TCP, HUB_PORT)
    [entry] = gateway.entries()
    ports = [each.to_bytes(2) for each in range(1, conntrack.MESSAGES_AT_ONCE + 2)]
    copies = [
        replace(
            entry,
            original=entry.original[:-2] + port,
            reply=entry.reply[:-4] + port + entry.reply[-2:],
            mark=1,
        )
        for port in ports
    ]
    for _ in range(2):
        assert gateway.kernel.insert([insertion(each, Timeouts()) for each in copies]) == []
    assert len(gateway.entries()) == len(copies) + 1
    for _ in range(2):
        gateway.kernel.delete([each.original for each in copies])
    assert gateway.entries() == [entry]


def test_events_tell_the_whole_life_of_a_connection(gateway):
    peer, _ = gateway.connect("IPv4", TCP)
    gateway.kernel.delete([each.original for each in gateway.entries()])
    first, *later = (it for data in iter(gateway.events.next_event, b"") for it in changes_in(data))
    assert first.connection.is_labelled
    assert first.connection.original[-4:-2] == peer.getsockname()[1].to_bytes(2)
    assert ESTABLISHED in [each.connection.tcp_state for each in later if not each.has_ended]
    assert later[-1].has_ended


def test_a_connection_to_the_hub_is_labelled_but_not_for_a_copy(gateway):
    with socket_on(gateway.network.peers, "10.77.0.11") as peer:
        peer.connect((HUB, HUB_PORT))
        [entry] = gateway.entries()
    assert not entry.is_worth_copying


def test_a_nodes_own_networks_are_those_of_the_links_without_a_moving_address(gateway):
    networks = gateway.on_hub(own_networks, frozenset([packed(HUB)]))
    assert {*map(str, networks)} == {"127.0.0.0/8", "::1/128", "10.1.0.0/24", "fd01::/64"}


def test_the_mss_is_clamped_to_the_tunnels_mtu(gateway):
    gateway.network.hub.run("ip", "link", "set", "wg0", "mtu", "1420")
    for end in gateway.connect("IPv4", TCP):
        assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) <= 1380
