"""Receives a snapshot: stages it on disk, verifies it, loads it, and only then installs it.

The snapshot's state is built in a thread, beside the current state, while the node keeps running.
The core sees `InstallSnapshot` only when that state is ready, so it can replace the old one between
two entries. A snapshot requested for a repair (`node.snapshot.repair`) takes the same path.

A snapshot's *place* is the index and term of its last entry, with the members at that entry.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import structlog
from attrs import frozen

from nefia.base.clock import NodeClock
from nefia.base.errors import (
    DataDamaged,
    MachineFailed,
    NotLeader,
    OtherCluster,
    OtherMachine,
    OutOfResources,
    Undecodable,
)
from nefia.net.interfaces import SnapshotSink
from nefia.raft.core import Raft
from nefia.raft.entries import EMPTY_BASE, SnapshotMeta
from nefia.raft.validation import skips_too_many_epochs, why_invalid_snapshot, why_unsupported
from nefia.state.application import Host, hosted
from nefia.state.codec import Malformed
from nefia.state.machine import Machine
from nefia.storage.interface import LogStore
from nefia.storage.snapshot.format import INFOS, SnapshotInfo
from nefia.storage.snapshot.interface import SnapshotStore

_log = structlog.get_logger("nefia.node")


@frozen
class _Ready:
    place: SnapshotMeta
    machine: Machine


class Installer:
    """Holds at most one loaded snapshot; a newer one replaces it.

    `host` builds the state machine of an embedding program.
    """

    def __init__(
        self,
        raft: Raft,
        store: LogStore,
        clock: NodeClock,
        retain: int,
        host: Host | None,
        on_ready_for_repair: Callable[[SnapshotMeta], None],
    ) -> None:
        self.source: str | None = None
        """The member that this node has asked for a snapshot. It may send one like the leader."""
        self.received_at = -math.inf
        """When a transfer last made progress."""
        self._on_ready_for_repair = on_ready_for_repair
        """Called when a snapshot that this node needs for a repair is ready."""
        self._clock = clock
        self._building = 0
        self._raft = raft
        self._store = store
        self._retain = retain
        self._host = host
        self._build = partial(Machine.from_records, host=host)
        self._ready: _Ready | None = None

    # Receiving.

    async def accept_snapshot(self, peer: str, offer: bytes) -> SnapshotSink:
        """Accept an offered snapshot and return the sink for its data.

        Raises NotLeader, OtherCluster, DiskFailed, DataDamaged for an invalid offer, and Malformed
        for a configuration whose feature level this node does not support.
        """
        try:
            info = INFOS.decode(offer)
        except Malformed as error:
            raise DataDamaged(f"the snapshot offer is malformed: {error}") from error
        if peer not in (self._raft.leader_id, self.source):
            raise NotLeader(f"{peer} is not the leader that this node follows")
        if info.described.cluster_id != self._store.identity.cluster_id:
            raise OtherCluster(f"the snapshot belongs to the cluster {info.described.cluster_id}")
        term = self._raft.term
        if peer == self.source and not skips_too_many_epochs(term, info.place.term):
            term = max(term, info.place.term)  # Without a leader, this node may have missed terms.
        if why := why_invalid_snapshot(info.place, term):
            raise DataDamaged(f"{peer} offers an impossible snapshot {why}")
        if why := why_unsupported(info.place, self._raft):
            raise Malformed(f"{peer} offers a snapshot with {why}")
        if self._is_needless(info.place):
            return _Sink(self, self._store.snapshots, info, info.data_bytes)
        with self.storing():
            staged_bytes = await self._store.snapshots.stage(info)
        _log.info("snapshot_arrives", snapshot=info.id, bytes=info.data_bytes, staged=staged_bytes)
        return _Sink(self, self._store.snapshots, info, staged_bytes)

    async def make_ready(self, info: SnapshotInfo) -> None:
        """Verify and load a staged snapshot.

        Raises DataDamaged, and sets the data aside, if it differs from the sender's. Also raises
        DiskFailed, Undecodable, OtherMachine and MachineFailed.
        """
        if not self._is_needless(info.place):
            self._building += 1
            try:
                await self._build_state(info)
            finally:
                self._building -= 1
        if self.source is not None or self._raft.repair.lacks_snapshot:
            self._on_ready_for_repair(info.place)

    def _is_needless(self, place: SnapshotMeta) -> bool:
        if self._raft.repair.lacks_snapshot:
            return self.is_ready(place) or place.index < self._raft.log.base_index
        return self.may_install(place)

    async def _build_state(self, info: SnapshotInfo) -> None:
        self._ready = None  # Keep at most one state beside the current one.
        snapshots = self._store.snapshots
        with self.storing():
            await snapshots.adopt(info)
        try:
            machine = await snapshots.restore(info, self._build)
        except DataDamaged:
            await snapshots.set_aside(info)
            raise
        except OutOfResources:
            await snapshots.prune(self._retain + 1)  # The leader keeps offering newer ones.
            raise
        except (Undecodable, OtherMachine, MachineFailed) as error:
            _log.error("snapshot_not_installed", snapshot=info.id, error=error.message)
            if isinstance(error, Undecodable):  # The next start must not depend on it.
                await snapshots.discard(info)
            raise
        self._ready = _Ready(info.place, machine)
        await snapshots.prune(self._retain)

    @contextmanager
    def storing(self) -> Iterator[None]:
        """Tell the core when a snapshot write began, so that it can detect a stalled disk.

        Otherwise a follower with a stalled disk would keep sustaining its leader's majority.
        """
        self._raft.storing_since = self._raft.now
        try:
            yield
        finally:
            self._raft.storing_since = None
            self.received_at = self._clock.now()

    @property
    def is_busy(self) -> bool:
        """True while a block of a snapshot is being stored, or a snapshot is being loaded."""
        return self._building > 0 or self._raft.storing_since is not None

    # Installing.

    def is_ready(self, place: SnapshotMeta) -> bool:
        return self._ready is not None and self._ready.place == place

    def may_install(self, place: SnapshotMeta) -> bool:
        """Return whether the snapshot's state is loaded, or the log already has its entries."""
        if self.is_ready(place):
            return True
        log = self._raft.log
        return place.index <= self._raft.commit_index or log.term_at(place.index) == place.term

    def install(self, place: SnapshotMeta) -> Machine:
        """Return the state that belongs to the log's new base, `place`."""
        ready = self._ready
        self._ready = None
        if place == EMPTY_BASE:
            _log.error(
                "state_given_up",
                reason="no leader has the entries that this node considered committed",
            )
            return Machine(application=hosted(self._host))
        assert ready is not None, "the core has heard of a snapshot that is not ready"
        assert ready.place == place
        _log.info("snapshot_installed", index=place.index, term=place.term)
        return ready.machine

    async def discard_snapshots(self) -> None:
        """Set aside the snapshots of a state that was discarded. Raises DiskFailed."""
        for info in self._store.snapshots.available:
            await self._store.snapshots.discard(info)


class _Sink:
    """The `SnapshotSink` of one transfer."""

    def __init__(
        self, installer: Installer, snapshots: SnapshotStore, info: SnapshotInfo, staged_bytes: int
    ) -> None:
        self.staged_bytes = staged_bytes
        self.total_bytes = info.data_bytes
        self._installer = installer
        self._snapshots = snapshots
        self._info = info

    async def add(self, data: bytes) -> None:
        with self._installer.storing():
            self.staged_bytes = await self._snapshots.add_staged(data)

    async def finish(self) -> None:
        await self._installer.make_ready(self._info)
