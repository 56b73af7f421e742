"""Judges a leader by the result: does it run its services steadily?

A leader is *at work* once its lease has lasted and a tenure runs its services. What the services
then do is their own affair: `start_timeout` and `on_failure` deal with it. Any other time is an
*outage*, unless the leader is waiting for its predecessor's tenure to end.

A *setback* is a lapse of the lease that has cost something:

* It has stopped a service. That counts for ten minutes (`monitors.lease_monitor`).
* It has come during an outage, and so has kept the leader from getting to work. That counts until
  the outage ends. A leader that is 420 ms from the others has two of these a second.

A setback is named by the log index at which the leader resumed its term, so the numbers only grow.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from nefia.base.clock import NodeClock
from nefia.node.leader_services import LeaderServices
from nefia.node.monitors.lease_monitor import MAX_RETURNS
from nefia.node.placement.member_health import MemberHealth
from nefia.node.replication.replica import Replica
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import UNKNOWN


class Results:
    """What this node has achieved as the leader. It outlasts a lapse."""

    def __init__(
        self,
        replica: Replica,
        health: MemberHealth,
        clock: NodeClock,
        services: Callable[[], LeaderServices],
    ) -> None:
        self._replica = replica
        self._raft = replica.raft
        self._health = health
        self._clock = clock
        self._services = services
        self._outage_since = math.inf
        self._lapses_in_outage: deque[int] = deque(maxlen=MAX_RETURNS)

    def observe(self, leader: Leader) -> None:
        """Look at the result. Call it when a term is resumed, and often just after that."""
        if self._is_at_work(leader) or self._waits_for_predecessor(leader):
            self.end_outage()
            return
        has_lapsed_in_outage = leader.lapse is not None and self._outage_since < leader.began_at
        if has_lapsed_in_outage and leader.term_start not in self._lapses_in_outage:
            self._lapses_in_outage.append(leader.term_start)
        self._outage_since = min(self._outage_since, self._clock.now())

    def end_outage(self) -> None:
        self._outage_since = math.inf
        self._lapses_in_outage.clear()

    def setbacks(self) -> list[int]:
        """Return the setbacks that still count, the oldest first."""
        interruptions = self._replica.lease_monitor.interruptions(self._clock.now())
        return sorted({*interruptions, *self._lapses_in_outage})

    def _is_at_work(self, leader: Leader) -> bool:
        services = self._services()
        if services.is_serving and self._health.own.serving_term == self._raft.term:
            return True  # All services run. Tunnels and virtual IPs do so through a brief lapse.
        if self._is_stand_in():
            return False
        has_lease_lasted = self._clock.now() >= leader.began_at + self._raft.options.leader_lease
        return has_lease_lasted and services.has_tenure

    def _is_stand_in(self) -> bool:
        """Return whether this node is ineligible, like a witness, although another voter is not.

        Its work is then the switchover to that voter, which lapses can prevent just as well.
        """
        raft = self._raft
        voters = raft.log.configuration.voters
        eligible = {it for it in voters if raft.eligibility.get(it, UNKNOWN).ability.is_eligible}
        return bool(eligible) and raft.node_id not in eligible

    def _waits_for_predecessor(self, leader: Leader) -> bool:
        """Any other leader would have to wait just as long."""
        service_lease = self._replica.applier.machine.service_lease
        is_over = service_lease.term == self._raft.term or not service_lease.held
        return self._clock.now() < leader.predecessors_end_at and not is_over
