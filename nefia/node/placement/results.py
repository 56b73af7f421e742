"""Watches what a leader achieves: do its changes commit, and do its services run steadily?

A lease needs only small messages and no disk, so it may hold while nothing commits. And a lease may
keep coming back, but never for long enough to start a service. So the lease alone says little. When
the results are bad, all members try out what they could do in the leader's place (`reach`,
`lease_trial`), and `failures` compares the two.

A leader is *at work* once its lease has lasted and a tenure runs its services. What the services
then do is their own affair: `start_timeout` and `on_failure` deal with it. Any other time is an
*outage*, unless the leader is waiting for its predecessor's tenure to end, or for a voter that it
needs to store its term.

A *setback* is a lapse of the lease that has cost something:

* It has stopped a service. That counts for ten minutes (`monitors.lease_monitor`), also if the
  leader has had to win a new term.
* It has come during an outage, and so has kept the leader from getting to work. That counts until
  the outage ends. A leader that is 420 ms from the others has two of these a second.

A setback is named by the log index from which the leader led again, so the numbers only grow.
"""

import math
from collections import deque
from collections.abc import Callable

from attrs import frozen

from nefia.base.clock import NodeClock, Stopwatches
from nefia.node.cluster import followers
from nefia.node.monitors.lease_monitor import MAX_RETURNS, WARN_AFTER
from nefia.node.placement.findings import Findings
from nefia.node.placement.records import PlacementRecords
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.progress import Mode
from nefia.raft.quorum import majority

TOO_MANY_SETBACKS = WARN_AFTER
"""This setback, and each later one, can cost the leader its place."""
PATIENCE_TIMEOUTS = 0.9
"""A wait is too long after a heartbeat timeout. This is less, since a look may come a bit late."""
LASTING_TIMEOUTS = 4
"""After this many heartbeat timeouts, a stuck leader is reported even if no cause is found."""
SUSPICIOUS_OUTAGE_TIMEOUTS = 3
"""An outage of this many heartbeat timeouts begins a survey, whatever its cause."""


@frozen
class Symptoms:
    """What is wrong with the leader's results. The defaults mean that all is well."""

    stuck_since: float = math.inf
    """Since when changes or the services have been waiting for too long."""
    has_lasted: bool = False
    """True if nothing has been committed for `LASTING_TIMEOUTS`."""
    lagging: frozenset[str] = frozenset()
    """The members that are alive, but store none of the entries that they lack."""
    setback: int = 0
    """The newest setback if the next one could move the lead, or else 0."""

    @property
    def is_stuck(self) -> bool:
        return self.stuck_since < math.inf


