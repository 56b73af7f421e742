"""Resolves the endpoints that a tunnel's file gives by host name.

wg would look them up one by one, retry for minutes, and set no peer at all if one is missing.
"""

import socket
from collections.abc import Collection, Mapping
from contextlib import suppress

import trio

from nefia.base.text import format_address

MAX_LOOKUPS = 16
"""The most threads that wait for a name server at a time."""


class Resolver:
    """Caches the lookups. Names and addresses both have the form "host:port"."""

    def __init__(self) -> None:
        self.addresses: Mapping[str, str] = {}
        """The address of each name. The mapping is replaced, never changed, so threads may read
        it.
        """
        self.failed: set[str] = set()
        """The names for which a lookup has failed."""
        self._threads = trio.CapacityLimiter(MAX_LOOKUPS)

    def keep(self, names: Collection[str]) -> None:
        """Forget all names except these."""
        self.addresses = {name: at for name, at in self.addresses.items() if name in names}
        self.failed.intersection_update(names)

    async def resolve(self, name: str) -> bool:
        """Look up a name, and return whether that worked. If not, it keeps its last address.

        It also keeps an address that is one of several. resolv.conf bounds the wait.
        """
        with suppress(OSError, ValueError):
            found = await trio.to_thread.run_sync(
                _addresses_of, name, abandon_on_cancel=True, limiter=self._threads
            )
            if self.addresses.get(name) not in found:
                self.addresses = {**self.addresses, name: found[0]}
            return True
        self.failed.add(name)
        return False


def _addresses_of(name: str) -> list[str]:
    """Return the addresses in the order of preference. wg takes the first."""
    host, _, port = name.rpartition(":")
    found = []
    for *_, address in socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_DGRAM):
        scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
        found.append(format_address(f"{address[0]}{scope}", int(address[1])))
    return found
