"""Waits for changes of nftables' ruleset, so that an idle gateway need not look."""

from __future__ import annotations

import socket
import threading

import trio

from nefia.guard.linux.netlink import NETLINK_NETFILTER, each_message

_NFTABLES_EVENTS = 1 << 6
_OF_NO_RULE = {12, 14, 15}
"""New and deleted elements of sets, as from fail2ban, and the generation that ends each commit."""
_DATAGRAM_BYTES = 64 * 1024
"""Also the size of the socket's buffer, so that the kernel drops most of a large load's events."""
MAX_DATAGRAMS = 16


class RulesetWatch:
    """Raises OSError if the kernel has no nftables."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._events = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        try:
            self._events.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _DATAGRAM_BYTES)
            self._events.bind((0, _NFTABLES_EVENTS))
        except OSError:
            self.close()
            raise

    async def changed(self) -> None:
        """Return once a table, chain or rule may have changed since the last return."""
        while True:
            await trio.lowlevel.wait_readable(self._events)
            if self._take_change():
                return

    def _take_change(self) -> bool:
        kinds: set[int] = set()
        try:
            for _ in range(MAX_DATAGRAMS):
                data = self._events.recv(_DATAGRAM_BYTES)
                kinds.update(kind & 0xFF for kind, _, _ in each_message(data, len(data)))
        except BlockingIOError:
            pass
        except OSError:
            return True  # Events were lost.
        return bool(kinds - _OF_NO_RULE)

    def close(self) -> None:
        """Closing such a socket waits for other programs' commits, so a thread does it."""
        threading.Thread(target=self._events.close, daemon=True).start()
