"""Works out a gateway's NAT from its settings, and from this machine's addresses and sockets."""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import islice, takewhile
from pathlib import Path
from typing import NamedTuple

from attrs import frozen

from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import ServiceConfig
from nefia.guard.linux.netlink import IPV4_BYTES, NETLINK_ROUTE, Netlink, packed, unpacked

SOCKETS = Path("/proc/net")
MAX_SOCKETS_READ = 4096
"""The limit for each of the four lists of sockets."""
CHALLENGE_PORT = 80
_LISTENING, _UNCONNECTED = "0A", "07"
_IPV6_LOOPBACK = f"{0:024X}{int.from_bytes((1).to_bytes(4), sys.byteorder):08X}"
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
    """Return the ports on which other machines can reach a TCP or UDP socket of this one."""
    rows: list[list[str]] = []
    for name in ("tcp", "tcp6"):
        # The kernel lists the listening sockets first, and may have a million others.
        rows += takewhile(lambda row: row[3] == _LISTENING, _sockets(name))
    for name in ("udp", "udp6"):
        rows += (row for row in _sockets(name) if row[3] == _UNCONNECTED)
    bound = (row[1].partition(":") for row in rows)
    return frozenset(int(port, 16) for ip, _, port in bound if not _is_loopback(ip))


def _sockets(name: str) -> Iterator[list[str]]:
    with suppress(OSError), (SOCKETS / name).open() as table:  # A kernel may lack IPv6.
        yield from map(str.split, islice(table, 1, MAX_SOCKETS_READ))


def _is_loopback(ip: str) -> bool:
    """The kernel prints an address as hexadecimal numbers of 32 bits, in its own byte order."""
    if len(ip) > 2 * IPV4_BYTES:
        return ip == _IPV6_LOOPBACK
    return int(ip, 16).to_bytes(IPV4_BYTES, sys.byteorder).startswith(b"\x7f")
