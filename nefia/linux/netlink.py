"""A minimal netlink client, with the messages for interfaces, addresses and routes (rtnetlink(7)).

A library would make the guard large, and would allocate memory while it fences. Here messages are
plain bytes, which can be built in advance.
"""

import errno
import fcntl
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import closing
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import NamedTuple, TypeAlias

Interface: TypeAlias = IPv4Interface | IPv6Interface

NETLINK_ROUTE, NETLINK_NETFILTER, NETLINK_GENERIC = 0, 12, 16
REQUEST, ACK, DUMP = 0x1, 0x4, 0x300
REPLACE, CREATE, APPEND = 0x100, 0x400, 0x800
LINK_EVENTS = 1
"""RTMGRP_LINK: a socket that binds to this group hears of each change of an interface."""

MAX_ANSWER_BYTES = 32 * 1024
"""The kernel sends a dump in datagrams of at most this size."""
MAX_ANSWER_DATAGRAMS = 1000
"""The limit for one dump, far above what a machine's addresses fill."""

ROUTE_PROTOCOL = 110
"""Marks nefia's routes, so that it removes no others. No routing daemon uses this number."""
MAX_NAME_BYTES = 15
"""The limit for an interface's main name. An altname may be longer."""
IPV4_BYTES = 4

_ERROR, _DONE = 2, 3
_NEW_LINK, _DELETE_LINK, _GET_LINK, _SET_LINK, _NEW_LINK_PROPERTY = 16, 17, 18, 19, 108
_NEW_ADDRESS, _DELETE_ADDRESS, _GET_ADDRESS = 20, 21, 22
_NEW_ROUTE, _DELETE_ROUTE = 24, 25
_LINK_NAME, _BY_FAMILY, _PROPERTIES, _ALTNAME = 3, 26, 52, 53
_MAC, _ALIAS = 1, 20
_LINK_INFO, _KIND, _EXCLUSIVE = 18, 1, 0x200
_UP, _LOWER_UP = 0x1, 0x10000
_INET_SETTINGS, _PROMOTE_SECONDARIES = 1, 20
_ADDRESS, _LOCAL, _LIFETIMES, _ADDRESS_FLAGS = 1, 2, 6, 8
_SECONDARY, _NO_PREFIX_ROUTE = 0x01, 0x200
_NO_DAD = 0x02
"""Skip duplicate address detection, so an IPv6 address is usable at once. Its last holder is gone
by then."""
_DESTINATION, _OUTGOING_LINK, _GATEWAY, _METRIC, _SOURCE, _TABLE = 1, 4, 5, 6, 7, 15
_UNICAST, _SCOPE_UNIVERSE, _SCOPE_LINK = 1, 0, 253
_NESTED = 0x8000

_SIOCGIFINDEX = 0x8933
"""netdevice(7)."""
_IFREQ = struct.Struct("16si20x")

_HEADER = struct.Struct("=IHHII")
_LINK = struct.Struct("=BxHiII")
_ADDRESS_HEADER = struct.Struct("=BBBBI")
_ROUTE_HEADER = struct.Struct("=BBxxxBBB4x")
_LIFETIME = struct.Struct("=III4x")
_NUMBER = struct.Struct("=I")
_ATTRIBUTE = struct.Struct("=HH")
_ALIGNMENT = 4


class Address(NamedTuple):
    """An IP address on an interface."""

    ip: bytes
    """Packed, since a thousand `ipaddress` objects would slow a failover down."""
    prefix: int
    link: int
    """The interface index."""
    lifetime: int = 0
    """In seconds; 2**32 - 1 for a permanent address."""
    is_secondary: bool = False
    """The interface already had an IPv4 address in the same network."""
    created: int = 0
    """The kernel's timestamp of its creation. A renewal does not change it."""

    def __str__(self) -> str:
        return f"{unpacked(self.ip)}/{self.prefix}"

    @property
    def network(self) -> bytes:
        host_bits = 8 * len(self.ip) - self.prefix
        return (int.from_bytes(self.ip) >> host_bits << host_bits).to_bytes(len(self.ip))

    def covers(self, ip: bytes) -> bool:
        """Return True if `ip` is in this address's network."""
        differing = int.from_bytes(ip) ^ int.from_bytes(self.ip)
        return len(ip) == len(self.ip) and not differing >> (8 * len(ip) - self.prefix)


