"""The one rule that decides whether the lead should move, and to whom (docs/design/leadership.md).

It is a pure function of a `Picture`, which is the leader's own view and may be stale. No decision
can make two nodes serve, since that is up to Raft and the tenures. The lead moves only to a voter
that is strictly better, and one that has failed waits for longer each time, so it cannot circulate.
"""

from __future__ import annotations

import math

from attrs import field, frozen

from nefia.api.remarks import Cause, causes
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks, successor_among
from nefia.state.cluster.placement import FIRST_SUSPICION_MS, MAX_SUSPICION_MS, Faults

MAX_STEADY_SECONDS = 30.0
"""The longest that an unfit voter which keeps failing must stay better than an unfit leader."""
_ELIGIBLE, _FIT = Eligibility(Ability.SUSPECT).fitness, Eligibility(Ability.FIT).fitness


@frozen
class Voter:
    """What the leader knows of one voter, or of itself."""

    node_id: str
    eligibility: Eligibility
    is_heard: bool = True
    """It answers the leader, or `via`."""
    via: str = ""
    """The voter that reaches it, if the leader does not."""
    is_caught_up: bool = True
    match_index: int = 0
    obstacle: Cause | None = None
    """Why it could not commit as the leader."""
    offers: tuple[int, ...] = ()
    """The best fitness in a majority that would elect it, and has worked during `Picture.failure`.
    It is empty unless the voter has shown that."""
    steady_seconds: float = 0.0
    """How long it has been caught up and as fit as the leader without a break."""
    faults: Faults = field(factory=Faults)
    is_passed_over: bool = False
    """Its priority is ignored until the next failure, as after an operator's switchover."""
    has_overtaken: bool = False
    """Its priority has been higher ever since a weighted check failed on the leader."""
    given_up: frozenset[str] = frozenset()
    """The services with `on_failure: auto` that it has given up on."""
    latest: FailedChecks | None = None
    """The `can_run` checks whose last run has failed there, if that is known."""
    is_rechecking: bool = False
    """It or the leader has yet to run `can_run` again since the other's results changed."""


@frozen
class Picture:
    """The cluster, as its leader sees it at the cluster time `now_ms`."""

    leader: Voter
    others: tuple[Voter, ...]
    now_ms: int = 0
    failure: Cause | None = None
    """Set if the leader cannot commit, or lapses keep interrupting its services."""
    is_only_slow: bool = False
    """The failure is a disk that works, but more slowly than a majority's."""
    to_move: frozenset[str] = frozenset()
    """The services with `on_failure: auto` that are to be tried on another node."""
    has_yielded: bool = False
    """A service with `on_failure: yield` has failed since all services last ran."""
    onward: str = ""
    """The voter that the previous leader has just chosen, but could not reach."""

    @property
    def has_trouble(self) -> bool:
        """True if the leader is ineligible, or a failed service should move."""
        return bool(self.to_move or self.has_yielded) or self.leader.eligibility.fitness < _ELIGIBLE


@frozen
class Move:
    to: Voter
    cause: Cause
    is_forced: bool = False
    """The leader resigns, since a switchover needs commits and a lease that lasts."""

    def __str__(self) -> str:
        return f"It makes way for {self.to.node_id}: {self.cause}."


@frozen
class Stay:
    awaited: Voter | None = None
    """The voter that would do better, but is not ready, or has to wait for `seconds`."""
    seconds: float = 0.0

    def __str__(self) -> str:
        if self.awaited is None:
            return "It stays, because no other node has shown that it would do better."
        when = f"in about {math.ceil(self.seconds)} s" if self.seconds else "once that is ready"
        return f"It makes way for {self.awaited.node_id} {when}."


def decide(picture: Picture) -> Move | Stay:
    """Return what the leader should do now."""
    leader, voters = picture.leader, [it for it in picture.others if it.is_heard]
    if picture.failure and (best := _best(_proven(picture, voters), by_log=True)):
        return Move(best, picture.failure, is_forced=True)
    if leader.obstacle:
        return Stay()
    # This node's own choice might be the previous leader, whose reasons it does not know.
    if best := _best([it for it in voters if it.node_id == picture.onward]):
        return Move(best, causes.DetourCompleted(best.node_id)) if best.is_caught_up else Stay(best)
    voters = [it for it in voters if not (it.obstacle or _shares_the_failure(leader, it))]
    # A voter with configuration drift would undo a change, so it is the last resort.
    same = [it for it in voters if not it.eligibility.drift]
    if not picture.has_trouble or any(it.eligibility.ability.is_eligible for it in same):
        voters = same
    waits = {it.node_id: max(_wait_seconds(picture, it), 0.0) for it in voters}
    seconds = min(waits.values(), default=math.inf)
    first = [it for it in voters if waits[it.node_id] == seconds < math.inf]
    if best := _best_ready(first):
        first = [it for it in first if _gives_way(picture, best, it)] or first
        best = _best_ready(first)
    if best is None or seconds or (best.is_rechecking and _differs_in_can_run(leader, best)):
        return Stay(best or _best(first), seconds)
    cause = _cause(leader, best)
    return Move(best, causes.DetourBegun(best.node_id, best.via, cause) if best.via else cause)


