"""The rule for who leads, over random pictures and in single cases."""

import math
from itertools import pairwise, product
from random import Random

import pytest
from attrs import evolve

from nefia.api.remarks import causes
from nefia.node.placement.picture import Move, Picture, Stay, Voter
from nefia.node.placement.rule import NEVER, decide, seconds_until_switchover
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks
from nefia.state.cluster.placement import STRIKE_EXPIRY_MS, Strikes

pytestmark = pytest.mark.slow

FIT, UNFIT = Eligibility(), Eligibility(Ability.UNFIT)
STALLED = causes.WriteStalled()
NOW_MS = 10_000_000
DNS = frozenset("de")
"""The companions among the services, whose names are letters."""


def decision(own, *others, **facts):
    return decide(Picture(Voter("a", own), others, **facts))


def leaders_from(first, voters):
    """Follow the moves while nothing else changes, until one returns to an earlier leader."""
    path = [first]
    while path.count(leader := path[-1]) == 1:
        others = tuple(it for it in voters if it is not leader)
        move = decide(Picture(leader, others, NOW_MS, to_move=leader.given_up, companions=DNS))
        if isinstance(move, Stay):
            break
        path.append(next(it for it in voters if it.node_id == move.to.node_id))
    return path


def random_voter(random, node_id):
    ability = random.choice([*Ability, Ability.UNFIT, Ability.SUSPECT, Ability.FIT])
    failed = FailedChecks(*(random.choice([0, 0, 1]) for _ in range(4)))
    drift = random.choice(["", "", "services"])
    return Voter(
        node_id,
        Eligibility(ability, random.choice([40, 50, 60]), drift=drift, failed=failed),
        is_heard=random.random() < 0.9,
        is_caught_up=random.random() < 0.9,
        obstacle=causes.NoWorkingMajority(node_id) if random.random() < 0.1 else None,
        offers=random.choice([(), UNFIT.fitness, FIT.fitness]),
        steady_seconds=random.choice([0, 20, 1000]),
        strikes=Strikes(random.randrange(4), NOW_MS - random.choice([0, 900_000])),
        is_passed_over=random.random() < 0.2,
        has_overtaken=random.random() < 0.2,
        given_up=frozenset(random.sample("xy", random.randrange(3) * (ability is Ability.SUSPECT))),
    )


def random_clusters():
    random = Random(1)
    for _ in range(2000):
        yield [random_voter(random, name) for name in "abcde"[: random.randint(2, 5)]]


def test_the_lead_never_circulates_and_goes_only_to_ready_voters():
    moves = 0
    for voters in random_clusters():
        path = leaders_from(voters[0], voters)
        assert len({it.node_id for it in path}) == len(path)
        assert all(it.is_heard and it.is_caught_up and not it.obstacle for it in path[1:])
        fitness = [it.eligibility.fitness for it in path]
        assert fitness == sorted(fitness)
        moves += len(path) - 1
    assert moves > 500


@pytest.mark.release
def test_the_lead_ends_on_the_holder_of_data_unless_another_voter_is_healthier():
    random = Random(3)
    returns = 0
    for _ in range(2000):
        drawn = [random_voter(random, name) for name in "abc"]
        ready = {"is_heard": True, "is_caught_up": True, "obstacle": None, "steady_seconds": 1000}
        voters = [evolve(it, **ready) for it in drawn]
        holder = evolve(voters[0], eligibility=evolve(voters[0].eligibility, holds_data=True))
        voters[0] = holder
        path = leaders_from(random.choice(voters), voters)
        assert len({it.node_id for it in path}) == len(path)
        health = holder.eligibility.health
        is_healthiest = all(it.eligibility.health <= health for it in voters)
        if is_healthiest and holder.eligibility.ability.is_eligible:
            assert path[-1] is holder
            returns += len(path) > 1
    assert returns > 500


