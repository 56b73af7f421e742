"""Tells whether a tunnel's routes may have changed, so that an idle hub need not run ip to see."""

from __future__ import annotations

import socket
import struct
from contextlib import suppress

from nefia.guard.linux.netlink import LINK_EVENTS, NETLINK_ROUTE

# The groups of linux/rtnetlink.h.
_ADDRESS_EVENTS, _ROUTE_EVENTS = 0x10 | 0x100, 0x40 | 0x400
_EVENTS = LINK_EVENTS | _ADDRESS_EVENTS | _ROUTE_EVENTS
"""The kernel does not announce the IPv4 routes that go with an address or a link."""
_KIND = struct.Struct("=4xH")
_NEW_ADDRESS = 20
"""This event costs no route, and comes for each virtual IP every second."""
MAX_EVENTS = 256


class RouteWatch:
    """Listens for any change of a route or a link on this machine, and for lost addresses."""

    def __init__(self, interface: str) -> None:
        self._interface = interface
        self._events: socket.socket | None = None

    def take_change(self) -> bool:
        """Return False only if it is certain that nothing has changed since the last call."""
        if self._events is not None and _is_quiet(self._events):
            return False
        self.close()  # This discards a router's flood of events at once.
        with suppress(OSError):
            self._listen()
        return True

    def _listen(self) -> None:
        socket.if_nametoindex(self._interface)  # The routes of a missing link cannot be right.
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._events = socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE)
        try:
            self._events.bind((0, _EVENTS))
        except OSError:
            self.close()

    def close(self) -> None:
        """Stop listening, until the next `take_change`, which then returns True."""
        if self._events is not None:
            self._events.close()
            self._events = None


def _is_quiet(events: socket.socket) -> bool:
    """Read the waiting events, and return whether none of them matters."""
    try:
        for _ in range(MAX_EVENTS):
            if _KIND.unpack(events.recv(_KIND.size)) != (_NEW_ADDRESS,):
                break
    except OSError as error:
        return isinstance(error, BlockingIOError)  # Otherwise events were lost.
    return False
