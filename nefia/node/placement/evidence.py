"""Draws the `Picture` from which `rule` decides."""

from nefia.base.clock import NodeClock, Stopwatches
from nefia.node.cluster import followers
from nefia.node.placement.failures import Failures
from nefia.node.placement.findings import Findings
from nefia.node.placement.picture import Picture, Voter
from nefia.node.placement.records import PlacementRecords
from nefia.node.placement.results import Results
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import UNKNOWN, Eligibility

RECHECK_SECONDS = 5.0
"""The longest that a transfer waits for this node and its successor to run `can_run` again."""
CATCH_UP_SECONDS = 5.0
"""How long the voter in the middle of a detour waits for its target to catch up."""
TOO_FAR_ANSWERS = 3
"""A voter is too far away after this many late answers. The first may have waited for its disk."""


class Evidence:
    """One node's observations while it leads. They outlast a lapse, but not the term.

    The stopwatches in here notice a change only when a picture is drawn. That happens whenever a
    member's health changes, and at least once a second.
    """

    def __init__(
        self, records: PlacementRecords, results: Results, findings: Findings, clock: NodeClock
    ) -> None:
        self._results = results
        self._records = records
        self._raft = records.raft
        self._health = records.health
        self._findings = findings
        self._clock = clock
        self._failures = Failures(self._raft, results, findings, clock)
        self._timers = Stopwatches(clock)

    def forget(self) -> None:
        """Note that the term is over."""
        self._failures = Failures(self._raft, self._results, self._findings, self._clock)
        self._timers = Stopwatches(self._clock)

    def picture(self, leader: Leader) -> Picture:
        raft = self._raft
        now = self._clock.now()
        failure = self._failures.find(leader)
        offers = self._failures.offers(leader, failure)
        heard = self._heard(leader)
        behind = self._results.symptoms.lagging | followers.late(raft)
        caught_up = (heard & followers.caught_up(raft, now)) - behind
        own = self._records.own

        def voter(node_id: str) -> Voter:
            eligibility = own if node_id == raft.node_id else raft.eligibility.get(node_id, UNKNOWN)
            progress = leader.progress.get(node_id)
            report = self._health.report_of(node_id)
            obstacle = self._findings.why_no_commit(node_id)
            is_ready = node_id in caught_up and self._health.is_examined(node_id) and not obstacle
            is_steady = is_ready and _is_as_good(eligibility, own)
            return Voter(
                node_id,
                eligibility,
                is_heard=node_id in heard or node_id in offers,
                is_caught_up=is_ready,
                match_index=progress.match_index if progress else 0,
                steady_seconds=self._steady_seconds(leader, node_id, is_steady=is_steady),
                obstacle=obstacle,
                offers=offers.get(node_id, ()),
                strikes=self._records.strikes_of(node_id),
                is_passed_over=node_id in self._health.placement.passed_over,
                has_overtaken=node_id in self._records.overtakers,
                given_up=frozenset(self._health.failed_services(node_id)),
                cannot_run=report.cannot_run if report else frozenset(),
                latest=self._health.latest_of(node_id),
                is_rechecking=self._is_rechecking(node_id, own, eligibility),
            )

        others = sorted(raft.log.configuration.voters - {raft.node_id})
        return Picture(
            voter(raft.node_id),
            tuple(map(voter, others)),
            now_ms=self._records.replica.cluster_ms(now),
            failure=failure.cause if failure else None,
            is_only_slow=failure is not None and failure.is_only_slow,
            to_move=frozenset(self._records.to_move),
            companions=self._records.companions,
            has_yielded=self._records.has_yielded,
            has_undeclared_data=self._records.services().has_undeclared_data(),
            is_cheap_to_move=self._records.services().is_cheap_to_move,
            onward=self._onward(),
        )

    def _heard(self, leader: Leader) -> frozenset[str]:
        """Return the members to which this leader has a link that is good enough to lead with."""
        now = self._clock.now()
        heard = frozenset(self._health.connected())
        # Just after an election, the first answers may still be on their way.
        if now >= leader.began_at + self._raft.options.leader_lease:
            heard &= followers.counting(self._raft, now)
        # A slow disk is worth waiting for, but a stalled one is not.
        heard |= self._results.storing_the_term().difference(self._findings.own.stalled)
        too_far = followers.late(self._raft, TOO_FAR_ANSWERS)
        return heard.difference(self._findings.own.black_holes, too_far)

    def _steady_seconds(self, leader: Leader, node_id: str, *, is_steady: bool) -> float:
        """A cut between two pictures changes `heard_since`, and so restarts the stopwatch too."""
        progress = leader.progress.get(node_id)
        spell = [progress.heard_since] if is_steady and progress else None
        return self._timers.held(("steady", node_id), spell)

    def _is_rechecking(self, node_id: str, own: Eligibility, other: Eligibility) -> bool:
        """A check that hangs must not hold up a switchover, so the wait is limited."""
        is_open = not self._health.are_comparable(node_id, self._raft.node_id)
        seconds = self._timers.held(("recheck", node_id), (own, other) if is_open else None)
        return is_open and seconds < RECHECK_SECONDS

    def _onward(self) -> str:
        """If the target of a detour does not catch up, this node makes its own choice after all."""
        onward = self._records.onward
        return onward if self._timers.held("onward", onward) < CATCH_UP_SECONDS else ""


def _is_as_good(voter: Eligibility, leader: Eligibility) -> bool:
    """Return whether the voter's present health counts towards its `steady_seconds`."""
    if voter.holds_data:
        return voter.health >= leader.health
    is_behind_for_weighted_check = voter.failed.weight > 0 and voter.priority <= leader.priority
    return voter.fitness >= leader.fitness and not is_behind_for_weighted_check
