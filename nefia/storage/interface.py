"""The `LogStore` protocol. `file_store` implements it, and the tests have a version in memory.

*Corruption* is damage that a store finds when it opens its log. One kind is a *gap*: entries 5 and
6 are unreadable, say, but the vote and the log's end are certain. The store keeps the corrupt files
as a *set-aside log*, and continues in new files. The gap is then filled from another member, or
from the set-aside log if the read error has passed.

A *loss* is what the operator is warned of: committed entries are gone from a log that had them.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

import trio
from attrs import frozen

from nefia.api.remarks.node import LostEntries
from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import Corruption, Entry, EntryId, HardState, Loss, SnapshotMeta
from nefia.storage.snapshot.interface import SnapshotStore

LOW_BYTES = 1024**3
LOW_SHARE = 0.1
"""Free space is low below `LOW_BYTES`, or below this share of the file system."""


@frozen
class Identity:
    """The node and the cluster to which a data directory belongs."""

    node_id: str
    instance_id: str
    """A random id that is created with the directory. It reveals a node whose disk was wiped."""
    cluster_id: str
    """Empty until the node has bootstrapped a cluster or was added to one."""
    lineage: str = ""
    """The random id of the last `cluster recover`; empty if there was none."""


@frozen
class DiskSpace:
    """The free and total space of the file system that holds the data directory."""

    free_bytes: int
    size_bytes: int
    path: str = ""
    """The data directory."""

    @property
    def is_low(self) -> bool:
        return self.free_bytes < max(LOW_BYTES, LOW_SHARE * self.size_bytes)


@frozen
class Stored:
    """The contents of a log store, as Raft needs them at a start."""

    hard_state: HardState
    snapshot: SnapshotMeta | None
    """The entry after which the log starts; None if it starts with entry 1."""
    first_index: int
    last_index: int
    """It is `first_index - 1` if the log is empty."""
    term_starts: tuple[tuple[int, int], ...]
    """The index and term of the first entry, and of each entry that starts a new term."""
    configurations: tuple[tuple[int, Configuration], ...]
    """Every configuration entry in the log, with its index."""
    tail: tuple[Entry, ...]
    """The newest entries, up to the requested size."""
    corruption: Corruption | None = None
    """What is missing after `last_index`, if anything."""


class Mark(NamedTuple):
    """An entry that is known to be committed."""

    index: int  # type: ignore[assignment]
    term: int


NO_MARK = Mark(0, 0)

Ended: TypeAlias = Callable[[Exception | None], None]
"""Called when a write has ended, with None or its error."""


class LogStore(Protocol):
    """The term, vote, log and identity of one node.

    Methods that wait for the disk are async and never block the event loop. Every method raises
    `DiskFailed` if the disk fails, and `DataDamaged` if data fail their checksum. After a failed
    `write` the store refuses all further writes: it is unknown what the kernel has kept, so fsync
    must not be retried.
    """

    @property
    def identity(self) -> Identity: ...

    @property
    def space(self) -> DiskSpace:
        """The disk space as measured a few seconds ago, or earlier if the disk hangs."""
        ...

    @property
    def snapshots(self) -> SnapshotStore:
        """The snapshots in the same data directory."""
        ...

    @property
    def commit_mark(self) -> Mark:
        """A mark that an earlier run gave to `mark_committed` in this lineage, or `NO_MARK`."""
        ...

    def mark_committed(self, mark: Mark) -> None:
        """Store `mark` soon, while `run` runs. A crash may lose it."""
        ...

    @property
    def losses(self) -> tuple[LostEntries, ...]:
        """A warning for each recorded `Loss`, until the operator ends it."""
        ...

    def record_loss(self, loss: Loss) -> None:
        """Record a loss of committed entries soon, without waiting.

        A `Write.loss` needs no such call: it is recorded before its write.
        """
        ...

    async def load(self, tail_bytes: int) -> Stored:
        """Return the store's contents, with at most `tail_bytes` of entries."""
        ...

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve `begin_write` until cancelled. After that, no write reports its end.

        The task reports that it has started once writes can begin.
        """
        ...

    def begin_write(self, write: Write, ended: Ended) -> None:
        """Start `write`, and call `ended` when it is durable or has failed. One may be in flight.

        It takes a callback because waking a task would cost an iteration of the event loop.
        """
        ...

    async def write(self, write: Write) -> None:
        """Make `write` durable. If it fails, either all of it or none of it is on disk.

        If the log has a gap (`Stored.corruption`), a `snapshot` keeps the entries after the gap
        unless they conflict with it. A cancelled caller stops waiting, but the write is still
        carried out, in order.
        """
        ...

    async def test_write(self) -> None:
        """Make a throwaway write, and return when the disk has answered. It raises nothing."""
        ...

    async def read(self, first: int, last: int, limit_bytes: int) -> tuple[Entry, ...]:
        """Return entries from `first` to at most `last`, up to `limit_bytes` but at least one.

        Raises KeyError if `first` is not in the log.
        """
        ...

    async def join(self, cluster_id: str, lineage: str = "") -> None:
        """Durably record the cluster that this node belongs to. It can be set only once."""
        ...

    async def fill(self, entries: Sequence[Entry]) -> None:
        """Durably write entries into the gap that `load` has reported (`Stored.corruption`).

        `entries` start with the first missing one. The entries after the gap stay. Call `load`
        again to learn the resulting log and any remaining gap.
        """
        ...

    async def salvageable(self) -> Sequence[Entry]:
        """Return the next missing entries that a set-aside log still has, for `fill`."""
        ...

    async def set_aside_after(self, entry: EntryId, limit_bytes: int) -> tuple[Entry, ...]:
        """Read from the newest set-aside log. This sets nothing aside.

        Returns the entries that follow `entry`. They are limited as in `read`, and may be none.
        """
        ...

    async def term_before(self, entry: EntryId) -> int | None:
        """Return the term of the gap's last entry, or None if no set-aside log tells it.

        `entry` is the first known entry after the gap (`Gap.behind`).
        """
        ...

    async def close(self) -> None: ...
