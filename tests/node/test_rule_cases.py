"""Whom the rule chooses and which cause it gives, case by case (docs/design/leadership.md)."""

import pytest
from attrs import evolve

from nefia.api.remarks import causes
from nefia.node.placement.picture import Move, Picture, Stay, Voter
from nefia.node.placement.rule import NEVER, decide, fails_less, seconds_until_switchover
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks
from nefia.state.cluster.placement import Strikes

NOW_MS = 10_000_000
NOBODY = Stay(None, NEVER)
DOWN = causes.ChecksFail("eth0 is down")
STALLED = causes.WriteStalled()
PASSES = FailedChecks()
CAN_RUN = FailedChecks(can_run=1)
WEIGHT = FailedChecks(weight=20)

FIT = Eligibility()
SUSPECT = Eligibility(Ability.SUSPECT)
WITNESS = Eligibility(Ability.WITNESS, cause=causes.IsWitness())
LINK_DOWN = Eligibility(Ability.UNFIT, cause=DOWN, failed=FailedChecks(obstacles=1))
CANNOT_RUN = Eligibility(Ability.UNFIT, cause=DOWN, failed=CAN_RUN)
LOWERED = Eligibility(priority=30, failed=WEIGHT, lowered_by="db")


def picture(leader, *others, **facts):
    leader = leader if isinstance(leader, Voter) else Voter("a", leader)
    return Picture(leader, others, NOW_MS, **facts)


def decision(*voters, **facts):
    return decide(picture(*voters, **facts))


def wait(leader, voter, **facts):
    return seconds_until_switchover(picture(leader, voter, **facts), voter)


def strikes(count, seconds_ago=0):
    return Strikes(count, NOW_MS - round(seconds_ago * 1000))


@pytest.mark.parametrize(
    ("own", "other", "cause"),
    [
        (LINK_DOWN, FIT, DOWN),
        (WITNESS, LINK_DOWN, causes.IsWitness()),
        (SUSPECT, FIT, causes.ServiceNotWorking()),
        (SUSPECT, SUSPECT, causes.ServiceNotWorking()),
        (LINK_DOWN, CANNOT_RUN, causes.FailsFewerChecks("b", DOWN)),
        (LOWERED, FIT, causes.PriorityLowered("a", "db", 30)),
        (LOWERED, evolve(LOWERED, priority=60), causes.HigherPriority("b")),
    ],
)
def test_a_switchover_says_why_it_is_made(own, other, cause):
    voter = Voter("b", other, steady_seconds=15)
    assert decision(own, voter, has_yielded=True) == Move(voter, cause)


def test_the_longer_log_goes_first_only_after_a_resignation():
    short = Voter("b", FIT, match_index=8, offers=FIT.fitness)
    long = Voter("c", FIT, match_index=9, offers=FIT.fitness)
    assert decision(LINK_DOWN, short, long).to == short
    assert decision(FIT, short, long, failure=STALLED).to == long


def test_a_failing_leader_that_is_unfit_resigns_for_a_majority_that_is_no_worse():
    equal = Voter("b", WITNESS, offers=CANNOT_RUN.fitness)
    worse = Voter("b", WITNESS, offers=LINK_DOWN.fitness)
    assert decision(CANNOT_RUN, equal, failure=STALLED) == Move(equal, STALLED, True)
    assert decision(CANNOT_RUN, worse, failure=STALLED) == NOBODY


def test_a_slow_leader_resigns_for_a_witness_only_if_a_fit_server_has_recovered():
    witness = Voter("b", WITNESS, offers=FIT.fitness)
    slow = {"failure": STALLED, "is_only_slow": True}
    assert decision(FIT, witness, Voter("c", FIT), **slow).to == witness
    assert decision(FIT, witness, Voter("c", FIT, strikes=strikes(3, 3600)), **slow).to == witness
    assert decision(FIT, witness, Voter("c", FIT, strikes=strikes(1)), **slow) == NOBODY
    assert decision(FIT, Voter("c", FIT, offers=SUSPECT.fitness), **slow) == NOBODY


def test_the_holder_of_data_resigns_for_a_stalled_disk_but_not_for_a_slow_one():
    holder = Eligibility(holds_data=True)
    quick = Voter("b", FIT, offers=FIT.fitness)
    assert decision(holder, quick, failure=STALLED).to == quick
    assert decision(holder, quick, failure=STALLED, is_only_slow=True) == NOBODY


