"""A `LogStore` for simulation, on an in-memory disk that can be slow, full, stalled or dead.

A `Disk` survives a crash, as a directory would, and a `MemoryStore` is opened on it. Everything
runs in the event loop and on the node's own clock, because a mock clock takes a task that waits for
a thread to be idle.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from random import Random

import trio
from attrs import evolve

from nefia.api.remarks.node import LostEntries
from nefia.base import errors
from nefia.base.clock import NodeClock, sleep
from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import (
    EMPTY_BASE,
    Corruption,
    Entry,
    EntryId,
    Gap,
    HardState,
    Loss,
    SnapshotMeta,
)
from nefia.storage.interface import NO_MARK, DiskSpace, Ended, Identity, Mark, Stored
from nefia.storage.loss_file import describe
from nefia.storage.wal.reader import END_MISSING
from tests.storage.memory_snapshots import MemorySnapshots, SnapshotArea

SURVIVAL_PROBABILITY = 0.5
"""The chance that a write in flight survives a crash."""


ENOUGH_BYTES = 1 << 40


def _at_once() -> float:
    return 0.0


class Disk:
    """One node's disk: its contents and its faults.

    `write_latency` and `read_latency` return the seconds that the next operation takes. A fault
    applies to every write that is unfinished when it is set.

    The log is `entries`. On a corrupt disk they are followed by the `lost` entries, and then by
    those that are still readable `behind` the gap.
    """

    def __init__(
        self,
        *,
        write_latency: Callable[[], float] = _at_once,
        read_latency: Callable[[], float] = _at_once,
    ) -> None:
        self.write_latency = write_latency
        self.read_latency = read_latency
        self.sync_seconds = 0.0
        """If set, the disk is slow: each sync takes this long, whatever `write_latency` says."""
        self.identity: Identity | None = None
        self.hard_state = HardState()
        self.base: SnapshotMeta | None = None
        self.entries: list[Entry] = []
        self.lost: list[Entry] = []
        self.behind: list[Entry] = []
        self.end_is_missing = False
        self.commit_mark = NO_MARK
        self.losses: list[Loss] = []
        self.owner: MemoryStore | None = None
        self.snapshot_area = SnapshotArea()
        self.space = DiskSpace(ENOUGH_BYTES, ENOUGH_BYTES)
        self._in_flight: deque[Write] = deque()
        self._full: bool | None = None  # None means that the disk works.
        self._failed_writes_land = False
        self._moving = trio.Event()
        self._moving.set()

    @property
    def base_index(self) -> int:
        return self.base.index if self.base else 0

    @property
    def last_index(self) -> int:
        return self.entries[-1].index if self.entries else self.base_index

    @property
    def end(self) -> EntryId:
        last = self.entries[-1] if self.entries else self.base
        return EntryId(last.term, last.index) if last else EntryId(0, 0)

    # Faults.

    def stall(self) -> None:
        """Hold all writes until `release`. Reads continue."""
        if self._moving.is_set():
            self._moving = trio.Event()

    def release(self) -> None:
        self._moving.set()

    def fail(self, *, full: bool = False, lands: bool = False) -> None:
        """Make writes fail until `repair`. With `lands`, a failed write still reaches the disk."""
        self._full = full
        self._failed_writes_land = lands

    def repair(self) -> None:
        self._full = None

    def crash(self, random: Random) -> None:
        """Crash the node. A random prefix of the writes in flight survives, each one whole.

        The store is then unusable, and another may be opened.
        """
        while self._in_flight and random.random() < SURVIVAL_PROBABILITY:
            self._apply(self._in_flight.popleft())
        self._in_flight.clear()
        self.snapshot_area.crash(random)
        self.owner = None

    def spoil(self, first: int, last: int) -> None:
        """Make the entries `first`..`last` unreadable. The next open finds that."""
        begin, end = first - self.base_index - 1, last - self.base_index
        assert 0 <= begin < end <= len(self.entries)
        self.lost, self.behind = self.entries[begin:end], self.entries[end:]
        del self.entries[begin:]

    def cut(self, last: int) -> None:
        """Cut the log after `last`, leaving evidence that there was more."""
        del self.entries[last - self.base_index :]
        self.end_is_missing = True

    def restore_lost(self) -> None:
        """Make the lost entries readable again."""
        self.entries += self.lost + self.behind
        self.lost, self.behind = [], []

    @property
    def corruption(self) -> Corruption | None:
        if self.end_is_missing:
            return END_MISSING
        if not self.lost:
            return None
        last = (self.behind or self.lost)[-1]
        behind = self.behind[0] if self.behind else last
        return Gap(
            self.lost[0].index, EntryId(last.term, last.index), EntryId(behind.term, behind.index)
        )

    # For `MemoryStore`.

    def begin(self, write: Write) -> None:
        self._in_flight.append(write)

    async def moving(self) -> None:
        await self._moving.wait()

    @property
    def is_busy(self) -> bool:
        return bool(self._in_flight)

    def settle(self) -> None:
        """Complete the writes in flight, unless the disk is stalled. Raises `DiskFailed`."""
        if not self._moving.is_set() or not self._in_flight:
            return
        while self._in_flight:
            write = self._in_flight.popleft()
            if self._full is None or self._failed_writes_land:
                self._apply(write)
        self.check_in_order()

    def check_in_order(self) -> None:
        if self._full is not None:
            reason = "No room left on the disk" if self._full else "The disk failed"
            raise errors.DiskFailed(f"{reason} (simulated)", full=self._full)

    def fill(self, entries: Sequence[Entry]) -> None:
        """See `LogStore.fill`."""
        end = self.behind[0].index if self.behind else math.inf
        found = [each for each in entries if self.last_index < each.index < end]
        self.entries += found
        del self.lost[: len(found)]
        if not self.lost:
            self.restore_lost()

    def _apply(self, write: Write) -> None:
        self.end_is_missing = False
        if write.loss is not None:
            self.losses.append(write.loss)
        lost, behind = self.lost, self.behind
        if write.entries or write.snapshot or not behind:
            self.lost, self.behind = [], []
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.snapshot is not None:
            self.base, self.entries = write.snapshot, []
            if write.snapshot != EMPTY_BASE:
                self._keep_after(write.snapshot, lost, behind)
        if write.entries:
            first = write.entries[0].index
            assert self.base_index < first <= self.last_index + 1, "a log has no gaps"
            del self.entries[first - self.base_index - 1 :]
            self.lost, self.behind = [], []
            self.entries.extend(write.entries)
        if write.compact is not None:
            assert self.base_index <= write.compact.index <= self.last_index
            del self.entries[: write.compact.index - self.base_index]
            self.base = write.compact

    def _keep_after(self, place: SnapshotMeta, lost: list[Entry], behind: list[Entry]) -> None:
        """Keep the entries after `place`, as `Runs.spans_after` does."""
        nearest = next((each for each in behind if each.index >= place.index), None)
        if nearest is None or nearest.term < place.term:
            return
        if nearest.index == place.index and nearest.term != place.term:
            return
        self.lost = [each for each in lost if each.index > place.index]
        self.behind = [each for each in behind if each.index > place.index]
        if not self.lost:
            self.restore_lost()


async def open_memory(
    disk: Disk, node_id: str, clock: NodeClock, new_instance_id: str
) -> MemoryStore:
    """Open a store on `disk`; an empty one gets the identity `node_id`, `new_instance_id`.

    Raises `DataInUse` while another store is open or a write of the last one still hangs, and
    `OtherNode` and `DiskFailed` as `open_store` does.
    """
    await sleep(clock, disk.read_latency())
    with suppress(errors.DiskFailed):
        disk.settle()
    if disk.owner is not None or disk.is_busy:
        raise errors.DataInUse("this disk is in use by another store")
    if disk.identity is None:
        disk.check_in_order()
        disk.identity = Identity(node_id, new_instance_id, cluster_id="")
    if disk.identity.node_id != node_id:
        raise errors.OtherNode(
            f"this disk belongs to node {disk.identity.node_id}, and this node is {node_id}"
        )
    return MemoryStore(disk, disk.identity, clock)


class MemoryStore:
    """A `LogStore`. Made by `open_memory`."""

    def __init__(self, disk: Disk, identity: Identity, clock: NodeClock) -> None:
        self._disk = disk
        self._clock = clock
        self._identity = identity
        self._writing = False
        self._failure: errors.DiskFailed | None = None
        self._corruption = disk.corruption
        self._nursery: trio.Nursery
        self.snapshots = MemorySnapshots(self, disk.snapshot_area)
        self.commit_mark = disk.commit_mark
        disk.owner = self

    @property
    def identity(self) -> Identity:
        return self._identity

    @property
    def space(self) -> DiskSpace:
        return self._disk.space

    def mark_committed(self, mark: Mark) -> None:
        if self._disk.owner is self:
            self._disk.commit_mark = mark

    @property
    def losses(self) -> tuple[LostEntries, ...]:
        return tuple(LostEntries(describe(each), "lost-entries.txt") for each in self._disk.losses)

    def record_loss(self, loss: Loss) -> None:
        self._disk.losses.append(loss)

    async def load(self, tail_bytes: int) -> Stored:
        disk = await self._read_disk()
        return stored_on(disk, tail_bytes, self._still_missing(disk))

    def _still_missing(self, disk: Disk) -> Corruption | None:
        """Return the part of the corruption found at opening that is not yet repaired."""
        if not isinstance(self._corruption, Gap) or disk.lost:
            return disk.corruption or self._corruption
        reached = self._corruption.end
        if disk.end >= reached:
            return None
        return Gap(disk.last_index + 1, reached, reached)

    async def read(self, first: int, last: int, limit_bytes: int) -> tuple[Entry, ...]:
        disk = await self._read_disk()
        if not disk.base_index < first <= disk.last_index:
            raise KeyError(first)
        start = first - disk.base_index - 1
        found: list[Entry] = []
        size_bytes = 0
        for entry in disk.entries[start : start + last - first + 1]:
            size_bytes += entry.size_bytes
            if found and size_bytes > limit_bytes:
                break
            found.append(entry)
        return tuple(found)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def begin_write(self, write: Write, ended: Ended) -> None:
        with suppress(RuntimeError):  # `run` has ended, and no write reports its end after that.
            self._nursery.start_soon(self._write_and_tell, write, ended)

    async def _write_and_tell(self, write: Write, ended: Ended) -> None:
        try:
            await self.write(write)
        except errors.DiskFailed as error:
            ended(error)
        else:
            ended(None)

    async def write(self, write: Write) -> None:
        assert not self._writing, "one write at a time"
        self._check_usable()
        if self._failure is not None:
            raise errors.DiskFailed(
                f"Refused, since an earlier write failed. {self._failure.message}",
                full=self._failure.details["full"],
            )
        self._disk.begin(write)
        self._writing = True
        # The real store keeps the hard state in two files, and syncs one after the other.
        syncs = 1 if write.hard_state is None else 2 + bool(write.entries)
        try:
            await sleep(self._clock, syncs * self._disk.sync_seconds or self._disk.write_latency())
            await self._disk.moving()
        finally:
            self._writing = False
        self._check_usable()
        self._settle()

    async def test_write(self) -> None:
        if self._disk.sync_seconds:
            await sleep(self._clock, self._disk.sync_seconds)
        await self._disk.moving()

    async def fill(self, entries: Sequence[Entry]) -> None:
        await self.step()
        self._disk.fill(entries)

    async def term_before(self, entry: EntryId) -> int | None:
        disk = await self._read_disk()
        return next((each.term for each in disk.lost if each.index == entry.index - 1), None)

    async def salvageable(self) -> Sequence[Entry]:
        """Entries that this disk loses never come back."""
        await self._read_disk()
        return ()

    async def set_aside_after(self, entry: EntryId, limit_bytes: int) -> tuple[Entry, ...]:
        behind = (await self._read_disk()).behind
        index = entry.index
        nearest = next((each for each in behind if each.index >= index), None)
        if nearest is None or nearest.index > index + 1 or nearest.term != entry.term:
            return ()
        return tuple(each for each in behind if each.index > index)

    async def join(self, cluster_id: str, lineage: str = "") -> None:
        if self._identity.cluster_id == cluster_id:
            return
        if self._identity.cluster_id:
            raise errors.OtherCluster(
                f"this disk belongs to cluster {self._identity.cluster_id}, not {cluster_id}"
            )
        await self.write(Write(sequence=0))
        self._identity = self._disk.identity = evolve(
            self._identity, cluster_id=cluster_id, lineage=lineage
        )

    async def close(self) -> None:
        if self._disk.owner is self:
            with suppress(errors.DiskFailed):
                self._disk.settle()
            self._disk.owner = None
        await trio.lowlevel.checkpoint()

    async def step(self, syncs: int = 0) -> None:
        """Perform one step of a snapshot operation, which takes time and may fail like a write."""
        self._check_usable()
        await sleep(self._clock, syncs * self._disk.sync_seconds or self._disk.write_latency())
        await self._disk.moving()
        self._check_usable()
        self._disk.check_in_order()

    async def _read_disk(self) -> Disk:
        self._check_usable()
        await sleep(self._clock, self._disk.read_latency())
        self._check_usable()
        if not self._writing:  # Any write in flight was left by a cancelled caller.
            with suppress(errors.DiskFailed):
                self._settle()
        return self._disk

    def _settle(self) -> None:
        try:
            self._disk.settle()
        except errors.DiskFailed as error:
            self._failure = error
            raise

    def _check_usable(self) -> None:
        if self._disk.owner is not self:
            raise errors.DiskFailed("The node has crashed (simulated)", full=False)


def stored_on(disk: Disk, tail_bytes: int, corruption: Corruption | None = None) -> Stored:
    """See `LogStore.load`."""
    return Stored(
        hard_state=disk.hard_state,
        snapshot=disk.base,
        first_index=disk.base_index + 1,
        last_index=disk.last_index,
        term_starts=_term_starts(disk.entries),
        configurations=_configurations(disk.entries),
        tail=_tail(disk.entries, tail_bytes),
        corruption=corruption,
    )


def _term_starts(entries: Iterable[Entry]) -> tuple[tuple[int, int], ...]:
    starts: list[tuple[int, int]] = []
    for entry in entries:
        if not starts or starts[-1][1] != entry.term:
            starts.append((entry.index, entry.term))
    return tuple(starts)


def _configurations(entries: Iterable[Entry]) -> tuple[tuple[int, Configuration], ...]:
    return tuple(
        (entry.index, entry.payload)
        for entry in entries
        if isinstance(entry.payload, Configuration)
    )


def _tail(entries: Sequence[Entry], limit_bytes: int) -> tuple[Entry, ...]:
    count = 0
    for entry in reversed(entries):
        limit_bytes -= entry.size_bytes
        if limit_bytes < 0:
            break
        count += 1
    return tuple(entries[len(entries) - count :])
