"""Takes snapshots while the state keeps changing, and compacts the log behind them.

A snapshot rewrites the whole state. With a state of 1 GB, a snapshot after every 64 MB of log would
cost far more than the changes themselves. So the larger the state, the more log may gather first.

The state's size is what it counts against its limit (`state.footprint`). A record counts more there
than it takes in the log. But a small log can be much work: a claim of 20 bytes changes 64 tasks. So
the changes of tasks count too. That bounds what a restart replays, even if the state only grows.

Unless one is requested, a snapshot is due when the log since the last one

* is larger than both the state and `max_log_bytes`; or
* has made `max_work` changes of tasks, and more for a large snapshot (`STATE_BYTES_PER_CHANGE`); or
* has `snapshot_threshold` entries, which is checked every `snapshot_interval`. If the operator has
  not set that key, the threshold rises with the state (`STATE_BYTES_PER_ENTRY`).

No change waits for a snapshot, and one that fails is retried later.

The records come from a frozen view of the state (`Machine.snapshot_records`). The event loop
encodes them one chunk at a time, in about 0.5 ms each, and a thread compresses and writes each
chunk. Encoding in the thread would be no better: the loop would then wait for the interpreter lock
after each of its system calls.
"""

import math
from collections import deque
from collections.abc import Callable
from functools import partial

import structlog
import trio

import nefia
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    ChangeInProgress,
    DiskFailed,
    MachineFailed,
    NotInitialized,
    out_of_memory,
)
from nefia.config.schema.top_level import SNAPSHOT_THRESHOLD
from nefia.node.replication.replica import Replica
from nefia.node.settings import SnapshotSettings
from nefia.raft.entries import SnapshotMeta
from nefia.state import footprint
from nefia.storage.snapshot.format import Encoder, SnapshotInfo, SnapshotOrigin
from nefia.storage.snapshot.interface import SnapshotStore

STATE_BYTES_PER_ENTRY = 4096
"""The default threshold is one entry for this much state. Replaying that many small entries takes
about twice as long as loading the state, and each fills at most one block of the disk."""
STATE_BYTES_PER_CHANGE = 1024
"""The log may change one task for this much of the last snapshot's state. Replaying that takes
about as long as loading the snapshot."""
MARKS_PER_LOG = 16
"""A *mark* notes how many bytes of log precede an index. `max_log_bytes` has this many marks."""
MAX_MARKS = 4 * MARKS_PER_LOG
TAKE_AGAIN_SECONDS = 30.0
CHECK_SECONDS = 1.0
"""How often to check whether a snapshot is due, while the state is changing."""

_log = structlog.get_logger("nefia.node")


