"""The in-memory index of the log: the location and term of each entry. No I/O.

The log's files are *segments*, and each write adds one *frame* of entries to a segment. A corrupt
frame leaves a gap. If entries 5 and 6 of ten are unreadable, the log has two *runs*: 1 to 4, and 7
to 10. A `LogIndex` covers one run, and `Runs` holds them all.

A run's *base* is the entry just before its first one. For the first run, that is the last entry
that a snapshot has replaced.
"""

import threading
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from itertools import dropwhile, pairwise
from typing import NamedTuple

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, EntryId, Gap, SnapshotMeta
from nefia.storage.wal.format import FrameHeader


class Location(NamedTuple):
    """The position at which a frame starts."""

    segment: int
    sector: int


class Span(NamedTuple):
    """The entries `first` to `last`, which are in the frame at `place`."""

    place: Location
    first: int
    last: int


class Runs:
    """The indexes of a log that may have gaps. Each run is a sequence of consecutive entries."""

    def __init__(self, base: SnapshotMeta | None) -> None:
        self.log = LogIndex(base.index, base.term) if base else LogIndex()
        """The run up to the first gap."""
        self.behind: list[LogIndex] = []
        """The run after each gap."""
        self.terms_before: dict[EntryId, int] = {}
        """Maps an entry after a gap to the term of the lost entry before it. That term is known
        where the corrupt frame's header is readable."""

    @property
    def last(self) -> LogIndex:
        return self.behind[-1] if self.behind else self.log

    def add(self, place: Location, head: FrameHeader, entries: Sequence[Entry]) -> None:
        """See `LogIndex.add`."""
        self.cut(head.first)
        if head.first > self.last.last_index + 1:
            self.behind.append(LogIndex(head.first - 1))
        self.last.add(place, head, entries)

    def cut(self, first: int) -> None:
        """Drop the entries from `first` on."""
        while self.behind and first <= self.behind[-1].first_index:
            self.behind.pop()
        self.last.cut(first)

    def spans_after(self, place: SnapshotMeta) -> list[Span]:
        """Return the entries after a gap that follow the snapshot at `place`, unless they conflict.

        If the entry at `place` is itself missing, only an older term shows a conflict. Any other
        entries that do not descend from `place` are harmless: they are older than the term that
        committed it, so they win no election, and a leader replaces them.
        """
        later = [run for run in self.behind if run.last_index >= place.index]
        if not later:
            return []
        if later[0].first_index <= place.index:
            conflicts = later[0].term_at(place.index) != place.term
        else:
            conflicts = later[0].start.term < place.term
        if conflicts:
            return []
        return [span for run in later for span in run.spans(max(place.index + 1, run.first_index))]

    def spans_following(self, entry: EntryId) -> list[Span]:
        """Return the entries that follow `entry`, up to the next gap.

        If that entry is itself missing, the same term in the next one is proof enough: entries of
        one term come from one leader.
        """
        for run in (self.log, *self.behind):
            if run.first_index <= entry.index + 1 <= run.last_index:
                matches = run.term_at(max(entry.index, run.first_index)) == entry.term
                return run.spans(entry.index + 1) if matches else []
        return []

    def continuation(self, log: LogIndex, through: EntryId | None) -> list[Span]:
        """Return the entries here that continue `log`, which is another copy of the same log.

        With `through`, they must reach that entry, and they end with it.
        """
        index = log.last_index
        term = log.last_term
        for run in (self.log, *self.behind):
            if not run.first_index <= index + 1 <= run.last_index:
                continue
            # `nearest` is this run's term at the end of `log`, or else at the next entry. An equal
            # term means one leader, so the copies agree. If `log` is empty after its snapshot, a
            # later term will do too, as `spans_after` explains.
            nearest = run.term_at(max(index, run.first_index))
            follows_base = run.first_index == log.first_index == index + 1 and nearest > term
            if nearest != term and not follows_base:
                return []
            if through is None:
                return run.spans(index + 1)
            if through.index <= run.last_index and run.term_at(through.index) == through.term:
                return run.spans(index + 1, through.index)
        return []

    def gap(self, reached: EntryId) -> Gap | None:
        """Return the gap, if any, of a log that once extended to `reached`."""
        if not self.behind and self.log.end >= reached:
            return None
        behind = self.behind[0].start if self.behind else reached
        return Gap(self.log.last_index + 1, reached, behind)


