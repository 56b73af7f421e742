"""Decides when a leader whose disk has stalled resigns: once other voters would do better.

Its services need no disk, and on shared storage all disks stall together. A follower learns that
its disk has stalled only by writing. So the leader appends a no-op whenever the others have stored
the last one, and resigns when they have kept up with that for a heartbeat timeout.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.progress import Mode
from nefia.raft.quorum import majority

if TYPE_CHECKING:
    from nefia.raft.leader import Leader


class StallWatch:
    """Watches the disk of one `Leader`."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._stalled_at = -math.inf
        """When this node's disk was last found stalled."""
        self._others_write_since = self._others_wrote_at = -math.inf
        """The first and the last time in a row that the others were found to have every entry."""

    def should_resign(self) -> bool:
        """Test the others' disks if that is due, and return whether they have passed."""
        raft, options = self._leader.raft, self._leader.raft.options
        now, timeout = raft.now, options.heartbeat_timeout
        if raft.disk_is_stalled:
            self._stalled_at = now
        # The test goes on after a stall, since the next write may turn out to be as slow.
        is_suspect = now - self._stalled_at <= timeout + options.heartbeat_interval
        if not is_suspect or now - self._others_wrote_at < options.heartbeat_interval / 2:
            return False
        if self._leader.transferring or not self._others_could_take_over():
            return False
        if now - self._others_wrote_at >= timeout:
            self._others_write_since = now
        self._others_wrote_at = now
        if raft.disk_is_stalled and now - self._others_write_since >= timeout:
            return True
        self._leader.append([None])
        return False

    def _others_could_take_over(self) -> bool:
        """Return whether a majority without this node keeps up, and has a fit leader."""
        leader, raft = self._leader, self._leader.raft
        voters = raft.log.configuration.voters
        others = voters - leader.repairs.repairing - {raft.node_id}
        complete = {it for it in others if leader.progress[it].match_index == raft.log.last_index}
        if len(complete | {*filter(self._waits_for_this_disk, others)}) < majority(voters):
            return False
        own = raft.eligibility.get(raft.node_id, UNKNOWN)
        successors = (raft.eligibility.get(it, UNKNOWN) for it in complete)
        return any(it.ability.is_eligible or it.fitness >= own.fitness for it in successors)

    def _waits_for_this_disk(self, voter: str) -> bool:
        """Such a voter gets nothing to write until another node leads, so it is presumed able."""
        raft, progress = self._leader.raft, self._leader.progress[voter]
        if progress.is_stalled or progress.heard_at is None:
            return False
        answers = raft.now - progress.heard_at < raft.options.leader_lease
        return answers and (progress.mode is Mode.SNAPSHOT or progress.fetching)
