"""Decides whether the lead should move, and to whom (docs/design/leadership.md).

`decide` is a pure function of a `Picture`, which is the leader's own view and may be stale. No
decision can make two nodes serve, since that is up to Raft and the tenures. The lead moves only to
a voter that would do better, and a voter that has failed waits for longer each time. So the lead
cannot circulate.

There are two ways to move. A *switchover* stops the services in order and commits that, so it needs
a leader that works. A leader that fails *resigns* instead, which needs nothing but one message.
"""

import math

from nefia.api.remarks import Cause, causes
from nefia.node.placement.picture import Move, Picture, Stay, Voter
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks, successor_among
from nefia.state.cluster.placement import FIRST_FAILBACK_MS, FIRST_SUSPICION_MS, MAX_SUSPICION_MS

NOW = 0.0
NEVER = math.inf
MAX_STEADY_SECONDS = 30.0
"""The longest that an unfit voter which keeps failing must stay better than an unfit leader."""

_ELIGIBLE = Eligibility(Ability.SUSPECT).fitness
_FIT = Eligibility(Ability.FIT).fitness


def decide(picture: Picture) -> Move | Stay:
    """Return what the leader should do now. The first case that applies decides."""
    voters = picture.voters
    if resignation := _resignation(picture, voters):
        return resignation
    if picture.leader.obstacle:
        return Stay()  # A switchover would stop the services, and then fail to commit.
    if second_hop := _end_of_detour(picture, voters):
        return second_hop
    return _switchover(picture, _candidates(picture, voters))


def _best(voters: list[Voter], *, by_log: bool = False) -> Voter | None:
    """Return the best voter by `leader_preference.rank`. Among equals, the lowest id goes first.

    With `by_log`, the longest log goes first among equals.
    """
    matched = {voter.node_id: voter.match_index if by_log else 0 for voter in voters}
    node_id = successor_among(matched, {voter.node_id: voter.eligibility for voter in voters})
    return next((voter for voter in voters if voter.node_id == node_id), None)


# A leader that fails resigns.


def _resignation(picture: Picture, voters: list[Voter]) -> Move | None:
    """Resign for the best voter that has shown that it would do better, if this leader fails."""
    if picture.failure is None:
        return None
    if picture.is_only_slow:
        successors = _successors_of_slow_leader(picture, voters)
    else:
        successors = _successors_of_failing_leader(picture, voters)
    # The successor gets no more entries from this leader, and needs a long log to be elected.
    best = _best(successors, by_log=True)
    return Move(best, picture.failure, is_resignation=True) if best else None


def _successors_of_failing_leader(picture: Picture, voters: list[Voter]) -> list[Voter]:
    """Return the voters whose majority has a node that is eligible, or no worse than the leader.

    Otherwise the services could not follow. A leader with a stalled disk keeps running them rather
    than resign for a witness and a drained server. Past strikes and drift exclude nobody here.
    """
    enough = min(picture.leader.eligibility.fitness, _ELIGIBLE)
    return [voter for voter in voters if voter.offers >= enough]


def _successors_of_slow_leader(picture: Picture, voters: list[Voter]) -> list[Voter]:
    """Return the voters for which a leader with a slow but working disk resigns.

    Its services run and its changes commit, which is better than a quick server whose link may
    still flap. So it takes a server that is fit, and has recovered from any recent strike.

    The holder of data stays, since quicker changes are not worth an outage of its services.
    """
    if picture.leader.eligibility.holds_data:
        return []
    recovered = [voter for voter in voters if _has_recovered(voter, picture.now_ms)]
    if not any(voter.eligibility.ability is Ability.FIT for voter in recovered):
        return []
    return [voter for voter in recovered if voter.offers >= _FIT]


def _has_recovered(voter: Voter, now_ms: int) -> bool:
    """Return whether the voter has no recent strike, or has been steady for its failback delay."""
    if not voter.strikes.counted(now_ms):
        return True
    return voter.steady_seconds >= voter.strikes.failback_delay_ms(now_ms) / 1000


# A leader in the middle of a detour passes the lead on.


def _end_of_detour(picture: Picture, voters: list[Voter]) -> Move | Stay | None:
    """Follow the previous leader's choice.

    This node's own choice might be the previous leader again, whose reasons it does not know.
    """
    for voter in voters:
        if voter.node_id == picture.onward:
            if not voter.is_caught_up:
                return Stay(voter)
            return Move(voter, causes.DetourCompleted(voter.node_id))
    return None


