"""Keeps a ledger in step with the kernel: by one dump of its table, and then by its events.

The work is cut into slices of about 2 ms, between which the node handles its heartbeats. A flood of
connections makes more events than are read. The kernel then drops some, and the ledger is behind
until the next dump. Dumps are spaced so that they take about a tenth of a core.
"""

import errno
import math
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.hub.connections.connection import Connection, Path
from nefia.hub.connections.conntrack import Conntrack, changes_in, entry_count
from nefia.hub.connections.kernel import Kernel
from nefia.hub.connections.ledger import Ledger

ROUND_SECONDS = 0.2
"""The pause between reads of the events, in which the changes of a batch gather."""
EVENTS_PER_SLICE = 200
SLICES_PER_ROUND = 20
MAX_DISCARDED_SLICES = 200
"""More than the socket's buffer holds."""
MIN_DUMP_PAUSE_SECONDS = 1.0
DUMP_PAUSE_PER_ENTRY = 100e-6
"""An entry takes about 10 µs. The dump's own duration would be too long on a busy machine."""
RETRY_SECONDS = 5.0


class Tracker:
    """`on_round` is called whenever the ledger may have changed."""

    def __init__(
        self, ledger: Ledger, kernel: Kernel, clock: NodeClock, on_round: Callable[[], None]
    ) -> None:
        self.ledger = ledger
        self.is_whole = False
        """False until the first dump, and from the loss of an event until the next."""
        self.error = ""
        self._kernel = kernel
        self._clock = clock
        self._on_round = on_round
        self._events: Conntrack | None = None
        self._dump_due = -math.inf
        self._idle = trio.CancelScope()

    async def run(self) -> None:
        while True:
            try:
                subscribe = partial(Conntrack, with_events=True)
                with closing(await trio.to_thread.run_sync(subscribe)) as self._events:
                    await self._follow(self._events)
            except OSError as error:
                self.error = f"the kernel does not list its connections: {error.strerror or error}"
            finally:
                self._events = None
                self.is_whole = False
            await sleep(self._clock, RETRY_SECONDS)

    def read_again(self) -> None:
        """Have the whole table read soon."""
        self.is_whole = False
        self._idle.cancel()

    async def read_events(self) -> None:
        """Apply the events that have come, up to the limit of a round. Any task may call this."""
        for _ in range(SLICES_PER_ROUND):
            if not (self._events and self.is_whole and self._read_slice(self._events)):
                break
            await trio.lowlevel.checkpoint()
        self.ledger.fill_room()
        self._on_round()

    async def remove(self, paths: Iterable[Path]) -> None:
        """Take connections out of the ledger that the kernel does not have any more."""
        for count, path in enumerate(paths, 1):
            self.ledger.remove(path)
            if count % EVENTS_PER_SLICE == 0:
                await trio.lowlevel.checkpoint()

    async def _follow(self, events: Conntrack) -> None:
        while True:
            if not self.is_whole:
                await self._clock.sleep_until(self._dump_due)
                await self._dump(events)
            await self.read_events()
            await sleep(self._clock, ROUND_SECONDS)
            if self.is_whole:
                with trio.CancelScope() as self._idle:
                    await trio.lowlevel.wait_readable(events)

    def _read_slice(self, events: Conntrack) -> bool:
        """Return whether more events may be waiting."""
        ledger = self.ledger
        for _ in range(EVENTS_PER_SLICE):
            try:
                data = events.next_event()
            except OSError:
                self.read_again()
                return False
            if not data:
                return False
            for connection, has_ended in changes_in(data):
                if has_ended:
                    ledger.remove(connection.original)
                elif connection.original in ledger.tracked:
                    ledger.update(connection)
                elif connection.is_labelled:  # Only the first event of an entry has its labels.
                    ledger.add(connection)
        return True

    async def _dump(self, events: Conntrack) -> None:
        """The events that come meanwhile are applied afterwards, and end in the newest state."""
        await _discard(events)
        gone = set(self.ledger.tracked)

        async def take(found: list[Connection]) -> None:
            for each in found:
                gone.discard(each.original)
                self.ledger.add(each)

        await self._kernel.read_all(take)
        await self.remove(gone)
        self.is_whole = True
        self.error = ""
        pause = max(entry_count() * DUMP_PAUSE_PER_ENTRY, MIN_DUMP_PAUSE_SECONDS)
        self._dump_due = self._clock.now() + pause


async def _discard(events: Conntrack) -> None:
    """Drop the waiting events. They could bring back a connection whose end the kernel has lost."""
    for _ in range(MAX_DISCARDED_SLICES):
        try:
            if not all(events.next_event() for _ in range(EVENTS_PER_SLICE)):
                return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
        await trio.lowlevel.checkpoint()
