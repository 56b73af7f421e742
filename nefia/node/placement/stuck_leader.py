"""A leader that cannot commit gives way when others could, and only then.

Its lease may well hold, because that needs only small messages and no disk. So the leader watches
its own replication, and has all members survey their reach when that stands still (`reach`). It
resigns in favour of a voter that has shown, for a heartbeat timeout, that a majority would elect it
and store its entries. A switchover is not possible, since no successor can get the whole log.

A leader also counts as stuck once a survey has shown that its large messages reach no majority. Its
log may never stand still then, because the requests that others forward do not even arrive.
"""

from __future__ import annotations

from collections.abc import Mapping

import structlog

from nefia.api.remarks.causes import CannotCommit, EntriesNotStored
from nefia.base.clock import NodeClock, tick
from nefia.node.cluster import followers
from nefia.node.placement.reach import Reach, ReachSurvey
from nefia.node.replication.replica import Replica
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import UNKNOWN, Ability, Eligibility, best_first

CHECKS_PER_TIMEOUT = 2
"""How often the leader looks at its replication within a heartbeat timeout."""

_log = structlog.get_logger("nefia.node")


class _Standstills:
    """Times for how long some indexes have stayed the same."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[tuple[str, int], float] = {}

    def lasting(self, indexes: Mapping[str, int], now: float) -> frozenset[str]:
        """Return the keys that have had their index in every call for `seconds`."""
        self._since = {item: self._since.get(item, now) for item in indexes.items()}
        return frozenset(key for (key, _), at in self._since.items() if now - at >= self._seconds)


class StuckLeader:
    """Its `run` runs in the leadership scope."""

    def __init__(self, replica: Replica, survey: ReachSurvey, clock: NodeClock) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._survey = survey
        self._clock = clock
        self._able_since: dict[str, float] = {}
        """Since when each voter has reported that it could take over, while this node is stuck."""

    async def run(self) -> None:
        raft, timeout = self._raft, self._raft.options.heartbeat_timeout
        period = timeout / CHECKS_PER_TIMEOUT
        standstills = _Standstills(timeout - period / 2)  # A tick may come a little late.
        self._able_since = {}
        try:
            while leader := raft.leader:
                still = standstills.lasting(self._unfinished(leader), self._clock.now())
                is_stuck = raft.node_id in still or self._survey.own.is_handicapped
                self._survey.set_symptoms(still - {raft.node_id}, is_stuck=is_stuck)
                if successor := self._successor(leader):
                    reason = CannotCommit(
                        self._survey.why_stuck() or EntriesNotStored(raft.node_id)
                    )
                    _log.warning("leader_cannot_commit", to=successor, reason=str(reason))
                    self._replica.resign(reason, successor)
                await tick(self._clock, period)
        finally:
            self._survey.set_symptoms(frozenset(), is_stuck=False)

    def _unfinished(self, leader: Leader) -> dict[str, int]:
        """Return each answering member's index if it is behind. This node's is the commit index."""
        raft = self._raft
        answering = followers.answering(raft, self._clock.now())
        indexes = {
            peer: it.match_index for peer, it in leader.progress.items() if peer in answering
        }
        indexes[raft.node_id] = raft.commit_index
        return {node_id: index for node_id, index in indexes.items() if index < raft.log.last_index}

    def _successor(self, leader: Leader) -> str | None:
        """Return the voter to resign for, if the evidence suffices.

        This node's own failed survey must be the later one, or the fault may just have ended.
        """
        raft, survey, now = self._raft, self._survey, self._clock.now()
        if not survey.own.is_stuck:
            self._able_since = {}
            return None
        working = followers.caught_up(raft, now, 0)
        able = {
            voter: heard
            for voter, heard in survey.heard.items()
            if voter in working and self._would_help(heard.reach, working)
        }
        earliest = now - raft.options.heartbeat_timeout / CHECKS_PER_TIMEOUT  # the last check
        self._able_since = {
            voter: self._able_since.get(voter, max(able[voter].at, earliest)) for voter in able
        }
        proven = [
            voter
            for voter, since in self._able_since.items()
            if able[voter].at >= since + raft.options.heartbeat_timeout and survey.began_at >= since
        ]
        if survey.own.can_commit or not proven:
            return None
        best = best_first(proven, raft.eligibility)[0]
        # A voter of an earlier version with a longer log would refuse its vote, but can win itself.
        return max((best, *able[best].reach.presumed), key=lambda v: leader.progress[v].match_index)

    def _would_help(self, reach: Reach, working: frozenset[str]) -> bool:
        """The services must be able to follow: to an eligible node, or one no worse than this."""
        own = self._raft.eligibility.get(self._raft.node_id, UNKNOWN)
        enough = min(own.fitness, Eligibility(Ability.SUSPECT).fitness)
        return reach.offers >= enough and working.issuperset(reach.presumed)
