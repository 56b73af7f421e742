"""Reads how many packets a link has sent. It counts after its qdisc and its egress filters."""

from __future__ import annotations

import socket
import struct
from contextlib import closing

from nefia.guard.linux.netlink import NETLINK_ROUTE, Netlink, attributes_in, message

# linux/rtnetlink.h and linux/if_link.h.
_GET_LINK, _STATISTICS = 18, 23
_LINK, _SENT_PACKETS = struct.Struct("=4xi8x"), struct.Struct("=8xQ")


def sent_packets(interface: str) -> int:
    """Raises OSError."""
    request = message(_GET_LINK, 0, _LINK.pack(socket.if_nametoindex(interface)))
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        [answer] = netlink.request(request)
    count: int = _SENT_PACKETS.unpack_from(attributes_in(answer[_LINK.size :])[_STATISTICS])[0]
    return count
