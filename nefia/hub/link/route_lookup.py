"""Asks the kernel which route and link it would use, as `ip route get` does. No packet is sent."""

import errno
import socket
import struct
import sys
from typing import NamedTuple

from nefia.linux.netlink import IPV4_BYTES, Netlink, attribute, attributes_in, message

# linux/rtnetlink.h, linux/if_link.h and linux/if.h.
_GET_LINK = 18
_GET_ROUTE = 26
_FIB_MATCH = 0x2000
_DESTINATION = 1
_OUTGOING_LINK = 4
_NAME = 3
_LINK_INFO = 18
_KIND = 1
_UP = 0x1
_LOWER_UP = 0x10000
_ROUTE = struct.Struct("=BB6xI")
_LINK = struct.Struct("=4xiI4x")
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL, errno.EOPNOTSUPP)
"""There is none, it is `unreachable`, `prohibit` or `blackhole`, or the kernel lacks IPv6."""


class Way(NamedTuple):
    link: int
    is_default: bool


class LinkState(NamedTuple):
    fault: str
    """A clause such as "eth1 has no carrier", or ""."""
    is_bridge: bool


def way_to(netlink: Netlink, ip: bytes) -> Way | None:
    """Return None if there is no route. Raises OSError."""
    family = socket.AF_INET if len(ip) == IPV4_BYTES else socket.AF_INET6

    def ask(flags: int) -> bytes:
        header = _ROUTE.pack(family, 8 * len(ip), flags)
        return netlink.request(message(_GET_ROUTE, 0, header, attribute(_DESTINATION, ip)))[0]

    try:
        link = attributes_in(ask(0)[_ROUTE.size :]).get(_OUTGOING_LINK, b"")
        _, prefix, _ = _ROUTE.unpack_from(ask(_FIB_MATCH))
    except OSError as error:
        if error.errno in _NO_ROUTE:
            return None
        raise
    return Way(int.from_bytes(link, sys.byteorder), is_default=not prefix)


def link_state(netlink: Netlink, index: int) -> LinkState | None:
    """Return None if the link does not exist. Raises OSError."""
    try:
        [answer] = netlink.request(message(_GET_LINK, 0, _LINK.pack(index, 0)))
    except OSError as error:
        if error.errno == errno.ENODEV:
            return None
        raise
    flags = _LINK.unpack_from(answer)[1]
    values = attributes_in(answer[_LINK.size :])
    name = values[_NAME].rstrip(b"\0").decode(errors="replace")
    fault = f"{name} has no carrier" if flags & _UP else f"{name} is down"
    is_bridge = attributes_in(values.get(_LINK_INFO, b"")).get(_KIND) == b"bridge\0"
    return LinkState("" if flags & _LOWER_UP else fault, is_bridge)
