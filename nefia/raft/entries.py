"""The persistent values: log entries, the hard state, snapshot metadata and kinds of corruption."""

from collections.abc import Iterable
from operator import attrgetter
from typing import TypeAlias

from attrs import field, frozen

from nefia.raft.configuration import Configuration

Payload: TypeAlias = bytes | Configuration | None
"""An encoded command, a configuration, or None for a no-op such as opens a leader's term (6.4)."""

ENTRY_OVERHEAD_BYTES = 64
"""The size charged for an entry besides its payload, wherever bytes are limited."""


@frozen(order=True)
class EntryId:
    """Identifies an entry: logs that both have it are equal up to it (paper 5.3).

    Of two logs, the one whose last entry has the larger id is more up to date (paper 5.4.1).
    """

    term: int
    index: int


@frozen
class Entry:
    """One log entry. `index` counts from 1, and `term` is that of the leader that created it."""

    index: int
    term: int
    payload: Payload = None
    size_bytes: int = field(init=False, eq=False, repr=False)

    @size_bytes.default
    def _size_bytes(self) -> int:
        payload = self.payload
        if isinstance(payload, bytes):
            return ENTRY_OVERHEAD_BYTES + len(payload)
        return ENTRY_OVERHEAD_BYTES + (payload.size_bytes if payload else 0)


def size_of(entries: Iterable[Entry]) -> int:
    return sum(map(_size_bytes, entries))


_size_bytes = attrgetter("size_bytes")


@frozen
class RepairState:
    """The durable record of a corruption that is not repaired yet (`raft.repair`)."""

    generation: int
    """A random number that distinguishes this corruption from others."""
    term: int = 0
    """The term of the last entry that the log had, or 0 if it is unknown."""
    index: int = 0
    """The index of that entry, or 0 if it is unknown."""

    @property
    def has_amnesia(self) -> bool:
        """True if the node cannot tell what it has acknowledged or how it has voted."""
        return self.index == 0

    @property
    def end(self) -> EntryId:
        """The last entry that the log had."""
        return EntryId(self.term, self.index)


@frozen
class HardState:
    """The state that must be durable before any message that depends on it (paper, figure 2)."""

    term: int = 0
    """The current term. It decreases only if a repair gives up a forged term."""
    vote: str | None = None
    """The candidate that this node voted for in `term`. It is set at most once a term."""
    tenure_ms: int = 0
    """The longest tenure among the leaders whose services may still run (`raft.timing`)."""
    repair: RepairState | None = None
    """Set while the log lacks entries that it once had."""
    removed_by: int = 0
    """The index of the committed configuration that removed this node, or 0."""


@frozen
class SnapshotMeta:
    """The last log entry that a snapshot covers, and the configuration at that entry (5.1)."""

    index: int
    term: int
    configuration: Configuration
    configuration_index: int
    """The index of the entry that holds `configuration`. It is at most `index`."""


EMPTY_BASE = SnapshotMeta(0, 0, Configuration(), 0)
"""The base of a log that has never been compacted."""


@frozen
class Loss:
    """At least the committed entries `first` to `last` are gone from a log that had them."""

    first: int
    last: int
    follower: str = ""
    """The follower whose log that is, or "" for this node's own."""


# The kinds of corruption that a node can find when it opens its log.


@frozen
class Gap:
    """Entries are missing, but the term, the vote and the end of the log are certain."""

    first: int
    """The index of the first missing entry."""
    end: EntryId
    """The last entry that the log had."""
    behind: EntryId
    """The first known entry after the gap, or `end` if there is none. A member that has this entry
    also has the missing ones (log matching, paper 5.3)."""


@frozen
class Amnesia:
    """The end of the log or the vote is unknown. `what` describes the corruption for users."""

    what: str


Corruption: TypeAlias = Gap | Amnesia
