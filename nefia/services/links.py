"""Follows the state of this machine's network interfaces through rtnetlink(7)."""

import errno
import socket
from collections.abc import Callable

import structlog
import trio

from nefia.base.clock import NodeClock, sleep
from nefia.linux.netlink import (
    LINK_EVENTS,
    NETLINK_ROUTE,
    Link,
    dump_links,
    link_events,
)

RETRY_SECONDS = 1.0
NEW_LINK_SECONDS = 1.0
"""The kernel may report a new interface a moment after its creation."""
MAX_EVENT_BYTES = 64 * 1024

_log = structlog.get_logger("nefia.services")


class Links:
    """The current interfaces. Start `run` in a nursery."""

    def __init__(self, clock: NodeClock) -> None:
        self.changed = trio.Event()
        """Set and replaced whenever an interface may have changed."""
        self.is_known = False
        """The kernel has listed all interfaces at least once."""
        self._clock = clock
        self._by_name: dict[str, Link] = {}
        """The interfaces by name and by altname."""
        self._names: dict[int, list[str]] = {}
        """The names of each interface, by index."""
        self._missing_from_dump: set[int] = set()
        """The indexes of known interfaces that the current dump has not listed yet."""

    def why_down(self, name: str) -> str:
        """Return the problem with an interface, or "" if it is up and has a carrier."""
        link = self._by_name.get(name)
        if link is None:
            return f"there is no interface {name}" if self.is_known else ""
        if not link.is_up:
            return f"the interface {name} is down"
        return "" if link.has_carrier else f"the interface {name} has no carrier"

    async def failure(self, why_down: Callable[[], str]) -> str:
        """Wait until the interfaces of a service that has just started fail, and return why."""
        with self._clock.deadline_scope(self._clock.now() + NEW_LINK_SECONDS):
            while why_down():
                await self.changed.wait()
        while not (why := why_down()):
            await self.changed.wait()
        return why

    def name_of(self, index: int) -> str:
        """Return the interface's main name, or "" if there is no such interface."""
        return self._names.get(index, [""])[0]

    def has(self, mac: bytes) -> bool:
        """Return True if an interface of this machine has that hardware address."""
        return any(link.mac == mac for link in self._by_name.values())

    def notify(self) -> None:
        """Wake the tasks that wait for `changed`."""
        self.changed.set()
        self.changed = trio.Event()

    async def run(self) -> None:
        """Follow the kernel's events until cancelled. If some are lost, list all interfaces."""
        while True:
            with trio.socket.from_stdlib_socket(
                socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_ROUTE)
            ) as events:
                try:
                    await events.bind((0, LINK_EVENTS))
                    await events.send(dump_links())
                    self._missing_from_dump = {*self._names}
                    while True:
                        self._handle(await events.recv(MAX_EVENT_BYTES))
                except OSError as error:
                    if error.errno != errno.ENOBUFS:
                        _log.error("links_not_watched", reason=str(error))
                        await sleep(self._clock, RETRY_SECONDS)

    def _handle(self, data: bytes) -> None:
        for link in link_events(data):
            if link is None:  # The dump is complete.
                self.is_known = True
                for gone in [*self._missing_from_dump]:
                    self._forget(gone)
                continue
            self._forget(link.number)
            if link.exists:
                self._names[link.number] = link.names
                self._by_name |= dict.fromkeys(link.names, link)
        self.notify()

    def _forget(self, index: int) -> None:
        self._missing_from_dump.discard(index)
        for name in self._names.pop(index, ()):
            self._by_name.pop(name, None)
