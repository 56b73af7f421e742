"""Sends a tunnel's conntrack entries to one standby, so that they survive a failover.

The entries go in a *stream* of numbered batches: first all entries, and then the changes. If the
standby has restarted or has fallen too far behind, a new stream begins. A `Path`, conntrack's
tuple, identifies each entry.

Only one batch is under way at a time, on the members' connection for calls, which heartbeats do not
use. An entry that changes several times before its turn is sent once, as it is then.

The *ledger* is this node's list of connections, and `ledger.copied` has those that the standbys
should have. The ledger is *whole* if it has missed no event of the kernel. A batch is *complete* if
the ledger is whole and nothing more waits to be sent. Once the standby has taken such a batch, its
copy is *current* until the next change.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from itertools import islice
from typing import Protocol, TypeAlias

import trio

from nefia.api.services import StandbyCopy
from nefia.base.clock import NodeClock, next_tick
from nefia.base.errors import NefiaError
from nefia.hub.connections.connection import Path
from nefia.hub.connections.copy import BATCH_SIZE, Batch, Receipt
from nefia.hub.connections.ledger import Ledger

PROBE_SECONDS = 1.0
"""The longest pause between batches. Only an answer shows that a standby has lost its copy."""
IDLE_PROBE_SECONDS = 10.0
"""The longest pause while there is no connection to copy."""
RETRY_SECONDS = 0.5
STUCK_SECONDS = 0.25
"""A hand-over skips a standby that has already owed its answer for this long."""

Send: TypeAlias = Callable[[Batch], Awaitable[Receipt]]
"""Raises NefiaError."""


class Source(Protocol):
    """What a feed sends. `tracker.Tracker` is one."""

    @property
    def ledger(self) -> Ledger: ...

    @property
    def is_whole(self) -> bool:
        """Whether the ledger has all that the kernel has reported."""


class Feed:
    """`streams` numbers the streams of this node. Call `note` for each change, and then `wake`."""

    def __init__(
        self,
        service: str,
        term: int,
        streams: Iterator[int],
        source: Source,
        send: Send,
        clock: NodeClock,
    ) -> None:
        self._service = service
        self._term = term
        self._streams = streams
        self._source = source
        self._send = send
        self._clock = clock
        self._stream: int | None = None
        """None if the next batch has to begin a stream."""
        self._number = 0
        self._pending: dict[Path, None] = {}
        """The connections that have changed since they were last sent, oldest first."""
        self._was_complete = False
        """The standby has taken a complete batch of the present stream."""
        self._unanswered_since = math.inf
        """When the batch that is under way was sent. Infinity if there is none."""
        self._woken = trio.Event()
        self._current_or_failed = trio.Event()
        """Set and replaced when the copy is current, or a batch has failed."""
        self.behind_since = clock.now()
        """Since when the copy has lacked a change. Infinity while it is current."""
        self.held = 0
        """The number of connections in the standby's copy, by its last answer."""
        self.lacking = 0
        """The connections for which the standby had no room when it was last current."""
        self.error = ""

    def note(self, path: Path) -> None:
        self.behind_since = min(self.behind_since, self._clock.now())
        if self._stream is not None:
            self._pending[path] = None
            if len(self._pending) > 2 * self._source.ledger.caps.total:
                self._begin_again()

    def wake(self) -> None:
        """Send what is pending. After an error, the next attempt comes in its own time."""
        if self._needs_batch:
            self._woken.set()

    @property
    def _needs_batch(self) -> bool:
        """True if the copy lacks a change, and the last batch has not failed."""
        return math.isfinite(self.behind_since) and not self.error

    async def flush(self, *, probe: bool) -> None:
        """Wait until the copy is current or a batch fails. The caller must set a deadline.

        A standby that is stuck already is skipped, but one that becomes slow now gets until that
        deadline. With `probe`, a standby that seems current or failing is asked too, since it may
        have restarted a moment ago.
        """
        is_stuck = self._clock.now() > self._unanswered_since + STUCK_SECONDS
        if (probe or self._needs_batch) and not is_stuck:
            self._woken.set()
            await self._current_or_failed.wait()

    def status(self, node_id: str) -> StandbyCopy:
        behind_ms = round(1000 * max(self._clock.now() - self.behind_since, 0))
        return StandbyCopy(
            node_id, self.held, behind_ms if self._was_complete else None, self.error or None
        )

    async def run(self) -> None:
        while True:
            self._woken = trio.Event()
            await self._send_batch()
            if self.error:
                due = self._clock.now() + RETRY_SECONDS
            elif self._pending or self._stream is None:
                continue
            else:
                has_any = bool(self._source.ledger.copied)
                due = next_tick(self._clock, PROBE_SECONDS if has_any else IDLE_PROBE_SECONDS)
            with self._clock.deadline_scope(due):
                await self._woken.wait()

    async def _send_batch(self) -> None:
        copied = self._source.ledger.copied
        if self._stream is None:
            self._stream = next(self._streams)
            self._number = 0
            self._pending = dict.fromkeys(copied)
        paths = [*islice(self._pending, BATCH_SIZE)]
        for path in paths:
            del self._pending[path]
        batch = Batch(
            self._service,
            self._term,
            self._stream,
            self._number,
            connections=[copied[path] for path in paths if path in copied],
            ended=[path for path in paths if path not in copied],
            is_complete=self._source.is_whole and not self._pending,
        )
        self._number += 1
        if not batch.is_complete:
            self.behind_since = min(self.behind_since, self._clock.now())
        count = len(copied)
        began = self._clock.now()
        self._unanswered_since = began
        try:
            receipt = await self._send(batch)
        except NefiaError as error:
            self.error = error.message.rstrip(".")
            self.behind_since = min(self.behind_since, began)
            for path in paths:
                self.note(path)
            self._end_flushes()
            return
        finally:
            self._unanswered_since = math.inf
        self.error = ""
        self.held = receipt.held
        if not receipt.is_taken:
            self._begin_again()
        elif batch.is_complete and batch.stream == self._stream:
            self._was_complete = True
            self.lacking = max(count - receipt.held, 0)
            self.behind_since = began if self._pending else math.inf
            if not self._pending:
                self._end_flushes()

    def _begin_again(self) -> None:
        self._stream = None
        self._pending = {}
        self._was_complete = False
        self.behind_since = min(self.behind_since, self._clock.now())

    def _end_flushes(self) -> None:
        self._current_or_failed.set()
        self._current_or_failed = trio.Event()