@pytest.mark.parametrize(
    ("leader", "has_undeclared_data", "seconds"),
    [(FIT, False, 0), (FIT, True, NEVER), (LINK_DOWN, True, 0)],
)
def test_no_priority_leaves_undeclared_data_behind(leader, has_undeclared_data, seconds):
    preferred = Voter("b", evolve(FIT, priority=FIT.priority + 1), steady_seconds=3600)
    assert wait(leader, preferred, has_undeclared_data=has_undeclared_data) == seconds


@pytest.mark.parametrize(("seconds_ago", "seconds"), [(3599, NEVER), (3600, 0)])
def test_the_holder_of_data_yields_only_to_a_voter_without_strikes(seconds_ago, seconds):
    holder = evolve(SUSPECT, holds_data=True)
    voter = Voter("b", FIT, strikes=strikes(1, seconds_ago))
    assert wait(holder, voter, has_yielded=True) == seconds


@pytest.mark.parametrize(
    ("leader", "has_yielded", "seconds"),
    [(SUSPECT, True, 0), (SUSPECT, False, 15), (FIT, True, 15)],
)
def test_the_holder_returns_at_once_if_a_service_yields_here_too(leader, has_yielded, seconds):
    leader = Voter("a", leader, strikes=Strikes(1, NOW_MS, NOW_MS + (leader is SUSPECT)))
    holder = evolve(SUSPECT, holds_data=True)
    voter = Voter("b", holder, strikes=Strikes(1, NOW_MS, NOW_MS + 1), steady_seconds=0)
    assert wait(leader, voter, has_yielded=has_yielded) == seconds


@pytest.mark.parametrize(
    ("count", "is_cheap_to_move", "seconds"),
    [(0, True, 0), (1, True, 10), (4, True, 10), (4, False, 235)],
)
def test_the_holder_backs_off_only_while_there_is_work_to_protect(count, is_cheap_to_move, seconds):
    holder = Voter("b", Eligibility(holds_data=True), strikes=strikes(count), steady_seconds=5)
    assert wait(FIT, holder, is_cheap_to_move=is_cheap_to_move) == seconds


def test_a_leader_that_cannot_commit_begins_no_switchover():
    leader = Voter("a", LINK_DOWN, obstacle=causes.NoWorkingMajority("a"))
    assert decision(leader, Voter("b", FIT), onward="b") == Stay()


def test_a_detour_is_taken_only_if_no_voter_is_ready():
    behind = Voter("b", FIT, via="w", is_caught_up=False)
    assert decision(LINK_DOWN, behind) == Move(behind, causes.DetourBegun("b", "w", DOWN))
    ready = Voter("c", SUSPECT)
    assert decision(LINK_DOWN, behind, ready) == Move(ready, DOWN)


def test_the_middle_of_a_detour_follows_the_choice_of_the_previous_leader():
    best = Voter("b", FIT)
    chosen = Voter("c", SUSPECT)
    lagging = evolve(chosen, is_caught_up=False)
    assert decision(WITNESS, best, chosen, onward="c") == Move(chosen, causes.DetourCompleted("c"))
    assert decision(WITNESS, best, lagging, onward="c") == Stay(lagging)
    assert decision(WITNESS, best, evolve(chosen, is_heard=False), onward="c").to == best


@pytest.mark.parametrize("trouble", [{"to_move": frozenset({"db"})}, {"has_yielded": True}])
def test_only_a_failed_service_moves_an_eligible_leader_to_a_voter_with_drift(trouble):
    drifted = Voter("b", Eligibility(drift="services"))
    assert decision(SUSPECT, drifted) == NOBODY
    assert decision(SUSPECT, drifted, Voter("c", WITNESS), **trouble).to == drifted


def test_the_leader_names_the_voter_that_is_due_first_even_while_it_lags():
    lagging = Voter("b", Eligibility(priority=60), steady_seconds=14.5, is_caught_up=False)
    later = Voter("c", Eligibility(priority=90))
    assert decision(FIT, lagging, later) == Stay(lagging, 0.5)