def test_failed_services_never_circulate_and_never_move_to_where_none_of_them_can_run():
    random = Random(2)

    def some_services():
        return frozenset(random.sample("xyde", random.randrange(5)))

    moves = 0
    for _ in range(2000):
        voters = []
        for name in "abc":
            given_up = some_services()
            eligibility = SUSPECT if given_up else FIT
            cannot_run = some_services() & DNS
            voters.append(Voter(name, eligibility, given_up=given_up, cannot_run=cannot_run))
        path = leaders_from(voters[0], voters)
        assert len({it.node_id for it in path}) == len(path)
        for old, new in pairwise(path):
            assert old.given_up - new.cannot_run
            assert new.given_up - DNS <= old.given_up
        moves += len(path) - 1
    assert moves > 500


def test_an_ineligible_leader_makes_way_for_any_sound_voter():
    for leader, *others in random_clusters():
        if not (leader.eligibility.ability.is_eligible or leader.obstacle):
            sound = Voter("z", FIT, strikes=Strikes(9, NOW_MS), is_passed_over=True)
            move = decide(Picture(leader, (*others, sound), NOW_MS))
            if isinstance(move, Stay):  # For a while, one that has not just failed goes first.
                assert move.awaited.eligibility.ability is Ability.FIT
                assert move.awaited.strikes.at_ms < NOW_MS
                move = decide(Picture(leader, (*others, sound), NOW_MS + 15_000))
            assert isinstance(move, Move)
            assert move.to.eligibility.ability is Ability.FIT


@pytest.mark.parametrize("own", Ability)
def test_one_move_reaches_the_best_node(own):
    for abilities, priorities in product(product(Ability, repeat=2), product((40, 50), repeat=3)):
        ranks = list(zip((own, *abilities), priorities, strict=True))
        voters = [Voter(str(n), Eligibility(*it), steady_seconds=20) for n, it in enumerate(ranks)]
        path, (ability, priority) = leaders_from(voters[0], voters), max(ranks)
        assert len(path) <= 2
        assert path[-1].eligibility.ability is ability
        if ability is Ability.FIT:
            assert path[-1].eligibility.priority == priority
        elif own is ability:
            assert len(path) == 1


def test_a_lagging_voter_is_passed_over_or_awaited():
    lagging, suspect = Voter("b", FIT, is_caught_up=False), Voter("c", Eligibility(Ability.SUSPECT))
    assert decision(UNFIT, lagging, suspect).to == suspect
    assert decision(UNFIT, lagging) == Stay(lagging)


@pytest.mark.parametrize(("strikes", "seconds"), [(0, 15), (1, 15), (2, 60), (3, 120), (7, 1920)])
def test_a_priority_counts_only_after_the_failback_delay(strikes, seconds):
    early = Voter(
        "b", Eligibility(priority=80), strikes=Strikes(strikes), steady_seconds=seconds - 1
    )
    assert decision(FIT, early) == Stay(early, 1)
    due = evolve(early, steady_seconds=seconds)
    assert decision(FIT, due) == Move(due, causes.HigherPriority("b"))
    assert decision(FIT, evolve(due, is_passed_over=True)) == Stay(None, math.inf)


def test_drift_is_the_last_resort():
    drifted = Voter("b", Eligibility(priority=90, drift="services"), steady_seconds=20)
    assert isinstance(decision(FIT, drifted), Stay)
    assert isinstance(decision(UNFIT, drifted, Voter("c", FIT, is_caught_up=False)), Stay)
    assert decision(UNFIT, drifted).to == drifted


@pytest.mark.parametrize("ability", Ability)
def test_a_failing_leader_resigns_only_if_the_services_can_follow(ability):
    witness = Voter("b", Eligibility(Ability.WITNESS), offers=Eligibility(ability).fitness)
    resigns = decision(FIT, witness, failure=STALLED) == Move(witness, STALLED, is_resignation=True)
    assert resigns == ability.is_eligible
    assert isinstance(decision(FIT, witness), Stay)
    assert isinstance(decision(FIT, Voter("b", FIT), failure=STALLED), Stay)


