"""Warns before a failover that it would not work.

The leader judges whether another voter could take over. Every node judges whether the virtual IPs
would work on all members (`virtual_ip_networks`), and whether all members advance (`standstills`).
Starts, joins, restarts and switchovers pass through the same states as faults do, so a fault is
only a notice until it has lasted.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import trio

from nefia.api.remarks import Cause, Remark, causes
from nefia.api.remarks.node import (
    NodeSuspect,
    NoStandby,
    NoStandbyReady,
    PendingWarning,
    StandbyNotReady,
    TooFewVoters,
)
from nefia.base.clock import NodeClock, next_tick
from nefia.node.cluster import followers
from nefia.node.monitors.standstills import Standstills
from nefia.node.monitors.virtual_ip_networks import misplaced
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.raft.quorum import majority

CHECK_SECONDS = 2.0
LASTING_SECONDS = 10.0
"""This is longer than a daemon takes to restart, find its guard and run its checks."""

Subject = tuple[str, str]
"""Identifies a fault while its wording changes. For a virtual IP it is the service and the node.
For a takeover it is "" and the silent voters, so a node that returns has time for its checks."""


class StandbyMonitor:
    """`is_clustered` is False for a node that is configured to run alone."""

    def __init__(
        self, raft: Raft, health: MemberHealth, clock: NodeClock, *, is_clustered: bool
    ) -> None:
        self._raft = raft
        self._health = health
        self._clock = clock
        self._is_clustered = is_clustered
        self._standstills = Standstills(health)
        self._since: dict[Subject, float] = {}
        """When each current fault was first seen."""

    async def run(self) -> None:
        """Time the faults, and report which voters this node does not reach, until cancelled."""
        health = self._health
        while True:
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)) as timer:
                # Even a short recovery must end a fault, or two restarts would add up.
                await (health.changed if self._since else trio.Event()).wait()
            if timer.cancelled_caught:  # Not at once, which would add messages to a failover.
                health.update(unreached=tuple(sorted(self._others - {*health.connected()})))
                self._standstills.look(self._clock.now(), CHECK_SECONDS)
            now = self._clock.now()
            self._since = {it: self._since.get(it, now) for it, _ in self._findings() if it}

    def remarks(self) -> Iterator[Remark]:
        """Yield the warnings and the notices."""
        now = self._clock.now()
        yield from self._standstills.warnings()
        for subject, remark in self._findings():
            is_new = subject and now < self._since.get(subject, now) + LASTING_SECONDS
            yield PendingWarning(remark.coded()) if is_new else remark

    def _findings(self) -> Iterator[tuple[Subject | None, Remark]]:
        """Yield each finding with its subject, or with None if it is no fault."""
        if self._raft.leader is not None:
            yield from self._takeover()
        yield from misplaced(self._health)
        yield from ((None, notice) for notice in self._suspicions())

    def _suspicions(self) -> Iterator[NodeSuspect]:
        """Yield when this node stops being suspect, and on the leader when the others do."""
        raft = self._raft
        for each in sorted({raft.node_id, *(self._others if raft.leader else ())}):
            if isinstance(raft.eligibility.get(each, UNKNOWN).cause, causes.FailedRecently):
                yield NodeSuspect(each, max(1, math.ceil(self._health.suspect_seconds(each))))

    @property
    def _others(self) -> frozenset[str]:
        return self._raft.log.configuration.voters - {self._raft.node_id}

    def _takeover(self) -> Iterator[tuple[Subject | None, Remark]]:
        health, others = self._health, sorted(self._others)
        cannot_vote = {each: why for each in others if (why := self._why_no_vote(each))}
        reasons = {each: cannot_vote.get(each) or self._why_no_leader(each) for each in others}
        standbys = [each for each in others if self._is_meant_to_serve(each)]
        ready = [each for each in standbys if not reasons[each]]
        if len(others) > 1:  # One other voter is no majority by design.
            for each in ready:
                reasons[each] = self._why_no_majority(each, self._others - cannot_vote.keys())
        said = {each: why for each, why in reasons.items() if why}
        if standbys and all(reasons[each] for each in standbys):
            silent = self._others - followers.answering(self._raft, self._clock.now())
            yield ("", " ".join(sorted(silent))), NoStandbyReady(said)
        elif not (self._is_clustered and (health.own.services or health.placement.services)):
            return
        elif len(others) < 2:
            yield None, TooFewVoters(len(others) + 1)
        elif not standbys:
            yield None, NoStandby(said)
        else:
            for each, why in said.items():
                if each not in cannot_vote and not self._is_witness(each):
                    yield None, StandbyNotReady(each, why)

    def _is_witness(self, node_id: str) -> bool:
        return self._raft.eligibility.get(node_id, UNKNOWN).ability is Ability.WITNESS

    def _is_meant_to_serve(self, node_id: str) -> bool:
        return not self._is_witness(node_id) and node_id not in self._health.placement.drained

    def _why_no_vote(self, node_id: str) -> Cause | None:
        """Return why the voter would be of no use in an election, or None."""
        raft, now = self._raft, self._clock.now()
        if node_id in self._health.stalled:
            return causes.DiskStalled()
        if node_id not in followers.answering(raft, now):
            return causes.NotAnswering()
        if node_id not in followers.counting(raft, now):
            return causes.RepairingLog()
        if node_id in self._health.not_storing:
            return causes.NotStoring()  # It could vote, but the next leader could not commit.
        return None

    def _why_no_leader(self, node_id: str) -> Cause | None:
        """Return why a voter that answers would not run the services reliably, or None."""
        assert self._raft.leader is not None
        if self._is_witness(node_id):
            return causes.OnlyVotes()
        if node_id in self._raft.leader.repairs.repairing:
            return causes.RepairingLog()
        cause = self._raft.eligibility.get(node_id, UNKNOWN).cause
        if isinstance(cause, causes.FailedRecently):  # It would take over, and needs no repair.
            cause = None
        return cause or (None if self._health.is_examined(node_id) else causes.ChecksRunning())

    def _why_no_majority(self, node_id: str, working: frozenset[str]) -> Cause | None:
        """Return why the voter could not be elected without the leader, or None."""
        electors = {each for each in working if self._are_connected(each, node_id)}
        needed = majority(self._raft.log.configuration.voters)
        if len(electors) >= needed:
            return None
        cut_off = tuple(sorted(working - electors))
        return causes.TooFewVotes(self._raft.node_id, len(electors), needed, cut_off)

    def _are_connected(self, one: str, other: str) -> bool:
        """A member of an earlier version does not say whom it reaches, and is trusted."""
        reports = ((self._health.report_of(one), other), (self._health.report_of(other), one))
        return not any(report and peer in report.unreached for report, peer in reports)