@pytest.mark.parametrize(
    ("seconds_ago", "slow", "is_awaited"),
    [
        (14.999, Voter("c", FIT), True),
        (15, Voter("c", FIT), False),
        (1, Voter("c", SUSPECT), False),
        (1, Voter("c", FIT, strikes=strikes(1, 2)), True),
        (1, Voter("c", FIT, strikes=strikes(1, 1)), False),
    ],
)
def test_a_slow_server_is_awaited_if_the_ready_one_has_just_failed(seconds_ago, slow, is_awaited):
    flapping = Voter("b", FIT, strikes=strikes(1, seconds_ago))
    slow = evolve(slow, is_caught_up=False)
    expected = Stay(slow) if is_awaited else Move(flapping, causes.IsWitness())
    assert decision(WITNESS, flapping, slow) == expected


@pytest.mark.parametrize(("suspect_ms", "seconds"), [(0, 0), (1, NEVER)])
def test_a_yielded_service_goes_to_a_voter_whose_own_suspicion_has_ended(suspect_ms, seconds):
    voter = Voter("b", SUSPECT, strikes=Strikes(1, 0, NOW_MS + suspect_ms))
    assert wait(SUSPECT, voter, has_yielded=True) == seconds


@pytest.mark.parametrize(
    ("here", "there", "seconds"),
    [("x", "", 0), ("xy", "y", 0), ("x", "x", NEVER), ("x", "y", NEVER), ("xy", "x", NEVER)],
)
def test_a_failed_service_goes_to_a_suspect_voter_where_it_may_work(here, there, seconds):
    leader = Voter("a", SUSPECT, given_up=frozenset(here))
    voter = Voter("b", SUSPECT, given_up=frozenset(there))
    assert wait(leader, voter, to_move=frozenset("x")) == seconds


def test_a_leader_with_a_wrong_clock_hurries_once_a_service_fails():
    behind = Eligibility(Ability.SUSPECT, cause=causes.ClockWrong(-90))
    assert wait(behind, Voter("b", FIT, is_passed_over=True), has_yielded=True) == 0


@pytest.mark.parametrize(
    ("voter", "seconds"),
    [
        (Voter("b", CANNOT_RUN, strikes=strikes(3), steady_seconds=3), 5),
        (Voter("b", CANNOT_RUN, strikes=strikes(2, 59.5)), 0.5),
        (Voter("b", CANNOT_RUN, strikes=strikes(2, 61)), 0),
    ],
)
def test_an_unfit_voter_waits_until_it_is_steady_or_its_strike_is_old(voter, seconds):
    assert wait(LINK_DOWN, voter) == seconds


@pytest.mark.parametrize(
    ("ability", "since_strike", "steady", "seconds"),
    [
        (Ability.FIT, 60, 0, 0),
        (Ability.FIT, 10, 45, 15),
        (Ability.UNFIT, 10, 45, 50),
        (Ability.UNFIT, 45, 10, 50),
    ],
)
def test_a_voter_with_two_strikes_overtakes_after_a_minute(ability, since_strike, steady, seconds):
    voter = Voter(
        "b",
        Eligibility(ability),
        strikes=strikes(2, since_strike),
        steady_seconds=steady,
        has_overtaken=True,
    )
    assert wait(evolve(LOWERED, ability=ability), voter) == seconds


@pytest.mark.parametrize(("own", "failed"), [(CANNOT_RUN, CAN_RUN), (LOWERED, WEIGHT)])
def test_a_can_run_moves_the_lead_only_to_a_voter_whose_last_run_went_better(own, failed):
    leader = Voter("a", own, latest=failed)
    voter = Voter("b", FIT, latest=PASSES, has_overtaken=True)
    rechecking = evolve(voter, is_rechecking=True)
    assert decision(leader, voter).to == voter
    assert decision(leader, rechecking) == Stay(rechecking)
    assert decision(leader, evolve(voter, latest=failed)) == NOBODY
    assert decision(evolve(leader, latest=PASSES), voter) == NOBODY


