"""What the replication of connections assumes about the kernel, without any daemon."""

import select
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from nefia.hub.connections import conntrack
from nefia.hub.connections.connection import ESTABLISHED
from nefia.hub.connections.conntrack import Timeouts, changes_in, insertion
from nefia.hub.connections.kernel import own_networks
from nefia.linux.netlink import packed
from tests.hub.access.access_network import HUB, AccessNetwork
from tests.hub.connections.gateway import FAMILIES, HUB_PORT, SOURCES, TCP, UDP, Gateway
from tests.lab.conversations import bound_socket
from tests.lab.hosts import needs_hosts
from tests.waiting import LIMIT_SECONDS

pytestmark = [pytest.mark.netns, needs_hosts]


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


def test_an_open_connection_keeps_its_address_when_nat_is_turned_off(gateway):
    peer, server = gateway.connect("IPv4", UDP)
    for _ in range(2):  # The table is made again after a firewall has flushed the ruleset.
        gateway.on_hub(gateway.table.make, None)
        peer.send(b"x")
        assert arrives(server)
        server.send(b"x")
        assert arrives(peer)
    new_peer, new_server = gateway.connect("IPv4", UDP)
    assert new_server.getpeername() == new_peer.getsockname()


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
    with bound_socket(gateway.network.peers, "10.77.0.11") as peer:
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