# Any other leader switches over, once a better voter has waited for long enough.


def _candidates(picture: Picture, voters: list[Voter]) -> list[Voter]:
    """Return the voters that may receive a switchover at all."""
    able = [
        voter
        for voter in voters
        if not voter.obstacle and not _fails_can_run_too(picture.leader, voter)
    ]
    # A voter with configuration drift would undo a change, so it is the last resort. For the
    # services with data, their holder is the only one.
    without_drift = [it for it in able if it.eligibility.holds_data or not it.eligibility.drift]
    has_choice = any(voter.eligibility.ability.is_eligible for voter in without_drift)
    if picture.has_trouble and not has_choice:
        return able
    return without_drift


def _switchover(picture: Picture, candidates: list[Voter]) -> Move | Stay:
    """Switch over to the best of the candidates whose wait is over, if one of them is ready."""
    waits = {voter.node_id: seconds_until_switchover(picture, voter) for voter in candidates}
    seconds = min(waits.values(), default=NEVER)
    if seconds == NEVER:
        return Stay(None, NEVER)
    first_in_line = [voter for voter in candidates if waits[voter.node_id] == seconds]
    first_in_line = _without_fresh_strike(picture, first_in_line)
    best = _best_ready(first_in_line)
    if best is None:
        return Stay(_best(first_in_line), seconds)
    if seconds > NOW:
        return Stay(best, seconds)
    if best.is_rechecking and _is_better_only_by_can_run(picture.leader, best):
        return Stay(best)  # Its next run may show that it shares the failure.
    cause = _cause_of_switchover(picture.leader, best)
    if best.via:
        return Move(best, causes.DetourBegun(best.node_id, best.via, cause))
    return Move(best, cause)


def _best_ready(voters: list[Voter]) -> Voter | None:
    """Return the best voter that has caught up, or else the best that a detour reaches."""
    caught_up = [voter for voter in voters if voter.is_caught_up]
    by_detour = [voter for voter in voters if voter.via]
    return _best(caught_up or by_detour)


def _without_fresh_strike(picture: Picture, voters: list[Voter]) -> list[Voter]:
    """Narrow the choice to steadier voters, if the best ready voter has just failed.

    Suppose that a server's link flaps, and the witness has taken over. That server has caught up at
    once, while the other one is still writing to its slow disk. The slow server is worth the wait.
    """
    best = _best_ready(voters)
    if best is None:
        return voters
    has_just_failed = picture.now_ms < best.strikes.at_ms + FIRST_SUSPICION_MS
    if not has_just_failed:
        return voters
    steadier = [
        voter
        for voter in voters
        if voter.strikes.at_ms < best.strikes.at_ms
        and voter.eligibility.fitness >= best.eligibility.fitness
    ]
    return steadier or voters


def _cause_of_switchover(leader: Voter, successor: Voter) -> Cause:
    """Return the reason that the history gives for the switchover."""
    own = leader.eligibility
    other = successor.eligibility
    if other.holds_data and other.health == own.health:
        return causes.HoldsData(successor.node_id)
    if own.fitness == other.fitness and own.ability is not Ability.SUSPECT:
        if own.failed.weight > other.failed.weight:
            return causes.PriorityLowered(leader.node_id, own.lowered_by, own.priority)
        return causes.HigherPriority(successor.node_id)
    cause = own.cause or causes.ServiceNotWorking()
    if own.ability is other.ability is Ability.UNFIT:
        return causes.FailsFewerChecks(successor.node_id, cause)
    return cause


# How long a candidate waits.


def seconds_until_switchover(picture: Picture, voter: Voter) -> float:
    """Return how long the leader waits before it switches over to `voter`, or NEVER."""
    if _stays_with_data(picture, voter):
        return NEVER
    return min(_wait_for_holder(picture, voter), _wait_by_fitness(picture, voter))


def _stays_with_data(picture: Picture, voter: Voter) -> bool:
    """The leader holds data, so a move stops some services for certain, or leaves files behind.

    Only a check that the voter passes is worth that, or `on_failure: yield`. A priority is not, and
    nor is the mere chance that a failed service works elsewhere. A service that yields may fail on
    every node, so it tries a voter again only once that voter's strikes have expired.
    """
    leader = picture.leader.eligibility
    has_data = leader.holds_data or picture.has_undeclared_data
    if not has_data or voter.eligibility.health > leader.health:
        return False
    return not picture.has_yielded or voter.strikes.counted(picture.now_ms) > 0


