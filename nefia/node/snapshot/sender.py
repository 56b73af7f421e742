"""Sends a snapshot to a follower that needs compacted entries (5.3).

The core requests a snapshot once (`SendSnapshot`) and then waits, repeating `InstallSnapshot` with
each heartbeat until the follower answers. So a failed transfer must be reported
(`Raft.snapshot_sent` with None), after which the core probes the follower again. `installer` is the
follower's side.

The entries after the snapshot stay in the log until the follower has caught up. Otherwise a busy
cluster could compact them first, and the follower would need one snapshot after another for ever.
"""

from contextlib import suppress
from functools import partial
from typing import Protocol

import structlog
import trio

from nefia.base.clock import sleep
from nefia.base.errors import (
    DataDamaged,
    NefiaError,
)
from nefia.net.transfer import Read
from nefia.node.snapshot.snapshotter import Snapshotter
from nefia.raft.effects import SendSnapshot
from nefia.raft.leader import PROMOTION_LAG_ENTRIES, Leader
from nefia.storage.snapshot.format import INFOS, SnapshotInfo
from nefia.storage.snapshot.interface import read_through

SEND_AGAIN_SECONDS = 1.0
"""The pause after a failed transfer."""
WATCH_SECONDS = 0.25
"""How often to check whether the follower has caught up."""

_log = structlog.get_logger("nefia.node")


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
        found = self._snapshots.available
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
            # Even in a short log, a follower that never installs the snapshot must be noticed.
            if match_index >= max(index, self._replica.raft.log.last_index - PROMOTION_LAG_ENTRIES):
                return
            self._snapshotter.held[peer] = max(index, match_index)
            await sleep(self._clock, WATCH_SECONDS)
