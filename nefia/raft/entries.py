"""What the log holds, and what a node must remember beside it."""

from __future__ import annotations

from typing import TypeAlias

from attrs import frozen

from nefia.raft.configuration import Configuration

Payload: TypeAlias = bytes | Configuration | None
"""An encoded command; a configuration; or None for the no-op that opens a leader's term (6.4)."""

ENTRY_OVERHEAD_BYTES = 64
"""What an entry counts besides its payload, wherever bytes are bounded."""


@frozen
class Entry:
    """One entry of the log. `index` counts from 1; `term` is that of the leader that made it."""

    index: int
    term: int
    payload: Payload = None

    @property
    def size_bytes(self) -> int:
        payload = self.payload
        if isinstance(payload, bytes):
            return ENTRY_OVERHEAD_BYTES + len(payload)
        return ENTRY_OVERHEAD_BYTES + (payload.size_bytes if payload else 0)


@frozen
class RepairState:
    """What a node has to know until it has healed from a damage of its log (`raft.repair`).

    `generation` is random and tells this damage from others. `term` and `index` are those of the
    last entry that the log had; both are 0 if that is forgotten.
    """

    generation: int
    term: int = 0
    index: int = 0

    @property
    def has_amnesia(self) -> bool:
        return self.index == 0

    @property
    def place(self) -> tuple[int, int]:
        """(term, index), which compare as logs do (paper 5.4.1)."""
        return self.term, self.index


@frozen
class HardState:
    """What must be durable before any message that rests on it (paper, figure 2).

    `term` never decreases. `vote` is whom this node voted for in `term`; within a term it is set
    once and never changed. `tenure_ms` is the longest of those leaders whose services may still run
    (`raft.timing`). `healing`: while the log lacks what it once had. `removed_by`: index of the
    committed configuration by which this node is no member any more; 0 if it is one, or never was.
    """

    term: int = 0
    vote: str | None = None
    tenure_ms: int = 0
    repair: RepairState | None = None
    removed_by: int = 0


@frozen
class SnapshotMeta:
    """The point in the log that a snapshot stands for, and the configuration there (5.1).

    `configuration_index` is the index of the entry that `configuration` came from.
    """

    index: int
    term: int
    configuration: Configuration
    configuration_index: int


EMPTY_BASE = SnapshotMeta(0, 0, Configuration(), 0)
"""Where a log begins from which nothing is missing before it."""


# What a node may find missing when it opens its log (SPEC 6).


@frozen
class Gap:
    """Entries from `first` on are missing; term, vote and how far the log went are certain.

    `place`: (index, term) of its last entry. `behind`: the same of the nearest entry behind the gap
    that is still known, `place` if there is none before it. Whoever has an equal entry has, from
    `first` to there, what is missing (log matching, 5.3).
    """

    first: int
    place: tuple[int, int]
    behind: tuple[int, int]


@frozen
class Amnesia:
    """Nobody can say how far the log went, or what was voted. `what` is one clause for people."""

    what: str


Corruption: TypeAlias = Gap | Amnesia
