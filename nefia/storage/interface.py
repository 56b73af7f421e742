"""The one protocol behind which `file_store` and its twin in memory stand."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol, TypeAlias

import trio
from attrs import frozen

from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import Corruption, Entry, HardState, SnapshotMeta
from nefia.storage.snapshot.interface import SnapshotStore

LOW_BYTES = 1024**3
LOW_SHARE = 0.1
"""With less room than one of these the file system may soon be full."""


@frozen
class Identity:
    """Whose data this is. `instance_id` is random and made with the directory (SPEC 2).

    `cluster_id` is empty until the node has created a cluster or been added to one. `lineage` is
    random and new with each `cluster recover`; empty in a cluster that has seen none.
    """

    node_id: str
    instance_id: str
    cluster_id: str
    lineage: str = ""


@frozen
class Room:
    """Of the file system that holds the data."""

    free_bytes: int
    size_bytes: int

    @property
    def is_low(self) -> bool:
        return self.free_bytes < max(LOW_BYTES, LOW_SHARE * self.size_bytes)


@frozen
class Stored:
    """What a store holds when it is opened.

    The log covers `first_index`..`last_index` (empty: `last_index == first_index - 1`, which is
    the snapshot's index, or 0). `term_starts` lists (index, term) at each index where the term
    differs from that of the entry before, from `first_index` on. `configurations` lists
    (index, configuration) for every configuration entry in the log. `tail` holds the newest
    entries, as many as were asked for. `damage`: what is missing behind `last_index`, if anything.
    """

    hard_state: HardState
    snapshot: SnapshotMeta | None
    first_index: int
    last_index: int
    term_starts: tuple[tuple[int, int], ...]
    configurations: tuple[tuple[int, Configuration], ...]
    tail: tuple[Entry, ...]
    damage: Corruption | None = None


Ended: TypeAlias = Callable[[Exception | None], None]


class LogStore(Protocol):
    """Term, vote, log and identity of one node.

    Methods that wait for the disk are async: they never block the event loop. Every method raises
    `DiskFailed` if the disk refuses and `DataDamaged` if what it reads fails its checksum; after a
    failed `write` the store refuses all further writes, since nobody knows what the kernel has kept
    (fsync must not be tried again).
    """

    @property
    def identity(self) -> Identity: ...

    @property
    def room(self) -> Room:
        """As it was some seconds ago at most, unless the disk hangs."""
        ...

    @property
    def snapshots(self) -> SnapshotStore:
        """Those of the same data directory."""
        ...

    async def load(self, tail_bytes: int) -> Stored:
        """Everything the core needs to begin, with at most `tail_bytes` of entries."""
        ...

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """What `begin_write` needs of the event loop, until cancelled. Then no write tells its end.

        It is started when writes can be begun.
        """
        ...

    def begin_write(self, write: Write, ended: Ended) -> None:
        """As `write`, and call `ended` with None or the error. One at a time.

        No task waits for it: to wake one costs a turn of the event loop.
        """
        ...

    async def write(self, write: Write) -> None:
        """Durable and whole when it returns; if it fails, all of it is there or nothing.

        Of a log with a gap (`Stored.damage`), a `snapshot` keeps the later entries behind the gap,
        unless they conflict with it.

        A caller that is cancelled stops waiting; the write is still carried out, in its turn.
        """
        ...

    async def read(self, first: int, last: int, limit_bytes: int) -> tuple[Entry, ...]:
        """Entries from `first` to at most `last`; at least one, then no more than `limit_bytes`.

        Raises KeyError if `first` is not in the log.
        """
        ...

    async def join(self, cluster_id: str, lineage: str = "") -> None:
        """Record the cluster that this node belongs to. Durable. It can be set only once."""
        ...

    async def fill(self, entries: Sequence[Entry]) -> None:
        """Put what another member has into the gap that `load` has told of (`Stored.damage`).

        `entries` begin with the first that is missing. What is still there behind the gap stays;
        what is then the log, and what is still missing, says `load`. Durable.
        """
        ...

    async def salvageable(self) -> Sequence[Entry]:
        """Missing entries that a log which was set aside still has, for `fill`; else nothing."""
        ...

    async def set_aside_after(self, place: tuple[int, int], limit_bytes: int) -> tuple[Entry, ...]:
        """Return the entries that follow `place`, an index and its term, in the corrupt log that
        was set aside last. They are limited as in `read`, and there may be none."""
        ...

    async def term_before(self, place: tuple[int, int]) -> int | None:
        """The term of the lost entry before `place`, which is `Gap.behind`; None if unknown."""
        ...

    async def close(self) -> None: ...