class Results:
    """This node's results as the leader. They outlast a lapse, but not the term.

    `hears` returns whether a member answers pings.
    """

    def __init__(
        self,
        records: PlacementRecords,
        findings: Findings,
        hears: Callable[[str], bool],
        clock: NodeClock,
    ) -> None:
        self.symptoms = Symptoms()
        """What `observe` has last found."""
        self.patience = PATIENCE_TIMEOUTS * records.raft.options.heartbeat_timeout
        """The seconds after which a wait for a commit or for an answer is too long."""
        self.is_idle = False
        """True if an outage has gone on for a while, with no lapse or other known reason."""
        self.idle_terms = 0
        """How many terms in a row have ended while this node was idle."""
        self._records = records
        self._raft = records.raft
        self._findings = findings
        self._hears = hears
        self._clock = clock
        self._timers = Stopwatches(clock)
        self._disk_stalled_at = -math.inf
        """When this node's disk was last found stalled."""
        self._outage_since = math.inf
        self._lapses_in_outage: deque[int] = deque(maxlen=MAX_RETURNS)

    def observe(self, leader: Leader) -> None:
        """Look at the results, and update `symptoms`.

        Call it twice in each heartbeat timeout, and more often just after the term has begun or
        resumed.
        """
        raft = self._raft
        self._observe_services(leader)
        self.is_idle = self._has_long_unexplained_outage(leader)
        if self._clock.now() - raft.writing_since >= raft.options.heartbeat_timeout:
            self._disk_stalled_at = self._clock.now()
        without_commit = self._seconds_stuck_at(raft.node_id, raft.commit_index)
        stuck_since = math.inf
        if self._is_stuck(leader, without_commit):
            stuck_since = min(self.symptoms.stuck_since, self._clock.now())
        self.symptoms = Symptoms(
            stuck_since=stuck_since,
            has_lasted=without_commit >= LASTING_TIMEOUTS * raft.options.heartbeat_timeout,
            lagging=self._lagging(leader),
            setback=self._setback_to_announce(),
        )

    def forget(self) -> None:
        """Note that the term is over.

        This node may win the next one too. So the members go on with their `lease_trial` until
        another node leads.
        """
        if self.is_idle:
            self.idle_terms += 1
        self.is_idle = False
        self._timers = Stopwatches(self._clock)
        self._end_outage()
        is_undecided = self._raft.leader_id is None
        self.symptoms = Symptoms(setback=self._setback_to_announce() if is_undecided else 0)

    # Commits.

    def _seconds_stuck_at(self, node_id: str, index: int) -> float:
        """Return for how long the node has stood at `index`, although the log goes further."""
        is_behind = index < self._raft.log.last_index
        return self._timers.held(node_id, [index] if is_behind else None)

    def _is_stuck(self, leader: Leader, seconds_without_commit: float) -> bool:
        """Return whether changes or the services wait for too long, or a change would."""
        if seconds_without_commit >= self.patience:
            return True
        if self._needs_mute_voters(leader) or self.is_idle:
            return True
        if self._clock.now() - self._disk_stalled_at <= 1.5 * self.patience:
            return True  # The write may have ended, but the next one may be as slow.
        return self._findings.own.is_handicapped  # Forwarded changes may not even arrive.

    def _needs_mute_voters(self, leader: Leader) -> bool:
        """Return whether the majority that keeps up the lease could not store an entry."""
        mute = self._mute(leader)
        voters = self._raft.log.configuration.voters
        answering = followers.answering(self._raft, self._clock.now())
        return bool(mute) and len(voters & (answering - mute)) < majority(voters)

    def _mute(self, leader: Leader) -> set[str]:
        """Return the members that answer heartbeats but no appends, as when only UDP passes."""
        now = self._clock.now()
        answering = followers.answering(self._raft, now)
        return {
            peer
            for peer, progress in leader.progress.items()
            if peer in answering and now - progress.replied_at >= self.patience
        }

    def _lagging(self, leader: Leader) -> frozenset[str]:
        """Return the members that are alive, but store none of the entries that they lack."""
        answering = followers.answering(self._raft, self._clock.now())
        standing_still = {
            peer
            for peer, progress in leader.progress.items()
            if peer in answering
            and self._seconds_stuck_at(peer, progress.match_index) >= self.patience
        }
        return frozenset(self._mute(leader) | standing_still | self.storing_the_term())

    def storing_the_term(self) -> set[str]:
        """Return the members that answer pings but no heartbeats, if this leader is ineligible.

        A voter with a slow disk is silent for seconds while it stores a new term. A witness that
        took it for dead would hand the lead to a worse server. An eligible leader is in no hurry.
        """
        if self._records.own.ability.is_eligible:
            return set()
        pinged = set(filter(self._hears, self._records.health.connected()))
        return pinged - followers.answering(self._raft, self._clock.now())

    # Services.

    def _observe_services(self, leader: Leader) -> None:
        if self._is_at_work(leader):
            self.idle_terms = 0
            self._end_outage()
            return
        if self._waits_for_predecessor(leader) or self._waits_for_slow_voter(leader):
            self._end_outage()
            return
        has_lapsed_in_outage = leader.lapse is not None and self._outage_since < leader.began_at
        if has_lapsed_in_outage and leader.term_start not in self._lapses_in_outage:
            self._lapses_in_outage.append(leader.term_start)
        self._outage_since = min(self._outage_since, self._clock.now())

    def _end_outage(self) -> None:
        self._outage_since = math.inf
        self._lapses_in_outage.clear()

    def _has_long_unexplained_outage(self, leader: Leader) -> bool:
        if not self._records.own.ability.is_eligible or leader.transferring:
            return False  # The rule deals with an ineligible leader, and a transfer ends by itself.
        if any(progress.mode is Mode.SNAPSHOT for progress in leader.progress.values()):
            return False  # A commit may need that follower, and a new leader would start over.
        seconds = self._clock.now() - max(self._outage_since, leader.began_at)
        return seconds >= SUSPICIOUS_OUTAGE_TIMEOUTS * self._raft.options.heartbeat_timeout

    def _is_at_work(self, leader: Leader) -> bool:
        services = self._records.services()
        if services.is_serving and self._records.health.own.serving_term == self._raft.term:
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
        service_lease = self._records.replica.applier.machine.service_lease
        is_over = service_lease.term == self._raft.term or not service_lease.held
        return self._clock.now() < leader.predecessors_end_at and not is_over

    def _waits_for_slow_voter(self, leader: Leader) -> bool:
        """A successor might need that voter too, and it would have to store yet another term."""
        now = self._clock.now()
        has_lease_lasted = now > leader.began_at + self._raft.options.leader_lease
        if leader.lapse is None or has_lease_lasted:
            return False
        still_silent = leader.lapse.awaited - followers.answering(self._raft, now)
        return any(map(self._hears, still_silent))  # A dead voter is worth no wait.

    def _setbacks(self) -> list[int]:
        """Return the setbacks that still count, the oldest first."""
        interruptions = self._records.replica.lease_monitor.interruptions(self._clock.now())
        return sorted({*interruptions, *self._lapses_in_outage})

    def setbacks_too_many(self) -> list[int]:
        """Return the third setback and all later ones."""
        return self._setbacks()[TOO_MANY_SETBACKS - 1 :]

    def _setback_to_announce(self) -> int:
        """Return the newest setback if the next one could move the lead, or else 0.

        The other members begin their `lease_trial` when they hear of it.
        """
        setbacks = self._setbacks()
        return setbacks[-1] if len(setbacks) >= TOO_MANY_SETBACKS - 1 else 0
