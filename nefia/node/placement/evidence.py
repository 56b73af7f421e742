"""Watches a leader's results, and draws the picture from which `rule` decides.

A lease needs only small messages and no disk, so it may hold while nothing commits. When the
results are bad, all members try out what they could do in the leader's place (`reach`).
"""

from __future__ import annotations

import math

from nefia.api.remarks import Cause, causes
from nefia.base.clock import NodeClock, Stopwatches
from nefia.node.cluster import followers
from nefia.node.monitors.lease_monitor import WARN_AFTER
from nefia.node.placement.reach import ReachSurvey
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.results import Results
from nefia.node.placement.rule import Picture, Voter
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.quorum import majority
from nefia.state.cluster.placement import Faults

LASTING_TIMEOUTS = 4
"""After this many heartbeat timeouts, a stuck leader is reported even if no cause is found."""
RECHECK_SECONDS = 5.0
"""The longest that a transfer waits for this node and its successor to run `can_run` again."""
CATCH_UP_SECONDS = 5.0
"""How long the voter in the middle of a detour waits for its target to catch up."""


class Evidence:
    """One node's observations while it leads. They outlast a lapse, but not the term."""

    def __init__(self, records: PlacementRecords, survey: ReachSurvey, clock: NodeClock) -> None:
        self._records, self._survey, self._clock = records, survey, clock
        self._replica, self._raft, self._health = records.replica, records.raft, records.health
        self._results = Results(records.replica, records.health, clock, records.services)
        self._timers = Stopwatches(clock)
        self._timeout = 0.9 * self._raft.options.heartbeat_timeout  # A tick may come a little late.
        self._stalled_at = -math.inf
        """When this node's disk was last found stalled."""

    def observe(self, leader: Leader) -> None:
        """Tell the survey how this leader fares."""
        raft, now, timeout = self._raft, self._clock.now(), self._timeout

        def standstill(node_id: str, index: int) -> float:
            return self._timers.held(("still", node_id), index < raft.log.last_index and [index])

        self._results.observe(leader)
        answering, voters = followers.answering(raft, now), raft.log.configuration.voters
        heard = {peer: it for peer, it in leader.progress.items() if peer in answering}
        mute = {peer for peer, it in heard.items() if now - it.replied_at >= timeout}
        still = {peer for peer, it in heard.items() if standstill(peer, it.match_index) >= timeout}
        if now - raft.writing_since >= raft.options.heartbeat_timeout:
            self._stalled_at = now
        waited = standstill(raft.node_id, raft.commit_index)
        is_stuck = (
            waited >= timeout
            or (bool(mute) and len(voters & answering - mute) < majority(voters))
            or now - self._stalled_at <= 1.5 * timeout  # The next write may be as slow.
            or self._survey.own.is_handicapped  # Forwarded changes may not even arrive.
        )
        self._survey.set_symptoms(
            frozenset(mute | still | self._awaited() - answering),
            is_stuck=is_stuck,
            has_lasted=waited >= LASTING_TIMEOUTS * raft.options.heartbeat_timeout,
            # The others need to watch only the lapse that could move the lead.
            lapse=max(self._results.setbacks()[WARN_AFTER - 2 :], default=0),
        )

    def _awaited(self) -> set[str]:
        """An ineligible leader also counts pings: a voter is silent while it stores the term."""
        peers = [] if self._records.own.ability.is_eligible else self._health.connected()
        return set(filter(self._survey.hears, peers))

    def forget(self) -> None:
        """Note that the term is over."""
        self._timers = Stopwatches(self._clock)
        self._results.end_outage()
        self._survey.set_symptoms(frozenset(), is_stuck=False, has_lasted=False, lapse=0)

    def _failure(self, leader: Leader) -> tuple[Cause | None, list[str]]:
        """Return how this leader fails, and the members whose offers have stood meanwhile."""
        raft, survey, heard = self._raft, self._survey, self._survey.heard
        since = {peer: max(it.offers_since, survey.stuck_since) for peer, it in heard.items()}
        steady = [peer for peer, it in heard.items() if it.at - since[peer] >= self._timeout]
        written = raft.durability.durable_index
        is_slower = self._timers.held("slower", written < raft.commit_index and [written])
        if raft.disk_is_stalled and (survey.is_disk_stalled or is_slower >= self._timeout / 2):
            return causes.WriteStalled(), steady
        if survey.own.is_stuck and (cause := survey.why_no_commit(raft.node_id)):
            # If this node's failed survey is the older one, a shared fault may just have ended.
            latest = survey.began_at + self._timeout / 2
            return causes.CannotCommit(cause), [peer for peer in steady if since[peer] <= latest]
        too_many = self._results.setbacks()[WARN_AFTER - 1 :]
        outlasted = [peer for peer, it in heard.items() if it.reach.outlasted in too_many]
        if leader.lapse and outlasted:
            seconds = round(leader.began_at - leader.lapse.contact_at, 2)
            return causes.MajoritySilent(seconds), outlasted
        return None, []

    def _offers(self, leader: Leader, peers: list[str]) -> dict[str, tuple[int, ...]]:
        """Return the offers of those `peers` that the leader can tell to campaign."""
        working, offers = followers.caught_up(self._raft, self._clock.now(), 0), {}
        heard, waited = self._survey.heard, self._timers.held("offers", bool(peers))
        if waited < self._timeout / 4 and any(
            heard[it].reach.offers for it in heard.keys() - peers
        ):
            return {}  # The best voter may not be the first to report.
        for peer, it in heard.items():
            # A voter of an earlier version with a longer log would refuse its vote, but can win.
            if peer in peers and working.issuperset(team := (peer, *it.reach.presumed)):
                offers[max(team, key=lambda v: leader.progress[v].match_index)] = it.reach.offers
        return offers

    def picture(self, leader: Leader) -> Picture:
        raft, health, survey, records = self._raft, self._health, self._survey, self._records
        now, own, (failure, steady) = self._clock.now(), records.own, self._failure(leader)
        offers, connected = self._offers(leader, steady), frozenset(health.connected())
        is_new = now < leader.began_at + raft.options.leader_lease  # Answers may be on their way.
        heard = connected if is_new else connected & followers.counting(raft, now)
        heard |= self._awaited().difference(followers.answering(raft, now), survey.own.stalled)
        heard = heard.difference(survey.own.black_holes)
        ready = heard & followers.caught_up(raft, now) - survey.lagging

        def voter(node_id: str) -> Voter:
            it = own if node_id == raft.node_id else raft.eligibility.get(node_id, UNKNOWN)
            progress, obstacle = leader.progress.get(node_id), survey.why_no_commit(node_id)
            is_ready = node_id in ready and health.is_examined(node_id) and not obstacle
            is_outweighed = it.failed.weight and it.priority <= own.priority
            is_steady = is_ready and it.fitness >= own.fitness and not is_outweighed
            is_open = not health.are_comparable(node_id, raft.node_id)
            open_seconds = self._timers.held(("recheck", node_id), is_open and (own, it))
            return Voter(
                node_id,
                it,
                is_heard=node_id in heard or node_id in offers,
                is_caught_up=is_ready,
                match_index=progress.match_index if progress else 0,
                obstacle=obstacle,
                offers=offers.get(node_id, ()),
                steady_seconds=self._timers.held(
                    ("steady", node_id), is_steady and progress and [progress.heard_since]
                ),
                faults=health.placement.faults.get(node_id, Faults()),
                is_passed_over=node_id in health.placement.passed_over,
                has_overtaken=node_id in records.overtakers,
                given_up=frozenset(health.failed_services(node_id)),
                latest=health.latest_of(node_id),
                is_rechecking=is_open and open_seconds < RECHECK_SECONDS,
            )

        is_overdue = self._timers.held("onward", records.onward) >= CATCH_UP_SECONDS
        return Picture(
            voter(raft.node_id),
            tuple(map(voter, sorted(raft.log.configuration.voters - {raft.node_id}))),
            now_ms=self._replica.cluster_ms(now),
            failure=failure,
            is_only_slow=isinstance(failure, causes.WriteStalled) and not survey.is_disk_stalled,
            to_move=frozenset(records.to_move),
            has_yielded=records.has_yielded,
            onward="" if is_overdue else records.onward,
        )
