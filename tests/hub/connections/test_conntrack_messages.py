"""The messages for the kernel, with the numbers of linux/netfilter/nfnetlink_conntrack.h.

`test_conntrack.py` shows that a real kernel takes them, but it needs root.
"""

import socket
from ipaddress import ip_address

import pytest

from nefia.hub.connections.connection import (
    CLOSE_WAIT,
    ESTABLISHED,
    Connection,
    destination_of,
    source_of,
)
from nefia.hub.connections.conntrack import Timeouts, _deletion, _replacement, insertion
from nefia.linux.netlink import attributes_in

NESTED = 0x8000
HEADERS_BYTES = 20
CTA_PROTOINFO, CTA_NAT_SRC = 4, 6
CTA_NAT_V4_MINIP, CTA_NAT_PROTO, CTA_NAT_V6_MINIP = 1, 3, 4
CTA_PROTONAT_PORT_MIN = CTA_PROTOINFO_TCP = 1
CTA_PROTOINFO_TCP_FLAGS_ORIGINAL = 4
CLOSE_INIT, BE_LIBERAL = 0x04, 0x08
FAMILIES = {
    CTA_NAT_V4_MINIP: ("10.77.0.11", "10.1.0.2", "10.1.0.1"),
    CTA_NAT_V6_MINIP: ("fd77::11", "fd01::2", "fd01::1"),
}
"""A laptop, a server and the hub."""


def path(source, source_port, destination, destination_port):
    ips = ip_address(source).packed + ip_address(destination).packed
    return (
        bytes([socket.IPPROTO_TCP]) + ips + source_port.to_bytes(2) + destination_port.to_bytes(2)
    )


def translated(family=CTA_NAT_V4_MINIP, tcp_state=ESTABLISHED):
    laptop, server, hub = FAMILIES[family]
    return Connection(path(laptop, 4000, server, 22), path(server, 22, hub, 5000), 6, tcp_state)


def nested(encoded, *kinds):
    for kind in kinds:
        encoded = attributes_in(encoded)[kind | NESTED]
    return attributes_in(encoded)


def inserted(connection):
    return insertion(connection, Timeouts())


@pytest.mark.parametrize("family", FAMILIES)
def test_an_insertion_names_the_address_and_port_that_the_server_knows(family):
    body = inserted(translated(family))[HEADERS_BYTES:]
    assert nested(body, CTA_NAT_SRC)[family] == ip_address(FAMILIES[family][2]).packed
    assert nested(body, CTA_NAT_SRC, CTA_NAT_PROTO) == {CTA_PROTONAT_PORT_MIN: (5000).to_bytes(2)}


@pytest.mark.parametrize("family", FAMILIES)
def test_a_replacement_first_deletes_whatever_has_one_of_the_two_paths(family):
    connection = translated(family)
    message = inserted(connection)
    assert (
        _replacement(message)
        == _deletion(connection.original) + _deletion(connection.reply) + message
    )


@pytest.mark.parametrize(
    ("state", "expected"), [(ESTABLISHED, BE_LIBERAL), (CLOSE_WAIT, BE_LIBERAL | CLOSE_INIT)]
)
def test_any_packet_passes_and_a_half_closed_connection_is_marked_as_closing(state, expected):
    body = inserted(translated(tcp_state=state))[HEADERS_BYTES:]
    flags, _ = nested(body, CTA_PROTOINFO, CTA_PROTOINFO_TCP)[CTA_PROTOINFO_TCP_FLAGS_ORIGINAL]
    assert flags & (BE_LIBERAL | CLOSE_INIT) == expected


@pytest.mark.parametrize("family", FAMILIES)
def test_a_path_has_its_two_addresses(family):
    laptop, server, _ = (ip_address(each).packed for each in FAMILIES[family])
    original = translated(family).original
    assert (source_of(original), destination_of(original)) == (laptop, server)
