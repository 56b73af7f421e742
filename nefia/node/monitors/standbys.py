"""Warns before a failover that it would not work.

The leader judges whether another voter could take over. Every node judges whether the virtual IPs
would work on all members (`virtual_ip_networks`), and whether all members advance (`standstills`).
Starts, joins, restarts and switchovers pass through the same states as failures do, so a problem
is only a notice until it has lasted.
"""

import math
from collections.abc import Collection, Iterator

import trio

from nefia.api.remarks import Remark, causes
from nefia.api.remarks.node import (
    DrainForgotten,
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
from nefia.node.monitors.takeover import Takeover
from nefia.node.monitors.virtual_ip_networks import misplaced
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN
from nefia.state.cluster.placement import DRAINED

CHECK_SECONDS = 2.0
LASTING_SECONDS = 10.0
"""This is longer than a daemon takes to restart, find its guard and run its checks."""

Subject = tuple[str, str]
"""Identifies a problem while its wording changes. For a virtual IP it is the service and the node.
For a takeover it is "" and the silent voters, so a node that returns has time for its checks."""
MAINTENANCE_SECONDS = 24 * 3600.0
"""How long drains may leave no standby before somebody is told."""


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
        self.takeover = Takeover(raft, health, clock)
        self._since: dict[Subject, float] = {}
        """When each current problem was first seen."""

    async def run(self) -> None:
        """Time the problems, and report the voters that are out of reach, until cancelled."""
        health = self._health
        while True:
            with self._clock.deadline_scope(next_tick(self._clock, CHECK_SECONDS)) as timer:
                # Even a short recovery must end a problem, or two restarts would add up.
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
        """Yield each finding with its subject, or with None if it need not last first."""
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
        health = self._health
        others = sorted(self._others)
        takeover = self.takeover
        reasons = takeover.obstacles()
        servers = [each for each in others if not takeover.is_witness(each)]
        standbys = [each for each in servers if each not in health.placement.drained]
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
            if servers and self._drained_seconds(servers) >= MAINTENANCE_SECONDS:
                yield None, DrainForgotten(tuple(servers))
        else:
            cannot_vote = takeover.cannot_vote()
            for each, why in said.items():
                if each in servers and each not in cannot_vote:
                    yield None, StandbyNotReady(each, why)

    def _drained_seconds(self, servers: Collection[str]) -> float:
        """Return the age of their newest drain. It is replicated, so it outlasts a restart."""
        replica = self._health.replica
        now_ms = replica.cluster_ms(self._clock.now())
        memories = replica.applier.machine.service_lease.table.records
        drains = (memories.get((DRAINED, each)) for each in servers)
        return min((now_ms - drain.time_ms) / 1000 if drain else 0.0 for drain in drains)
