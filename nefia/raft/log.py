"""The log: all terms and configurations, and the newest entries (paper 5.3, dissertation 5.1).

Older entries live only in storage, which bounds memory. Terms are kept for the whole log, as runs,
because the protocol needs them at any index and must never wait for the disk.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, EntryId, SnapshotMeta, size_of

MEMORY_BYTES = 16 * 1024 * 1024
"""The amount of durable, applied entries kept in memory for followers that lag a little."""

EVICTION_BATCH_BYTES = 1024 * 1024
"""Entries are evicted once the excess reaches this size, because shortening a long list is slow."""


def leading(entries: Sequence[Entry], limit_bytes: int) -> tuple[Entry, ...]:
    """Return as many of the first entries as fit into the limit, and at least one."""
    total_bytes = 0
    for count, entry in enumerate(entries):
        total_bytes += entry.size_bytes
        if total_bytes > limit_bytes and count:
            return tuple(entries[:count])
    return tuple(entries)


class Log:
    """The entries `first_index` to `last_index`, of one `Raft`.

    `configuration` is the newest configuration in the log. It is in force whether or not it is
    committed (4.1), and `configuration_index` is its index. `last_term` is the term of the last
    entry, or of the base if the log is empty.
    """

    def __init__(
        self,
        *,
        base: SnapshotMeta | None = None,
        last_index: int | None = None,
        term_starts: Iterable[tuple[int, int]] = (),
        configurations: Iterable[tuple[int, Configuration]] = (),
        tail: Sequence[Entry] = (),
    ) -> None:
        self.base = base
        """The last compacted entry, or None if the log starts at index 1."""
        self.base_index = base.index if base else 0
        self._term_starts = list(term_starts)
        """The (first index, term) of each run of entries with one term, in ascending order."""
        self._configurations = list(configurations)
        """The (index, configuration) of each configuration entry after the base, ascending."""
        self._tail = list(tail)
        """The entries in memory. They are consecutive and end at `last_index`."""
        self._tail_bytes = size_of(self._tail)
        self.memory_bytes = MEMORY_BYTES
        """A node with a small state limit lowers this, to keep less than `MEMORY_BYTES`."""
        self.last_index = self.base_index if last_index is None else last_index
        self.first_in_memory = self._tail[0].index if self._tail else self.last_index + 1
        assert self.first_in_memory + len(self._tail) == self.last_index + 1
        self._cache_end()

    def _cache_end(self) -> None:
        """Cache the last term and the newest configuration, which are read constantly."""
        self.configuration_index, self.configuration = self.configuration_at(self.last_index)
        term = self.term_at(self.last_index)
        assert term is not None
        self.last_term = term

    @property
    def end(self) -> EntryId:
        return EntryId(self.last_term, self.last_index)

    @property
    def base_term(self) -> int:
        return self.base.term if self.base else 0

    @property
    def first_index(self) -> int:
        return self.base_index + 1

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if it is compacted or beyond the end."""
        if self.first_in_memory <= index <= self.last_index:
            return self._tail[index - self.first_in_memory].term
        if index == self.base_index:
            return self.base_term
        if not self.first_index <= index <= self.last_index:
            return None
        run = bisect_right(self._term_starts, index, key=lambda start: start[0])
        assert run > 0, f"no term recorded for entry {index}"
        return self._term_starts[run - 1][1]

    def term_at_or_before(self, index: int) -> int:
        """Like `term_at`, but return the base's term for a compacted entry.

        That term is not older than the entry's, so it serves for comparisons with later committed
        entries.
        """
        term = self.term_at(index)
        return self.base_term if term is None else term

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log with this end is at least as up to date (paper 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def newest_at_most(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the newest entry at or before `index` with at most that `term`.

        Leader and follower use it to skip whole terms when they search for the point where their
        logs diverge (paper 5.3). The result is never before the base.
        """
        index = min(index, self.last_index)
        while index > self.base_index:
            run = bisect_right(self._term_starts, index, key=lambda start: start[0]) - 1
            start, term_here = self._term_starts[run]
            if term_here <= term:
                return index, term_here
            index = start - 1
        return self.base_index, self.base_term

    # Configurations.

    def configuration_at(self, index: int) -> tuple[int, Configuration]:
        """Return the configuration in force at `index`, preceded by the index of its entry."""
        for config_index, configuration in reversed(self._configurations):
            if config_index <= index:
                return config_index, configuration
        if self.base:
            return self.base.configuration_index, self.base.configuration
        return 0, Configuration()

    def newest_configuration_with(self, node_id: str, instance: str = "") -> int:
        """Return the index of the newest configuration that contains that node, or 0."""
        for config_index, configuration in reversed(self._configurations):
            if configuration.get_instance(node_id, instance):
                return config_index
        if self.base and self.base.configuration.get_instance(node_id, instance):
            return self.base.configuration_index
        return 0

    # Entries.

    def in_memory(self, first: int, last: int, limit_bytes: int, limit: int) -> tuple[Entry, ...]:
        """Return at least one entry from `first` to `last`. `first` must be in memory."""
        assert self.first_in_memory <= first <= last <= self.last_index
        start = first - self.first_in_memory
        if first == last:
            return (self._tail[start],)
        window = self._tail[start : start + min(last - first + 1, limit)]
        return leading(window, limit_bytes)

    def from_index(self, first: int) -> tuple[Entry, ...]:
        """Return all entries from `first` on. They must be in memory."""
        assert first >= self.first_in_memory, f"entry {first} is no longer in memory"
        return tuple(self._tail[first - self.first_in_memory :])

    def append(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            assert entry.index == self.last_index + 1, "a log has no gaps"
            assert entry.term >= self.last_term, "terms in a log never decrease"
            if entry.term != self.last_term or not self._term_starts:
                self._term_starts.append((entry.index, entry.term))
            if isinstance(entry.payload, Configuration):
                self._configurations.append((entry.index, entry.payload))
                self.configuration_index, self.configuration = entry.index, entry.payload
            self._tail.append(entry)
            self._tail_bytes += entry.size_bytes
            self.last_index, self.last_term = entry.index, entry.term

    def truncate_from(self, index: int) -> None:
        """Drop the entries from `index` on, and roll back any configuration among them (4.1)."""
        assert self.first_index <= index <= self.last_index
        keep = max(0, index - self.first_in_memory)
        self._tail_bytes -= size_of(self._tail[keep:])
        del self._tail[keep:]
        self.first_in_memory = min(self.first_in_memory, index)
        self.last_index = index - 1
        while self._term_starts and self._term_starts[-1][0] >= index:
            self._term_starts.pop()
        while self._configurations and self._configurations[-1][0] >= index:
            self._configurations.pop()
        self._cache_end()

    def compact(self, through: int) -> SnapshotMeta:
        """Drop the entries up to `through`, which a snapshot covers (5.1). Return the new base."""
        term = self.term_at(through)
        assert term is not None
        assert through > self.base_index
        next_term = self.term_at(through + 1)
        configuration_index, configuration = self.configuration_at(through)
        self.base = SnapshotMeta(through, term, configuration, configuration_index)
        self.base_index = through
        later = [start for start in self._term_starts if start[0] > self.first_index]
        self._term_starts = ([] if next_term is None else [(self.first_index, next_term)]) + later
        self._configurations = [c for c in self._configurations if c[0] > through]
        self._drop_from_memory(through)
        return self.base

    def reset(self, base: SnapshotMeta) -> None:
        """Drop all entries and continue after the snapshot `base` (5.3)."""
        self.base = base
        self.base_index = self.last_index = base.index
        self._term_starts.clear()
        self._configurations.clear()
        self._tail.clear()
        self._tail_bytes = 0
        self.first_in_memory = base.index + 1
        self._cache_end()

    def evict(self, through: int) -> None:
        """Evict entries up to `through`, which storage has, until the tail fits its limit."""
        excess = self._tail_bytes - min(MEMORY_BYTES, self.memory_bytes)
        if excess <= EVICTION_BATCH_BYTES:
            return
        last = self.first_in_memory - 1
        for entry in self._tail:
            if excess <= 0 or entry.index > through:
                break
            excess -= entry.size_bytes
            last = entry.index
        self._drop_from_memory(last)

    def _drop_from_memory(self, through: int) -> None:
        count = min(max(0, through + 1 - self.first_in_memory), len(self._tail))
        self._tail_bytes -= size_of(self._tail[:count])
        del self._tail[:count]
        self.first_in_memory = self.last_index + 1 if not self._tail else self._tail[0].index