def _wait_for_holder(picture: Picture, voter: Voter) -> float:
    """The voter holds data, for which some services wait. A move interrupts all the others.

    So after a planned absence it returns at once, but after a failure it has to prove itself. That
    wait gains nothing if a service has just yielded on this leader too.

    The back-off protects the services that run meanwhile. If those are only the virtual IP of the
    site that is down, a long wait protects nothing, and so the holder's strikes do not add up.
    """
    holder = voter.eligibility
    if not holder.holds_data or holder.ability < Ability.UNFIT:
        return NEVER
    if holder.health < picture.leader.eligibility.health:
        return NEVER
    if voter.strikes.has_left_in_order or not voter.strikes.counted(picture.now_ms):
        return NOW
    if picture.has_yielded and picture.leader.strikes.suspect_until_ms > picture.now_ms:
        return NOW
    if picture.is_cheap_to_move:
        return _wait_until_steady(voter, FIRST_FAILBACK_MS / 1000)
    return _wait_until_steady(voter, _limited_delay(picture, voter))


def _wait_by_fitness(picture: Picture, voter: Voter) -> float:
    leader = picture.leader.eligibility
    candidate = voter.eligibility
    if candidate.fitness < leader.fitness:
        return NEVER
    if candidate.fitness > leader.fitness:
        return _wait_for_fitter_voter(picture, voter)
    if leader.ability < Ability.UNFIT:
        return NEVER  # Both are witnesses, or both are drained.
    if leader.ability is Ability.SUSPECT:
        return _wait_among_suspect(picture, voter)
    return _wait_for_higher_priority(picture, voter)


def _wait_for_fitter_voter(picture: Picture, voter: Voter) -> float:
    """A fitter voter takes over at once, whatever its past, with three exceptions."""
    leader = picture.leader.eligibility
    if leader.ability is voter.eligibility.ability is Ability.UNFIT:
        return _wait_among_unfit(picture, voter)
    if picture.has_trouble:
        return NOW
    if isinstance(leader.cause, causes.ClockWrong):
        return _wait_for_right_clock(picture, voter)
    return _wait_for_suspect_leader(picture, voter)


def _wait_among_unfit(picture: Picture, voter: Voter) -> float:
    """Both fail checks, and the voter fails fewer. If its checks flap, that may not last.

    So from its second strike on, it must have been the better one for 4 s, then 8 s, and so on.
    """
    steady_for = min(2.0 ** voter.strikes.counted(picture.now_ms), MAX_STEADY_SECONDS)
    return min(_wait_until_steady(voter, steady_for), _back_off(picture, voter))


def _wait_for_right_clock(picture: Picture, voter: Voter) -> float:
    """The leader's clock is behind, but its services run. That is not worth a risk."""
    if voter.is_passed_over:
        return NEVER
    if voter.strikes.counted(picture.now_ms):
        return _wait_for_failback(picture, voter)
    return NOW


def _wait_for_suspect_leader(picture: Picture, voter: Voter) -> float:
    """The leader is suspect, but nothing has failed on it. It may still be starting its services.

    Suppose that the voter has just lost the lead because its link flaps. It is fit, since a cut
    makes nobody suspect, and yet it must not get the lead straight back. It waits until its strike
    is as old as its failback delay.
    """
    if not voter.strikes.counted(picture.now_ms):
        return NOW
    delay_ms = voter.strikes.failback_delay_ms(picture.now_ms)
    return max((voter.strikes.at_ms + delay_ms - picture.now_ms) / 1000, NOW)


def _wait_among_suspect(picture: Picture, voter: Voter) -> float:
    """Both are suspect. The only reason to move is that a failed service may work on the voter.

    A hub without its name server is better than no hub, so the vital services decide first.
    """
    is_suspect_for_recent_strike = voter.strikes.suspect_until_ms > picture.now_ms
    if picture.has_yielded and not is_suspect_for_recent_strike:
        return NOW
    fail_here = picture.leader.given_up - picture.companions
    fail_there = voter.given_up - picture.companions
    if not fail_there.issubset(fail_here):
        return NEVER  # A service that works here fails there, so the two would take turns for ever.
    if picture.to_move & (fail_here - fail_there):
        return NOW
    return _wait_for_companion(picture, voter)