@pytest.mark.parametrize(
    ("own", "voter"),
    [
        (evolve(CANNOT_RUN, ability=Ability.DRAINED), Voter("b", FIT)),
        (evolve(CANNOT_RUN, failed=FailedChecks(obstacles=1, can_run=1)), Voter("b", FIT)),
        (evolve(CANNOT_RUN, failed=FailedChecks(fatal=1, can_run=1)), Voter("b", FIT)),
        (CANNOT_RUN, Voter("b", FIT, via="c")),
        (SUSPECT, Voter("b", FIT)),
        (FIT, Voter("b", Eligibility(priority=80), steady_seconds=15)),
    ],
)
def test_a_shared_can_run_does_not_hold_up_a_move_that_has_another_reason(own, voter):
    voter = evolve(voter, latest=CAN_RUN, is_rechecking=True)
    assert decision(Voter("a", own, latest=CAN_RUN), voter).to == voter


def test_nothing_suggests_a_shared_failure_if_either_node_reports_no_runs():
    assert fails_less(None, PASSES, by_weight=False)
    assert fails_less(CAN_RUN, None, by_weight=False)


@pytest.mark.parametrize(
    ("decided", "sentence"),
    [
        (Move(Voter("b", FIT), DOWN), "It makes way for b: eth0 is down."),
        (Stay(Voter("b", FIT), 14.2), "It makes way for b in about 15 s."),
        (Stay(Voter("b", FIT)), "It makes way for b once that node is ready."),
        (NOBODY, "It stays, because no other node has shown that it would do better."),
    ],
)
def test_a_decision_reads_as_a_sentence(decided, sentence):
    assert str(decided) == sentence


# A companion whose check fails. `d` is a companion, and `x` and `y` are vital.


def node(name, *, given_up="", cannot_run="", **facts):
    eligibility = SUSPECT if given_up else FIT
    given_up = frozenset(given_up)
    return Voter(name, eligibility, given_up=given_up, cannot_run=frozenset(cannot_run), **facts)


def after_giving_up(leader, *others):
    return decision(leader, *others, to_move=leader.given_up, companions=frozenset("d"))


def test_a_failed_companion_does_not_move_to_a_node_that_cannot_run_it():
    leader = node("a", given_up="d")
    lacking = node("b", cannot_run="d")
    assert after_giving_up(leader, lacking) == NOBODY
    assert after_giving_up(leader, lacking, node("c")).to.node_id == "c"
    assert decision(leader, lacking) == NOBODY, "nor while the leader tries it again"


@pytest.mark.parametrize(
    ("given_up", "has_yielded"), [("x", False), ("xd", False), ("", True), ("d", True)]
)
def test_the_check_of_a_companion_does_not_hold_a_vital_service_back(given_up, has_yielded):
    leader = Voter("a", SUSPECT, given_up=frozenset(given_up))
    facts = {"to_move": leader.given_up, "companions": frozenset("d"), "has_yielded": has_yielded}
    assert decision(leader, node("b", cannot_run="d"), **facts).to.node_id == "b"


def test_an_unfit_leader_makes_way_even_for_a_node_that_cannot_run_its_failed_service():
    leader = Voter("a", LINK_DOWN, given_up=frozenset("d"))
    lacking = node("b", cannot_run="d")
    assert after_giving_up(leader, lacking).to.node_id == "b"


@pytest.mark.parametrize(("count", "seconds"), [(2, 50), (3, 110), (9, 590)])
def test_a_service_returns_to_a_node_that_has_only_given_up_after_its_back_off(count, seconds):
    leader = node("a", given_up="d", cannot_run="d")
    once = node("b", given_up="d", strikes=strikes(1, seconds_ago=10))
    often = evolve(once, strikes=strikes(count, seconds_ago=10))
    assert after_giving_up(leader, once).to == once
    assert after_giving_up(leader, often) == Stay(often, seconds)
    assert after_giving_up(leader, evolve(once, cannot_run=frozenset("d"))) == NOBODY


@pytest.mark.parametrize(
    ("better", "worse"),
    [
        (node("a", given_up="d", cannot_run="d"), node("b", given_up="x")),
        (node("a", given_up="d", cannot_run="d"), node("b", given_up="xd")),
        (node("a", given_up="xd", cannot_run="d"), node("b", given_up="xy")),
    ],
)
def test_vital_services_decide_first(better, worse):
    assert after_giving_up(worse, better).to == better
    assert after_giving_up(better, worse) == NOBODY


def test_nothing_moves_between_nodes_on_which_a_tunnel_and_its_name_server_both_fail():
    assert after_giving_up(node("a", given_up="xd"), node("b", given_up="xd")) == NOBODY
