"""Takes snapshots while the state keeps changing, and compacts the log behind them (5.1).

A snapshot is due when `snapshot_threshold` entries have been applied since the last one, which is
checked every `snapshot_interval`; when the log since the last one exceeds `max_log_bytes`; and on
request. No change waits for a snapshot, and one that fails is retried later.

The records come from a frozen view of the state (`Machine.snapshot_records`). The event loop
encodes them one chunk at a time, in about 0.5 ms each, and a thread compresses and writes each
chunk. Encoding in the thread would be no better: the loop would then wait for the interpreter lock
after each of its system calls.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Protocol

import structlog
import trio

import nefia
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    ChangeInProgress,
    DataDamaged,
    DiskFailed,
    MachineFailed,
    NefiaError,
    NotInitialized,
    out_of_memory,
)
from nefia.net.transfer import Read
from nefia.node.replication.replica import Replica
from nefia.node.settings import SnapshotSettings
from nefia.raft.effects import SendSnapshot
from nefia.raft.entries import SnapshotMeta
from nefia.raft.leader import PROMOTION_LAG_ENTRIES, Leader
from nefia.storage.snapshot.format import INFOS, Described, Encoder, SnapshotInfo
from nefia.storage.snapshot.interface import SnapshotStore, read_through

MAX_MARKS = 64
TAKE_AGAIN_SECONDS = 30.0
CHECK_SECONDS = 1.0
"""How often to check whether a snapshot is due, while the state is changing."""
SEND_AGAIN_SECONDS = 1.0
"""The pause after a failed transfer."""
WATCH_SECONDS = 0.25
"""How often to check whether the follower has caught up."""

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
        """For each follower that is being sent a snapshot, the index after which it needs the
        log.
        """
        self.replica = replica
        self.snapshots = snapshots
        self.clock = clock
        self._settings = settings
        self._cluster_id = cluster_id
        self._taking = trio.Lock()
        self._logged_bytes = replica.raft.log.appended_bytes
        self._marks: deque[tuple[int, int]] = deque(maxlen=MAX_MARKS)
        """The index of each recent snapshot, and `Log.appended_bytes` at that time."""

    async def run(self) -> None:
        """Take a snapshot whenever one is due, until cancelled."""
        interval_seconds = self._settings.interval
        check_at, checked_index = self.clock.now() + interval_seconds, -1
        while True:
            if self.clock.now() >= check_at or self._log_is_long:
                if self._entries_since >= self._settings.threshold or self._log_is_long:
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
        found = self.snapshots.found
        return self._applied_index - (found[0].place.index if found else 0)

    @property
    def _log_is_long(self) -> bool:
        logged_bytes = self.replica.raft.log.appended_bytes - self._logged_bytes
        return logged_bytes > self._settings.max_log_bytes and self._entries_since > 0

    async def take(self) -> SnapshotInfo:
        """Return a snapshot of the current state or a newer one, taking it if necessary.

        Raises NotInitialized, ChangeInProgress during a restore or repair, DiskFailed and
        MachineFailed. A failure changes nothing.
        """
        wanted_index = self._applied_index
        if self.replica.raft.repair.lacks_snapshot:
            raise ChangeInProgress(
                "this node has no state until a member has sent it a snapshot",
                hint="see nefia cluster why",
            )
        if wanted_index == 0:
            raise NotInitialized(
                "there is nothing to take a snapshot of: this node belongs to no cluster yet",
                hint="see nefia cluster why: it says how this node comes to one",
            )
        async with self._taking:
            if self.replica.applier.machine.restoring:
                raise ChangeInProgress("a snapshot is being restored; try again when that is done")
            if self.replica.applier.failure is not None:
                raise ChangeInProgress("the state is being made anew; try again when that is done")
            found = self.snapshots.found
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
        began, machine = self.clock.now(), self.replica.applier.machine
        encoder = Encoder(machine.snapshot_records())
        place = self._place(machine.applied_index)
        logged_bytes = self.replica.raft.log.appended_bytes
        described = Described(place, self._cluster_id(), machine.time_ms, nefia.__version__)
        writer = await self.snapshots.create(described)
        try:
            while records := encoder.next_chunk():
                await writer.add(records)
            info = await writer.finish(encoder.kinds)
        except (DiskFailed, MachineFailed, MemoryError):
            await writer.abandon()
            raise
        self._logged_bytes = logged_bytes
        self._marks.append((place.index, logged_bytes))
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
        limit_bytes = self._logged_bytes - self._settings.max_log_bytes
        old = [mark for mark, logged_bytes in self._marks if logged_bytes <= limit_bytes]
        enough = max([index - self._settings.trailing_logs, *old])
        through = min([enough, *self.held.values()])
        if through > 0:
            self.replica.raft.compact(now, through)


class SendFile(Protocol):
    """The signature of `Mesh.send_snapshot`."""

    async def __call__(self, peer: str, offer: bytes, total_bytes: int, read: Read) -> None: ...


class SnapshotSender:
    """Sends snapshots. It gives up on a follower that makes no progress for `patience_seconds`."""

    def __init__(
        self, snapshotter: Snapshotter, send_file: SendFile, patience_seconds: float
    ) -> None:
        self._snapshotter = snapshotter
        self._replica = snapshotter.replica
        self._snapshots = snapshotter.snapshots
        self._clock = snapshotter.clock
        self._send_file = send_file
        self._patience_seconds = patience_seconds
        self._scopes: dict[str, trio.CancelScope] = {}

    async def send(self, order: SendSnapshot) -> None:
        """Send the snapshot, cancelling an earlier attempt, and report the result to the core."""
        leader, peer = self._replica.raft.leader, order.node_id
        if leader is None:
            return
        if earlier := self._scopes.get(peer):
            earlier.cancel()
        with trio.CancelScope() as scope:
            self._scopes[peer] = scope
            try:
                await self._send(leader, peer, order.minimum_index)
            finally:
                if self._scopes[peer] is scope:
                    del self._scopes[peer]
                    self._snapshotter.held.pop(peer, None)

    def is_sending(self, peer: str) -> bool:
        """Return whether `send` is under way for `peer`."""
        return peer in self._scopes

    async def _send(self, leader: Leader, peer: str, minimum_index: int) -> None:
        try:
            info = await self.transfer(peer, minimum_index, leader)
        except NefiaError:
            await sleep(self._clock, SEND_AGAIN_SECONDS)
            self._replica.post(partial(self._failed, peer))
            return
        self._replica.post(lambda now: self._replica.raft.snapshot_sent(now, peer, info.place))
        await self._await_catch_up(leader, peer, info.place.index)

    async def transfer(
        self, peer: str, minimum_index: int, leader: Leader | None = None
    ) -> SnapshotInfo:
        """Send `peer` a snapshot that reaches `minimum_index`. Raises NefiaError.

        With `leader`, the entries after it are retained, and the transfer ends with that
        leadership.
        """
        info: SnapshotInfo | None = None
        try:
            info = await self._choose(minimum_index)
            if leader is not None:
                self._snapshotter.held[peer] = info.place.index
            _log.info("snapshot_sending", peer=peer, snapshot=info.id, bytes=info.data_bytes)
            began = self._clock.now()
            await self._transfer(leader, peer, info)
        except NefiaError as error:
            _log.warning("snapshot_not_sent", peer=peer, reason=error.message)
            if isinstance(error, DataDamaged) and info is not None:
                await self._verify_local_copy(info)
            raise
        seconds = round(self._clock.now() - began, 3)
        _log.info("snapshot_sent", peer=peer, snapshot=info.id, seconds=seconds)
        return info

    def _failed(self, peer: str, now: float) -> None:
        self._replica.raft.snapshot_sent(now, peer, None)

    async def _choose(self, minimum_index: int) -> SnapshotInfo:
        found = self._snapshots.found
        if found and found[0].place.index >= minimum_index:
            return found[0]
        return await self._snapshotter.take()  # The newest snapshot was corrupt.

    async def _transfer(self, leader: Leader | None, peer: str, info: SnapshotInfo) -> None:
        reader = await self._snapshots.reader(info)

        async def read(offset: int, size_bytes: int) -> bytes:
            if leader is not None and self._replica.raft.leader is not leader:
                raise self._replica.not_leader()
            return await reader.read(offset, size_bytes)

        try:
            await self._send_file(peer, INFOS.encode(info), info.data_bytes, read)
        finally:
            reader.close()

    async def _verify_local_copy(self, info: SnapshotInfo) -> None:
        """Check a snapshot that the receiver found corrupt. If it is corrupt here, replace it."""
        with suppress(NefiaError):  # The next attempt meets the same error and reports it.
            try:
                await self._snapshots.restore(info, read_through)
            except DataDamaged:
                await self._snapshots.set_aside(info)
                await self._snapshotter.take()  # Until then the state is only in memory.

    async def _await_catch_up(self, leader: Leader, peer: str, index: int) -> None:
        """Retain the log until the follower has caught up, or has stopped making progress."""
        reached_index, reached_at = -1, self._clock.now()
        while self._replica.raft.leader is leader and peer in leader.progress:
            match_index = leader.progress[peer].match_index
            now = self._clock.now()
            if match_index > reached_index:
                reached_index, reached_at = match_index, now
            if now - reached_at > self._patience_seconds:
                _log.warning("snapshot_not_installed", peer=peer, match_index=match_index)
                self._replica.post(partial(self._failed, peer))
                return
            if match_index >= self._replica.raft.log.last_index - PROMOTION_LAG_ENTRIES:
                return
            self._snapshotter.held[peer] = max(index, match_index)
            await sleep(self._clock, WATCH_SECONDS)