def _wait_for_companion(picture: Picture, voter: Voter) -> float:
    """No vital service decides between two suspect nodes, so a failed companion may."""
    fail_here = picture.leader.given_up & picture.companions
    cannot_run_here = fail_here & picture.leader.cannot_run
    cannot_run_there = fail_here & voter.cannot_run
    fail_there = (voter.given_up & picture.companions) | cannot_run_there
    if not fail_there.issubset(fail_here):
        return NEVER
    if picture.to_move & (fail_here - fail_there):
        return NOW
    # It has failed on both. But a voter that has only given up on it may have recovered.
    worth_another_try = picture.to_move & (cannot_run_here - cannot_run_there)
    if worth_another_try and cannot_run_there.issubset(cannot_run_here):
        return _back_off(picture, voter)
    return NEVER


def _wait_for_higher_priority(picture: Picture, voter: Voter) -> float:
    """Both are fit, or equally unfit. Only a higher priority is a reason to move."""
    leader = picture.leader.eligibility
    candidate = voter.eligibility
    if candidate.priority <= leader.priority or voter.is_passed_over:
        return NEVER
    if leader.failed.weight > candidate.failed.weight:
        return _wait_after_weighted_check(picture, voter)
    if leader.ability is Ability.UNFIT:
        return NEVER  # The services would be interrupted, and run no better afterwards.
    return _wait_for_failback(picture, voter)


def _wait_for_failback(picture: Picture, voter: Voter) -> float:
    """Nothing is wrong with the leader, so the voter has to prove itself first."""
    return _wait_until_steady(voter, voter.strikes.failback_delay_ms(picture.now_ms) / 1000)


def _wait_after_weighted_check(picture: Picture, voter: Voter) -> float:
    """The leader fails more weighted checks than the voter, so the voter would serve better.

    If the leader's failure has just put the voter first, the voter takes over at once, unless it
    keeps failing itself. If the voter has come first by recovering, it has to prove itself.
    """
    back_off = _back_off(picture, voter)
    if voter.has_overtaken and back_off == NOW:
        return NOW
    until_steady = _wait_until_steady(voter, _limited_delay(picture, voter))
    if picture.leader.eligibility.ability is Ability.UNFIT:
        return max(until_steady, back_off)
    return until_steady


def _wait_until_steady(voter: Voter, seconds: float) -> float:
    """Return the time until the voter has been steady for `seconds`."""
    return max(seconds - voter.steady_seconds, NOW)


def _back_off(picture: Picture, voter: Voter) -> float:
    """Return the rest of a delay that begins at the voter's last strike. One strike is forgiven."""
    if voter.strikes.counted(picture.now_ms) <= 1:
        return NOW
    seconds_since_strike = (picture.now_ms - voter.strikes.at_ms) / 1000
    return max(_limited_delay(picture, voter) - seconds_since_strike, NOW)


def _limited_delay(picture: Picture, voter: Voter) -> float:
    """Return the failback delay, but at most ten minutes, for a voter that would serve better."""
    return min(voter.strikes.failback_delay_ms(picture.now_ms), MAX_SUSPICION_MS) / 1000


# A `can_run` that fails on all nodes moves nothing.


def _fails_can_run_too(leader: Voter, voter: Voter) -> bool:
    """Return whether the voter only seems better, because its last `can_run` went no better.

    Either the voter is about to fail the same checks, or the leader is about to pass them again.
    """
    if not _is_better_only_by_can_run(leader, voter):
        return False
    by_weight = leader.eligibility.fitness == voter.eligibility.fitness
    return not fails_less(voter.latest, leader.latest, by_weight=by_weight)


def _is_better_only_by_can_run(leader: Voter, voter: Voter) -> bool:
    """Return whether the voter's only advantage is that it fails fewer `can_run` checks."""
    if leader.eligibility.ability < Ability.UNFIT:
        return False  # A witness or a drained node serves nothing, whatever its checks say.
    if voter.via:
        return False  # Without a link, the two cannot compare their runs.
    here = leader.eligibility.failed
    there = voter.eligibility.failed
    if leader.eligibility.fitness == voter.eligibility.fitness:
        return here.weight > there.weight
    are_otherwise_equal = here.fatal == there.fatal and here.obstacles == there.obstacles
    return are_otherwise_equal and here.can_run > there.can_run


def fails_less(one: FailedChecks | None, other: FailedChecks | None, *, by_weight: bool) -> bool:
    """Return whether the last runs of `can_run` went better on one node than on the other.

    `by_weight` compares the weighted checks, instead of the checks that make a node unfit.
    If a node reports no runs, nothing suggests a shared failure, and the answer is True.
    """
    if one is None or other is None:
        return True
    if by_weight:
        return one.weight < other.weight
    return one.can_run < other.can_run