# The waits, in the order of docs/design/leadership.md.

SUSPECT = Eligibility(Ability.SUSPECT)
CLOCK_BEHIND = Eligibility(Ability.SUSPECT, cause=causes.ClockWrong(-90))
LOWERED = Eligibility(priority=30, failed=FailedChecks(weight=50))
LACKS_A_FILE = Eligibility(Ability.UNFIT, failed=FailedChecks(obstacles=1))
ONE_STRIKE, TWO_STRIKES, MANY_STRIKES = (Strikes(count, NOW_MS) for count in (1, 2, 9))
EXPIRED_STRIKES = Strikes(9, NOW_MS - STRIKE_EXPIRY_MS)


@pytest.mark.parametrize(
    ("own", "voter", "seconds"),
    [
        (FIT, Voter("b", evolve(SUSPECT, priority=90)), NEVER),
        (LACKS_A_FILE, Voter("b", UNFIT, strikes=ONE_STRIKE), 0),
        (LACKS_A_FILE, Voter("b", UNFIT, strikes=TWO_STRIKES), 4),
        (LACKS_A_FILE, Voter("b", UNFIT, strikes=MANY_STRIKES), 30),
        (CLOCK_BEHIND, Voter("b", FIT), 0),
        (CLOCK_BEHIND, Voter("b", FIT, strikes=ONE_STRIKE), 15),
        (CLOCK_BEHIND, Voter("b", FIT, is_passed_over=True), NEVER),
        (CLOCK_BEHIND, Voter("b", FIT, strikes=EXPIRED_STRIKES), 0),
        (LACKS_A_FILE, Voter("b", UNFIT, strikes=EXPIRED_STRIKES), 0),
        (SUSPECT, Voter("b", FIT), 0),
        (SUSPECT, Voter("b", FIT, strikes=Strikes(1, NOW_MS - 5_000)), 10),
        (SUSPECT, Voter("b", FIT, strikes=TWO_STRIKES), 60),
        (SUSPECT, Voter("b", FIT, strikes=EXPIRED_STRIKES), 0),
        (UNFIT, Voter("b", SUSPECT, strikes=MANY_STRIKES, is_passed_over=True), 0),
        (Eligibility(Ability.DRAINED), Voter("b", Eligibility(Ability.DRAINED, 90)), NEVER),
        (SUSPECT, Voter("b", evolve(SUSPECT, priority=90)), NEVER),
        (LOWERED, Voter("b", FIT, has_overtaken=True, is_passed_over=True), NEVER),
        (LOWERED, Voter("b", FIT, has_overtaken=True, strikes=ONE_STRIKE), 0),
        (LOWERED, Voter("b", FIT, has_overtaken=True, strikes=TWO_STRIKES), 60),
        (LOWERED, Voter("b", FIT), 15),
        (LOWERED, Voter("b", FIT, strikes=MANY_STRIKES), 600),
        (UNFIT, Voter("b", evolve(UNFIT, priority=90)), NEVER),
        (FIT, Voter("b", Eligibility(priority=90), steady_seconds=5), 10),
    ],
)
def test_how_long_a_voter_waits(own, voter, seconds):
    assert seconds_until_switchover(Picture(Voter("a", own), (voter,), NOW_MS), voter) == seconds


def test_a_slow_leader_resigns_only_for_a_fit_server_that_has_recovered():
    def resigns(voter):
        move = decision(FIT, voter, now_ms=NOW_MS, failure=STALLED, is_only_slow=True)
        return isinstance(move, Move)

    flapping = Voter("b", FIT, offers=FIT.fitness, strikes=ONE_STRIKE, steady_seconds=14)
    assert not resigns(flapping)
    assert resigns(evolve(flapping, steady_seconds=15))
    assert not resigns(Voter("b", SUSPECT, offers=SUSPECT.fitness))
    assert decision(FIT, flapping, now_ms=NOW_MS, failure=STALLED).is_resignation