class LogIndex:
    """The index of the consecutive entries from `first_index` to `last_index`.

    One thread at a time may change it, and any thread may call `spans`.
    """

    def __init__(self, base_index: int = 0, base_term: int = 0) -> None:
        self._base_index, self._base_term = base_index, base_term
        self.last_index, self.last_term = base_index, base_term
        self._term_starts: list[tuple[int, int]] = []
        self._configurations: list[tuple[int, Configuration]] = []
        self._lock = threading.Lock()
        self._firsts = array("Q")
        """The first index, segment and sector of each frame, in three parallel arrays."""
        self._segments = array("Q")
        self._sectors = array("Q")

    @property
    def first_index(self) -> int:
        return self._base_index + 1

    @property
    def start(self) -> EntryId:
        """The first entry. The index must not be empty."""
        index, term = self.term_starts[0]
        return EntryId(term, index)

    @property
    def end(self) -> EntryId:
        return EntryId(self.last_term, self.last_index)

    @property
    def term_starts(self) -> tuple[tuple[int, int], ...]:
        """The index and term of the first entry, and of each entry that starts a new term."""
        if self.last_index < self.first_index:
            return ()
        # Terms that began before the base all move to `first_index`, where only the last stays.
        starts = {max(index, self.first_index): term for index, term in self._term_starts}
        return tuple(starts.items())

    def term_at(self, index: int) -> int:
        """Return the term of an entry, which must be in the index."""
        return [term for first, term in self.term_starts if first <= index][-1]

    @property
    def configurations(self) -> tuple[tuple[int, Configuration], ...]:
        return tuple(dropwhile(lambda each: each[0] <= self._base_index, self._configurations))

    def add(self, place: Location, head: FrameHeader, entries: Sequence[Entry]) -> None:
        """Add a frame, which replaces everything from its first entry on.

        `entries` are used only if they include a configuration or several terms.
        """
        self.cut(head.first)
        starts = entries if head.first_term != head.last_term else ()
        terms = [(head.first, head.first_term), *[(each.index, each.term) for each in starts]]
        for index, term in terms:
            if not self._term_starts or self._term_starts[-1][1] != term:
                self._term_starts.append((index, term))
        if head.configured:
            self._configurations += [
                (each.index, each.payload)
                for each in entries
                if isinstance(each.payload, Configuration)
            ]
        with self._lock:
            self._firsts.append(head.first)
            self._segments.append(place.segment)
            self._sectors.append(place.sector)
            self.last_index, self.last_term = head.last, head.last_term

    def cut(self, first: int) -> None:
        """Drop the entries from `first` on."""
        if first > self.last_index:
            return
        with self._lock:
            while self._firsts and self._firsts[-1] >= first:
                self._drop(slice(-1, None))
            while self._term_starts and self._term_starts[-1][0] >= first:
                self._term_starts.pop()
            while self._configurations and self._configurations[-1][0] >= first:
                self._configurations.pop()
            self.last_index = max(first - 1, self._base_index)
            self.last_term = self._term_starts[-1][1] if self._term_starts else self._base_term

    def compact(self, base_index: int, base_term: int) -> None:
        """Drop the entries up to `base_index`."""
        with self._lock:
            self._base_index, self._base_term = base_index, base_term
            if base_index >= self.last_index:
                self._drop(slice(None))
                self._term_starts.clear()
                self.last_index, self.last_term = base_index, base_term
            else:
                self._drop(slice(max(0, bisect_right(self._firsts, base_index + 1) - 1)))
                begins = [index for index, _ in self._term_starts]
                del self._term_starts[: bisect_right(begins, base_index + 1) - 1]
            self._configurations = list(self.configurations)

    def _drop(self, pieces: slice) -> None:
        for column in (self._firsts, self._segments, self._sectors):
            del column[pieces]

    @property
    def first_segment(self) -> int | None:
        """The segment of the oldest entry; None if there are no entries."""
        return self._segments[0] if self._segments else None

    def first_in(self, segment: int) -> int:
        """Return the index from which all entries are in `segment`, which is the last one in
        use.
        """
        count = self._segments.count(segment)
        return max(self._firsts[-count], self.first_index) if count else self.last_index + 1

    def spans(self, first: int | None = None, last: int | None = None) -> list[Span]:
        """Return the locations of the entries `first` to `last`; nothing if `first` is missing."""
        with self._lock:
            first = self.first_index if first is None else first
            last = self.last_index if last is None else min(last, self.last_index)
            if not self.first_index <= first <= last:
                return []
            some = slice(bisect_right(self._firsts, first) - 1, bisect_right(self._firsts, last))
            places = map(Location, self._segments[some], self._sectors[some], strict=True)
            firsts = [*self._firsts[some], last + 1]
        return [
            Span(place, max(begin, first), after - 1)
            for place, (begin, after) in zip(places, pairwise(firsts), strict=True)
        ]
