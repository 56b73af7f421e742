"""The last lines of one service on this node, with a mark at each start and end.

The guard keeps them, since it outlives a daemon that is killed or restarted.
"""

from collections import deque
from collections.abc import Sequence

import msgspec
from attrs import define

from nefia.base.text import without_controls
from nefia.guard.ipc import MAX_TAIL_BYTES, MAX_TAIL_ENTRIES, TailEntry, TailKind, TailPart
from nefia.guard.output.lines import Masking

MAX_KEPT_BYTES = 56 * 1024
"""With the other fields of their entries, this many bytes of ordinary lines fit into one answer."""
MAX_SHOWN_CHARACTERS = 20 * 1024
"""Masking can make a line longer. With this limit, any line fits into an answer."""


@define
class _Kept:
    number: int
    kind: TailKind
    term: int
    time: float
    line: bytes
    mask: Masking
    shown: TailEntry | None = None
    """Most lines are never asked for, so each is masked when it first is."""

    def entry(self) -> TailEntry:
        if self.shown is None:
            text = without_controls(self.mask(self.line.decode(errors="replace")))
            self.shown = TailEntry(
                self.number, self.kind, self.term, self.time, text[:MAX_SHOWN_CHARACTERS]
            )
        return self.shown


class Tail:
    """Its entries are numbered from after `first`, including those that were never kept."""

    def __init__(self, first: int) -> None:
        self._first = first
        self._last = first
        self._kept: deque[_Kept] = deque()
        self._kept_bytes = 0

    def add(
        self, kind: TailKind, term: int, time: float, lines: Sequence[bytes], mask: Masking
    ) -> None:
        """Keep the lines. `time` is by the wall clock."""
        self._last += max(len(lines) - MAX_TAIL_ENTRIES, 0)
        for line in lines[-MAX_TAIL_ENTRIES:]:
            self._last += 1
            self._kept.append(_Kept(self._last, kind, term, time, line, mask))
            self._kept_bytes += len(line)
        while len(self._kept) > MAX_TAIL_ENTRIES or self._kept_bytes > MAX_KEPT_BYTES:
            self._kept_bytes -= len(self._kept.popleft().line)

    def newest(self, after: int, count: int) -> TailPart:
        """Return the last `count` entries after the number `after`, as far as they fit an answer.

        `after` is 0 for a caller that follows nothing, and so can miss nothing. Any other number
        that this tail has not given out, such as an earlier guard's, stands for its beginning.
        """
        is_followed = after != 0
        if not self._first < after <= self._last:
            after = self._first
        entries: list[TailEntry] = []
        room = MAX_TAIL_BYTES
        for kept in reversed(self._kept):
            if len(entries) == count or kept.number <= after:
                break
            room -= len(msgspec.json.encode(kept.entry())) + len(",")
            if room < 0:
                break
            entries.append(kept.entry())
        return TailPart(entries[::-1], has_gap=is_followed and len(entries) < self._last - after)