def _proven(picture: Picture, voters: list[Voter]) -> list[Voter]:
    """Return the voters for which a failing leader resigns. The services must be able to follow."""
    enough = min(picture.leader.eligibility.fitness, _ELIGIBLE)
    if picture.is_only_slow:  # That is better than a server whose own fault may go on.
        enough, voters = _FIT, [it for it in voters if _has_recovered(it, picture.now_ms)]
        if all(it.eligibility.fitness < _FIT for it in voters):
            return []
    return [it for it in voters if it.offers >= enough]


def _has_recovered(voter: Voter, now_ms: int) -> bool:
    delay = voter.faults.failback_delay_ms(now_ms) / 1000
    return not voter.faults.counted(now_ms) or voter.steady_seconds >= delay


def _gives_way(picture: Picture, voter: Voter, to: Voter) -> bool:
    """A voter that has just failed waits for one that is as fit, which may only be slower."""
    is_latest = voter.faults.at_ms > max(to.faults.at_ms, picture.now_ms - FIRST_SUSPICION_MS)
    return is_latest and to.eligibility.fitness >= voter.eligibility.fitness


def _best_ready(voters: list[Voter]) -> Voter | None:
    return _best([it for it in voters if it.is_caught_up] or [it for it in voters if it.via])


def _best(voters: list[Voter], *, by_log: bool = False) -> Voter | None:
    """`by_log` prefers the longer log among equals, for a successor that gets no more entries."""
    matched = {it.node_id: it.match_index if by_log else 0 for it in voters}
    node_id = successor_among(matched, {it.node_id: it.eligibility for it in voters})
    return next((it for it in voters if it.node_id == node_id), None)


def _wait_seconds(picture: Picture, voter: Voter) -> float:
    """Return how long the voter must wait for the lead, or infinity if it is no better."""
    own, other, faults = picture.leader.eligibility, voter.eligibility, voter.faults
    delay = faults.failback_delay_ms(picture.now_ms) / 1000
    failback = math.inf if voter.is_passed_over else delay - voter.steady_seconds
    delay = min(delay, MAX_SUSPICION_MS / 1000)  # The limit, if the voter would serve better.
    back_off = delay - (picture.now_ms - faults.at_ms) / 1000 if faults.count > 1 else 0.0
    if other.fitness > own.fitness:
        if own.ability is other.ability is Ability.UNFIT:
            return min(back_off, min(2.0**faults.count, MAX_STEADY_SECONDS) - voter.steady_seconds)
        still_serves = isinstance(own.cause, causes.ClockWrong) and not picture.has_trouble
        return failback if still_serves and (voter.is_passed_over or faults.count) else 0.0
    if other.fitness < own.fitness or own.ability < Ability.UNFIT:
        return math.inf
    if own.ability is Ability.SUSPECT:
        return 0.0 if _is_worth_trying(picture, voter) else math.inf
    if other.priority <= own.priority or voter.is_passed_over:
        return math.inf
    if own.failed.weight <= other.failed.weight:
        return failback if own.ability is Ability.FIT else math.inf
    if voter.has_overtaken and back_off <= 0:
        return 0.0
    return max(delay - voter.steady_seconds, back_off if own.ability is Ability.UNFIT else 0.0)


def _is_worth_trying(picture: Picture, voter: Voter) -> bool:
    """Return whether the voter is suspect only for reasons that do not concern this failure."""
    if picture.has_yielded and voter.faults.suspect_until_ms <= picture.now_ms:
        return True
    # If it has given up on a service that works here, the two would take turns for ever.
    here, there = picture.leader.given_up, voter.given_up
    return there < here and not picture.to_move.isdisjoint(here - there)


def _differs_in_can_run(leader: Voter, voter: Voter) -> bool:
    """Return whether only the results of `can_run` make the voter better."""
    own, other = leader.eligibility, voter.eligibility
    here, there = own.failed, other.failed
    if own.ability < Ability.UNFIT or voter.via:
        return False
    if own.fitness == other.fitness:
        return here.weight > there.weight
    starts_the_same = (here.fatal, here.obstacles) == (there.fatal, there.obstacles)
    return starts_the_same and here.can_run > there.can_run


def _shares_the_failure(leader: Voter, voter: Voter) -> bool:
    """Return whether the voter is about to fail the same checks, or the leader to pass them."""
    by_weight = leader.eligibility.fitness == voter.eligibility.fitness
    is_better = fails_less(voter.latest, leader.latest, by_weight=by_weight)
    return _differs_in_can_run(leader, voter) and not is_better


def fails_less(one: FailedChecks | None, other: FailedChecks | None, *, by_weight: bool) -> bool:
    """Compare the last runs of two nodes' `can_run`. A node without any is taken at its word."""
    if one is None or other is None:
        return True
    return one.weight < other.weight if by_weight else one.can_run < other.can_run


def _cause(leader: Voter, to: Voter) -> Cause:
    own, other = leader.eligibility, to.eligibility
    is_by_priority = own.fitness == other.fitness and own.ability is not Ability.SUSPECT
    if is_by_priority and own.failed.weight > other.failed.weight:
        return causes.PriorityLowered(leader.node_id, own.lowered_by, own.priority)
    if is_by_priority:
        return causes.HigherPriority(to.node_id)
    cause = own.cause or causes.ServiceNotWorking()
    are_unfit = own.ability is other.ability is Ability.UNFIT
    return causes.FailsFewerChecks(to.node_id, cause) if are_unfit else cause
