"""The addresses of endpoints that a tunnel's file gives by host name.

wg would look them up itself, one by one and for minutes, and set no peer at all if one is missing.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Mapping
from contextlib import suppress

import trio

from nefia.base.text import format_address

MAX_LOOKUPS = 16
"""Threads that may wait for a name server."""


class Resolver:
    """Names and addresses are both "host:port"."""

    def __init__(self) -> None:
        self.addresses: Mapping[str, str] = {}
        """By name. Replaced, and never changed."""
        self.failed: set[str] = set()
        self._threads = trio.CapacityLimiter(MAX_LOOKUPS)

    def keep(self, names: Collection[str]) -> None:
        """And forget all others."""
        self.addresses = {name: at for name, at in self.addresses.items() if name in names}
        self.failed.intersection_update(names)

    async def resolve(self, name: str) -> bool:
        """Whether it is found; if not, it keeps the address it had. resolv.conf bounds the wait."""
        with suppress(OSError, ValueError):
            found = await trio.to_thread.run_sync(
                _address_of, name, abandon_on_cancel=True, limiter=self._threads
            )
            self.addresses = {**self.addresses, name: found}
            return True
        self.failed.add(name)
        return False


def _address_of(name: str) -> str:
    """The first, as wg takes it."""
    host, _, port = name.rpartition(":")
    address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM)[0][4]
    scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
    return format_address(f"{address[0]}{scope}", int(address[1]))