class Snapshotter:
    """Takes snapshots. Its `run` runs beside the replica."""

    def __init__(
        self,
        replica: Replica,
        snapshots: SnapshotStore,
        clock: NodeClock,
        settings: SnapshotSettings,
        cluster_id: Callable[[], str],
    ) -> None:
        self.held: dict[str, int] = {}
        """For each follower that gets a snapshot, the index after which it needs the log."""
        self.replica = replica
        self.snapshots = snapshots
        self.clock = clock
        self._settings = settings
        self._cluster_id = cluster_id
        self._taking = trio.Lock()
        self._covered_bytes = 0
        """`Applier.applied_bytes` at the last snapshot."""
        self._due_work = self._work_until_next()
        """The `Applier.applied_work` at which a snapshot is due."""
        self._marks = deque([(0, 0)], maxlen=MAX_MARKS)
        """Some recently applied indexes, each with `Applier.applied_bytes` at that time."""

    async def run(self) -> None:
        """Take a snapshot whenever one is due, until cancelled."""
        interval_seconds = self._settings.interval
        check_at = self.clock.now() + interval_seconds
        checked_index = -1
        while True:
            self._mark()
            if self.clock.now() >= check_at or self._log_is_long:
                if self._has_many_entries or self._log_is_long:
                    await self._take_one()
                check_at = self.clock.now() + interval_seconds
                checked_index = self._applied_index
            # An idle node does not wake up to check.
            changed = self._applied_index != checked_index
            with self.clock.deadline_scope(check_at if changed else math.inf):
                await self.replica.applier.applied.wait()
                await sleep(self.clock, CHECK_SECONDS)

    async def _take_one(self) -> None:
        try:
            await self.take()
        except (ChangeInProgress, DiskFailed, MachineFailed) as error:
            _log.error("snapshot_failed", error=error.message)
            await sleep(self.clock, min(self._settings.interval, TAKE_AGAIN_SECONDS))

    @property
    def _applied_index(self) -> int:
        return self.replica.applier.machine.applied_index

    @property
    def _entries_since(self) -> int:
        found = self.snapshots.available
        return self._applied_index - (found[0].place.index if found else 0)

    @property
    def _bytes_since(self) -> int:
        return self.replica.applier.applied_bytes - self._covered_bytes

    @property
    def _state_bytes(self) -> float:
        """The size of the state. An embedded machine counts as it was in the newest snapshot."""
        if self.replica.applier.failure is not None:
            return math.inf  # A half-changed state cannot be measured, nor written.
        kinds = [kind for info in self.snapshots.available[:1] for kind in info.kinds]
        embedded = sum([each.size_bytes for each in kinds if each.kind == "application_part"])
        return self.replica.applier.machine.budget.used_bytes + footprint.weighted(embedded)

    @property
    def _log_is_long(self) -> bool:
        if self._entries_since <= 0:
            return False
        if self.replica.applier.applied_work >= self._due_work:
            return True
        is_large = self._bytes_since > self._settings.max_log_bytes
        return is_large and self._bytes_since > self._state_bytes

    def _work_until_next(self) -> float:
        """Return how many changes of tasks may follow a snapshot of the present state."""
        return max(self._settings.max_work, self._state_bytes / STATE_BYTES_PER_CHANGE)

    @property
    def _has_many_entries(self) -> bool:
        if self._settings.threshold is not None:
            return self._entries_since >= self._settings.threshold
        scaled = self._state_bytes / STATE_BYTES_PER_ENTRY
        return self._entries_since >= max(SNAPSHOT_THRESHOLD, scaled)

    def _mark(self) -> None:
        """Note how many bytes precede the applied index, so that `_compact` can go by size."""
        applied_bytes = self.replica.applier.applied_bytes
        if applied_bytes - self._marks[-1][1] >= self._settings.max_log_bytes / MARKS_PER_LOG:
            self._marks.append((self._applied_index, applied_bytes))

    async def take(self) -> SnapshotInfo:
        """Return a snapshot of the current state or a newer one, taking it if necessary.

        Raises NotInitialized, ChangeInProgress during a restore or repair, DiskFailed and
        MachineFailed. A failure changes nothing.
        """
        wanted_index = self._applied_index
        if self.replica.raft.repair.lacks_snapshot:
            raise ChangeInProgress(
                "this node has no state until a member has sent it a snapshot",
                hint="see nefia why",
            )
        if wanted_index == 0:
            raise NotInitialized(
                "there is nothing to take a snapshot of: this node does not belong to a cluster "
                "yet",
                hint="nefia why says how to create or join one",
            )
        async with self._taking:
            if self.replica.applier.machine.restoring:
                raise ChangeInProgress("a snapshot is being restored; try again when that is done")
            if self.replica.applier.failure is not None:
                raise ChangeInProgress("the state is being rebuilt; try again when that is done")
            found = self.snapshots.available
            if found and found[0].place.index >= wanted_index:
                return found[0]  # Another caller has just taken it, or nothing has changed.
            try:
                info = await self._write()
            except MemoryError:
                raise out_of_memory() from None
            self.replica.post(partial(self._compact, info.place.index))
            await self.snapshots.prune(self._settings.retain)
            return info

    async def _write(self) -> SnapshotInfo:
        """Write a snapshot. All that must be consistent is captured before the first checkpoint."""
        began = self.clock.now()
        machine = self.replica.applier.machine
        encoder = Encoder(machine.snapshot_records())
        place = self._place(machine.applied_index)
        applied_bytes = self.replica.applier.applied_bytes
        due_work = self.replica.applier.applied_work + self._work_until_next()
        described = SnapshotOrigin(place, self._cluster_id(), machine.time_ms, nefia.__version__)
        writer = await self.snapshots.create(described)
        try:
            while records := encoder.next_chunk():
                await writer.add(records)
            info = await writer.finish(encoder.kinds)
        except DiskFailed, MachineFailed, MemoryError:
            await writer.abandon()
            raise
        self._covered_bytes = applied_bytes
        self._due_work = due_work
        _log.info(
            "snapshot_taken",
            snapshot=info.id,
            bytes=info.data_bytes,
            seconds=round(self.clock.now() - began, 3),
        )
        return info

    def _place(self, index: int) -> SnapshotMeta:
        log = self.replica.raft.log
        term = log.term_at(index)
        assert term is not None, "what is applied is not compacted yet"
        configuration_index, configuration = log.configuration_at(index)
        return SnapshotMeta(index, term, configuration, configuration_index)

    def _compact(self, index: int, now: float) -> None:
        """Compact the log, keeping `trailing_logs` entries but at most about `max_log_bytes`."""
        limit_bytes = self._covered_bytes - self._settings.max_log_bytes
        beyond_size = [mark for mark, applied_bytes in self._marks if applied_bytes <= limit_bytes]
        last_unwanted = max([index - self._settings.trailing_logs, *beyond_size])
        through = min([index, last_unwanted, *self.held.values()])
        if through > 0:
            self.replica.raft.compact(now, through)
