"""Works out a gateway's NAT from its settings, and from this machine's addresses and sockets.

Packets that leave by a link with a virtual IP from `nat_source` get that source address, which
moves with the hub. On any other link they are *masqueraded*, and get this node's own address.

The ports on which this machine listens are collected too, since NAT must not give such a port to a
peer's connection (see `table`).
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import product
from typing import NamedTuple

from attrs import frozen

from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import ServiceConfig
from nefia.linux.netlink import (
    DUMP,
    IPV4_BYTES,
    NETLINK_ROUTE,
    Netlink,
    message,
    packed,
    unpacked,
)

CHALLENGE_PORT = 80
_NETLINK_SOCK_DIAG = 4
_BY_FAMILY = 20
_DIAG_REQUEST = struct.Struct("=BB2xI48x")
_DIAG_ANSWER = struct.Struct(">4xH2x16s")
_LISTENING = {socket.IPPROTO_TCP: 10, socket.IPPROTO_UDP: 7}
"""The state of a socket that takes packets from anybody: LISTEN, and for UDP, CLOSE."""
_LOOPBACK = {socket.AF_INET: b"\x7f", socket.AF_INET6: packed("::1")}
_LINK_LOCAL = b"\xfe\x80"


@frozen
class Nat:
    """The settings of a gateway with NAT."""

    sources: tuple[str, ...] = ()
    """The key `nat_source`."""
    ports: frozenset[int] = frozenset()
    """The ports that the hub will listen on, although it may not do so yet."""


@frozen
class Translation:
    """What a gateway's table needs to know for NAT."""

    sources: tuple[tuple[str, bytes], ...]
    """The virtual IPs to send from, each after the name of its link."""
    hub_ports: frozenset[int]


class Exit(NamedTuple):
    """A way out of the hub. Each can have one address in `nat_source`."""

    link: int
    """The interface index."""
    version: int


@frozen
class Survey:
    """What `survey` has found."""

    translation: Translation
    is_complete: bool
    """All virtual IPs of `nat_source` are on this machine."""
    masqueraded: dict[Exit, tuple[str, str]]
    """The exits without such an address, each with the link's name and its network."""
    exits: dict[bytes, Exit]
    """The exit of each address of this machine."""


def portal_ports(services: Iterable[ServiceConfig]) -> Iterator[int]:
    """A portal starts after its tunnel, and listens for an ACME challenge only now and then."""
    for each in services:
        if isinstance(each, PortalConfig):
            yield from (each.port, CHALLENGE_PORT)


def survey(nat: Nat) -> Survey:
    """Blocks. Raises OSError."""
    names = dict(socket.if_nameindex())
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        addresses = [each for each in netlink.dump_addresses() if each.link in names]
    exits = {it.ip: Exit(it.link, 4 if len(it.ip) == IPV4_BYTES else 6) for it in addresses}
    present = [ip for ip in map(packed, nat.sources) if ip in exits]
    covered = {exits[ip] for ip in present}
    masqueraded: dict[Exit, tuple[str, str]] = {}
    for each in addresses:
        if exits[each.ip] not in covered and not each.ip.startswith(_LINK_LOCAL):
            network = f"{unpacked(each.network)}/{each.prefix}"
            masqueraded.setdefault(exits[each.ip], (names[each.link], network))
    sources = tuple((names[exits[ip].link], ip) for ip in present)
    translation = Translation(sources, nat.ports | listening_ports())
    return Survey(translation, len(present) == len(nat.sources), masqueraded, exits)


def listening_ports() -> frozenset[int]:
    """Return the ports on which other machines can reach a TCP or UDP socket of this one.

    This asks sock_diag(7), as ss does. /proc/net/tcp would prolong a takeover by 10 ms or more.
    """
    ports = set()
    for family, (protocol, state) in product(_LOOPBACK, _LISTENING.items()):
        request = message(_BY_FAMILY, DUMP, _DIAG_REQUEST.pack(family, protocol, 1 << state))
        # A kernel may lack IPv6, or one of the modules tcp_diag and udp_diag.
        with suppress(OSError), closing(Netlink(_NETLINK_SOCK_DIAG)) as netlink:
            for port, ip in map(_DIAG_ANSWER.unpack_from, netlink.request(request)):
                if not ip.startswith(_LOOPBACK[family]):
                    ports.add(port)
    return frozenset(ports)