class Link(NamedTuple):
    """A network interface, as one of the kernel's messages describes it."""

    number: int
    """The interface index."""
    exists: bool
    names: list[str]
    """The main name, and then the altnames."""
    mac: bytes
    is_up: bool
    has_carrier: bool
    alias: str = ""
    """A free text, not a name."""
    kind: str = ""
    """Such as "bridge". Empty for hardware."""


class Route(NamedTuple):
    """A route. Its addresses are packed, and empty if not given."""

    to: bytes
    prefix: int
    metric: int
    table: int
    via: bytes = b""
    source: bytes = b""
    link: int = 0
    """The interface index; with 0, the kernel chooses."""

    def __str__(self) -> str:
        via = f" via {unpacked(self.via)}" if self.via else ""
        return f"{unpacked(self.to)}/{self.prefix}{via}"


def packed(ip: str) -> bytes:
    return socket.inet_pton(socket.AF_INET6 if ":" in ip else socket.AF_INET, ip)


def unpacked(ip: bytes) -> str:
    return socket.inet_ntop(_family(ip), ip)


def attribute(kind: int, value: bytes) -> bytes:
    size = _ATTRIBUTE.size + len(value)
    return _ATTRIBUTE.pack(size, kind) + value + bytes(-size % _ALIGNMENT)


def attributes_in(content: bytes) -> dict[int, bytes]:
    """Parse a sequence of attributes into their values by type."""
    return dict(each_attribute(content))


