"""Keeps Raft's repeats of entries off a connection that is still sending those entries.

Raft takes entries for lost if they are unanswered after 0.4 s, and then repeats them with each
heartbeat. An entry of 900 kB takes 1.5 s at 5 Mbit/s, so a dozen copies would queue up behind it,
and every later entry behind those. Yet a connection loses nothing while it lasts.
"""

import math
from collections.abc import Callable

from attrs import evolve

from nefia.base.clock import NodeClock
from nefia.raft.messages import AppendEntries

BACKLOG_BYTES = 4096
"""A connection is still sending while this much is undelivered. Pings alone come to less."""
ANSWER_SECONDS = 0.5
"""The follower gets this long after the end of a backlog to store the entries and answer."""


class RepeatFilter:
    """Remembers the newest consecutive entries that were sent on one connection."""

    def __init__(self, undelivered_bytes: Callable[[], int], clock: NodeClock) -> None:
        self._undelivered_bytes = undelivered_bytes
        self._clock = clock
        self._term = 0
        self._run = range(0)
        self._backlog_at = -math.inf

    def needed_part(self, message: AppendEntries) -> AppendEntries | None:
        """Return what to send in place of a message with entries, or None for nothing."""
        if not self._is_on_its_way(message):
            return message
        count = self._run.stop - message.entries[0].index
        if count >= len(message.entries):
            return None
        last = message.entries[count - 1]
        rest = message.entries[count:]
        return evolve(message, prev_log_index=last.index, prev_log_term=last.term, entries=rest)

    def note_sent(self, message: AppendEntries) -> None:
        first = message.entries[0].index
        continues = message.term == self._term and first == self._run.stop
        self._run = range(self._run.start if continues else first, message.entries[-1].index + 1)
        self._term = message.term

    def _is_on_its_way(self, message: AppendEntries) -> bool:
        """Return whether the message's first entry was sent, and a backlog explains the silence."""
        if message.term != self._term or message.entries[0].index not in self._run:
            return False
        if self._undelivered_bytes() >= BACKLOG_BYTES:
            self._backlog_at = self._clock.now()
        return self._clock.now() < self._backlog_at + ANSWER_SECONDS
