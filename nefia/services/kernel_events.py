"""Listens to the kernel's announcements on netlink, so that an idle daemon need not poll."""

import socket
import threading
from collections.abc import Collection

import trio

from nefia.linux.netlink import LINK_EVENTS, NETLINK_NETFILTER, NETLINK_ROUTE, each_message

# The groups of linux/rtnetlink.h and linux/netfilter/nfnetlink.h.
_ADDRESS_EVENTS = 0x10 | 0x100  # RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR
_ROUTE_EVENTS = 0x40 | 0x400  # RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_ROUTE
_NFTABLES_EVENTS = 1 << 6  # The bit of NFNLGRP_NFTABLES

_NEW_ADDRESS = 20
"""RTM_NEWADDR. A new address removes no route, and each virtual IP causes this every second."""
_CHANGING_NO_RULE = {12, 14, 15}
"""NFT_MSG_NEWSETELEM and NFT_MSG_DELSETELEM, as from fail2ban, and the NFT_MSG_NEWGEN that ends
each commit."""
BUFFER_BYTES = 96 * 1024
"""The size of a socket's buffer, and how much of it is read at a time. The kernel drops the rest
of a flood."""


class KernelEvents:
    """A subscription to netlink's multicast `groups`, without the `ignored` message types.

    Raises OSError if the kernel lacks the subsystem.
    """

    def __init__(self, subsystem: int, groups: int, ignored: Collection[int]) -> None:
        self._ignored = ignored
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_NETLINK, kind, subsystem)
        try:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            self._socket.bind((0, groups))
        except OSError:
            self.close()
            raise

    async def changed(self) -> None:
        """Return once something may have changed since the last return."""
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            if self.take_change():
                return

    def take_change(self) -> bool:
        """Read the waiting events, and return False only if it is certain that none matters."""
        kinds: set[int] = set()
        read = 0
        try:
            while read < BUFFER_BYTES:
                data = self._socket.recv(BUFFER_BYTES)
                read += len(data)
                # In netfilter's message types, the high byte only names the subsystem.
                kinds.update(kind & 0xFF for kind, _, _ in each_message(data, len(data)))
        except BlockingIOError:  # All events are read.
            return not kinds.issubset(self._ignored)
        except OSError:  # Events were lost.
            return True
        return True

    def close(self) -> None:
        if self._socket.proto == NETLINK_NETFILTER:  # This waits for other programs' commits.
            threading.Thread(target=self._socket.close, daemon=True).start()
        else:
            self._socket.close()


def ruleset_events() -> KernelEvents:
    """Subscribe to changes of nftables' tables, chains and rules."""
    return KernelEvents(NETLINK_NETFILTER, _NFTABLES_EVENTS, _CHANGING_NO_RULE)


def link_events() -> KernelEvents:
    """Subscribe to links that come, go or change."""
    return KernelEvents(NETLINK_ROUTE, LINK_EVENTS, ())


def route_events() -> KernelEvents:
    """Subscribe to changes of routes, links and addresses.

    When a link or an address goes, the kernel removes its IPv4 routes without announcing that.
    """
    groups = LINK_EVENTS | _ADDRESS_EVENTS | _ROUTE_EVENTS
    return KernelEvents(NETLINK_ROUTE, groups, {_NEW_ADDRESS})