def each_attribute(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the value of each attribute. In a list, all have the same type."""
    start = 0
    while start < len(content):
        size, kind = _ATTRIBUTE.unpack_from(content, start)
        yield kind, content[start + _ATTRIBUTE.size : start + size]
        start += size + -size % _ALIGNMENT


def _link_names(attributes: bytes) -> list[str]:
    """Return the main name and then the altnames, from the attributes of a link message."""
    values = attributes_in(attributes)
    properties = each_attribute(values.get(_PROPERTIES | _NESTED, b""))
    names = [values.get(_LINK_NAME, b""), *(name for kind, name in properties if kind == _ALTNAME)]
    return [*map(_text, names)]


def _text(value: bytes) -> str:
    return value.rstrip(b"\0").decode(errors="replace")


def _link_in(body: bytes, *, exists: bool) -> Link:
    _, _, index, flags, _ = _LINK.unpack_from(body)
    attributes = body[_LINK.size :]
    values = attributes_in(attributes)
    return Link(
        index,
        exists,
        _link_names(attributes),
        mac=values.get(_MAC, b""),
        is_up=bool(flags & _UP),
        has_carrier=bool(flags & _LOWER_UP),
        alias=_text(values.get(_ALIAS, b"")),
        kind=_text(attributes_in(values.get(_LINK_INFO, b"")).get(_KIND, b"")),
    )


def link_events(data: bytes) -> Iterator[Link | None]:
    """Parse what a socket with `LINK_EVENTS` has received. None marks the end of a dump."""
    for kind, start, end in each_message(data, len(data)):
        if kind not in (_NEW_LINK, _DELETE_LINK):
            yield None
            continue
        if data[start] == socket.AF_UNSPEC:  # A bridge also reports on its ports, with AF_BRIDGE.
            yield _link_in(data[start:end], exists=kind == _NEW_LINK)


def each_message(data: bytes | bytearray, size: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type of each message in `data[:size]`, and the start and end of its body."""
    start = 0
    while start < size:
        length, kind, _, _, _ = _HEADER.unpack_from(data, start)
        yield kind, start + _HEADER.size, start + length
        start += length + -length % _ALIGNMENT


def message(kind: int, flags: int, *body: bytes) -> bytes:
    content = b"".join(body)
    return _HEADER.pack(_HEADER.size + len(content), kind, REQUEST | flags, 0, 0) + content


def dump_links() -> bytes:
    return message(_GET_LINK, DUMP, _LINK.pack(socket.AF_UNSPEC, 0, 0, 0, 0))


def add_link(name: str, kind: str) -> bytes:
    """Add an interface, which is down. EEXIST if the name is taken."""
    body = _LINK.pack(socket.AF_UNSPEC, 0, 0, 0, 0) + attribute(_LINK_NAME, name.encode() + b"\0")
    info = attribute(_LINK_INFO, attribute(_KIND, kind.encode()))
    return message(_NEW_LINK, ACK | CREATE | _EXCLUSIVE, body, info)


def delete_link(link: int) -> bytes:
    """Delete by the index, since a name may have passed to another interface meanwhile."""
    return message(_DELETE_LINK, ACK, _LINK.pack(socket.AF_UNSPEC, 0, link, 0, 0))


def set_alias(link: int, alias: str) -> bytes:
    """The kernel ignores an alias in the request that adds an interface."""
    body = _LINK.pack(socket.AF_UNSPEC, 0, link, 0, 0)
    return message(_SET_LINK, ACK, body, attribute(_ALIAS, alias.encode()))


def set_link_up(link: int) -> bytes:
    return message(_SET_LINK, ACK, _LINK.pack(socket.AF_UNSPEC, 0, link, _UP, _UP))


def add_altname(link: int, name: str) -> bytes:
    altname = attribute(_ALTNAME, name.encode() + b"\0")
    body = _LINK.pack(socket.AF_UNSPEC, 0, link, 0, 0)
    return message(_NEW_LINK_PROPERTY, ACK, body, attribute(_PROPERTIES | _NESTED, altname))


def promote_secondaries(link: int) -> bytes:
    """Turn on promote_secondaries, without which secondary addresses vanish with their primary."""
    setting = attribute(_INET_SETTINGS, attribute(_PROMOTE_SECONDARIES, _NUMBER.pack(1)))
    body = _LINK.pack(socket.AF_UNSPEC, 0, link, 0, 0)
    return message(_SET_LINK, ACK, body, attribute(_BY_FAMILY, attribute(socket.AF_INET, setting)))


def add_address(address: Address, *, prefix_route: bool) -> bytes:
    """Add the address, or renew its lifetime.

    An IPv6 address is deprecated from the start, so that the kernel does not choose it as the
    source of this node's own connections (RFC 6724, section 5, rule 3).
    """
    is_v4 = len(address.ip) == IPV4_BYTES
    flags = (0 if is_v4 else _NO_DAD) | (0 if prefix_route else _NO_PREFIX_ROUTE)
    lifetimes = _LIFETIME.pack(address.lifetime if is_v4 else 0, address.lifetime, 0)
    details = attribute(_ADDRESS_FLAGS, _NUMBER.pack(flags)) + attribute(_LIFETIMES, lifetimes)
    return message(_NEW_ADDRESS, ACK | CREATE | REPLACE, _address_body(address), details)


def delete_address(address: Address, *, exact: bool = False) -> bytes:
    """Delete an address. Unless `exact`, an IPv4 address matches with any prefix or peer."""
    prefix = attribute(_ADDRESS, address.ip) if exact else b""
    return message(_DELETE_ADDRESS, ACK, _address_body(address), prefix)


def _address_body(address: Address) -> bytes:
    header = _ADDRESS_HEADER.pack(_family(address.ip), address.prefix, 0, 0, address.link)
    return header + attribute(_LOCAL, address.ip)


def add_route(route: Route) -> bytes:
    """Add a route before others of the same metric, replacing none. EEXIST if it exists."""
    source = attribute(_SOURCE, route.source) if route.source else b""
    link = attribute(_OUTGOING_LINK, _NUMBER.pack(route.link))
    return message(_NEW_ROUTE, ACK | CREATE, _route_body(route), source, link)


def delete_route(route: Route) -> bytes:
    """Delete a route that has `ROUTE_PROTOCOL`, on any interface."""
    return message(_DELETE_ROUTE, ACK, _route_body(route))


def _route_body(route: Route) -> bytes:
    scope = _SCOPE_UNIVERSE if route.via else _SCOPE_LINK
    return (
        _ROUTE_HEADER.pack(_family(route.to), route.prefix, ROUTE_PROTOCOL, scope, _UNICAST)
        + attribute(_DESTINATION, route.to)
        + attribute(_METRIC, _NUMBER.pack(route.metric))
        + attribute(_TABLE, _NUMBER.pack(route.table))
        + (attribute(_GATEWAY, route.via) if route.via else b"")
    )


def _family(ip: bytes) -> socket.AddressFamily:
    return socket.AF_INET if len(ip) == IPV4_BYTES else socket.AF_INET6


class Netlink:
    """A socket to one of the kernel's subsystems.

    The kernel answers while a request is being sent. Sending may wait for the subsystem's lock.
    """

    def __init__(self, subsystem: int) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, subsystem)
        self._socket.setblocking(False)
        self._socket.bind((0, 0))
        self._answer = bytearray(MAX_ANSWER_BYTES)

    def close(self) -> None:
        self._socket.close()

    def __del__(self) -> None:
        # Plans hold these sockets, and are dropped without being closed.
        if hasattr(self, "_socket"):  # A kernel that lacks the subsystem has made none.
            self.close()

    def request(self, content: bytes) -> list[bytes]:
        """Send messages, and return the bodies of the answers that carry data.

        Raises OSError with the first error that the kernel answers.
        """
        self._socket.send(content)
        first_error = 0
        bodies = []
        for kind, start, end in self._answers():
            if kind == _ERROR:
                (negative,) = struct.unpack_from("=i", self._answer, start)
                first_error = first_error or -negative
            elif kind != _DONE:
                bodies.append(bytes(self._answer[start:end]))
        if first_error:
            raise OSError(first_error, os.strerror(first_error))
        return bodies

    def request_gone(self, content: bytes) -> None:
        """Send a deletion. It is no error if the object does not exist."""
        try:
            self.request(content)
        except OSError as error:
            if error.errno not in (errno.ENODEV, errno.EADDRNOTAVAIL, errno.ENOENT, errno.ESRCH):
                raise

    def find_link(self, name: str) -> int | None:
        """Return the index of the interface with that name or altname, or None. Raises OSError."""
        if len(name.encode()) > MAX_NAME_BYTES:
            return self._find_by_altname(name)  # The ioctl would cut the name off.
        asked = bytearray(_IFREQ.pack(name.encode(), 0))
        try:
            fcntl.ioctl(self._socket, _SIOCGIFINDEX, asked)
        except OSError as error:
            if error.errno == errno.ENODEV:
                return None
            raise
        index: int = _IFREQ.unpack(asked)[1]
        return index

    def _find_by_altname(self, name: str) -> int | None:
        altname = attribute(_ALTNAME, name.encode() + b"\0")
        self._socket.send(message(_GET_LINK, 0, _LINK.pack(socket.AF_UNSPEC, 0, 0, 0, 0), altname))
        index: int | None = None
        for kind, start, _ in self._answers():
            if kind == _NEW_LINK:
                index = _LINK.unpack_from(self._answer, start)[2]
        return index

    def describe_link(self, index: int) -> Link | None:
        """Return None if there is no such interface. Raises OSError."""
        try:
            (body,) = self.request(
                message(_GET_LINK, 0, _LINK.pack(socket.AF_UNSPEC, 0, index, 0, 0))
            )
        except OSError as error:
            if error.errno == errno.ENODEV:
                return None
            raise
        return _link_in(body, exists=True)

    def addresses(self) -> list[tuple[int, Interface]]:
        """Return all addresses of this machine, each with its interface index. Raises OSError."""
        return [(each.link, ip_interface((each.ip, each.prefix))) for each in self.dump_addresses()]

    def dump_addresses(self) -> list[Address]:
        """Return all addresses, primaries before their secondaries. Raises OSError."""
        header = _ADDRESS_HEADER.pack(socket.AF_UNSPEC, 0, 0, 0, 0)
        self._socket.send(message(_GET_ADDRESS, DUMP, header))
        found = []
        for kind, start, end in self._answers():
            if kind == _NEW_ADDRESS and self._answer[start] in (socket.AF_INET, socket.AF_INET6):
                _, prefix, flags, _, link = _ADDRESS_HEADER.unpack_from(self._answer, start)
                values = attributes_in(bytes(self._answer[start + _ADDRESS_HEADER.size : end]))
                # If both are present, IFA_ADDRESS may be the peer's address.
                ip = values.get(_LOCAL) or values[_ADDRESS]
                _, lifetime, created = _LIFETIME.unpack(values[_LIFETIMES])
                is_secondary = len(ip) == IPV4_BYTES and bool(flags & _SECONDARY)
                found.append(Address(ip, prefix, link, lifetime, is_secondary, created))
        return found

    def _answers(self) -> Iterator[tuple[int, int, int]]:
        """Read all pending answers into the buffer, and yield them as `each_message` does."""
        for _ in range(MAX_ANSWER_DATAGRAMS):
            try:
                size = self._socket.recv_into(self._answer)
            except BlockingIOError:
                return
            yield from each_message(self._answer, size)


def named_addresses() -> list[tuple[str, int, Interface]]:
    """Return this machine's addresses, each with its interface's name and index. Raises OSError."""
    names = dict(socket.if_nameindex())
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return [(names[index], index, at) for index, at in netlink.addresses() if index in names]
