"""Reads how many packets have passed a link."""

import socket
import struct
from contextlib import closing
from typing import NamedTuple

from nefia.linux.netlink import NETLINK_ROUTE, Netlink, attributes_in, message

# linux/rtnetlink.h and linux/if_link.h.
_GET_LINK = 18
_STATISTICS = 23
_LINK = struct.Struct("=4xi8x")
_PACKETS = struct.Struct("=QQ16xQ")


class Packets(NamedTuple):
    received: int
    """With the errors, among which WireGuard counts packets from outside a peer's allowed IPs."""
    sent: int
    """The link counts these after its qdisc and its egress filters."""


def packets_of(interface: str) -> Packets:
    """Raises OSError."""
    request = message(_GET_LINK, 0, _LINK.pack(socket.if_nametoindex(interface)))
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        [answer] = netlink.request(request)
    received, sent, errors = _PACKETS.unpack_from(attributes_in(answer[_LINK.size :])[_STATISTICS])
    return Packets(received + errors, sent)
