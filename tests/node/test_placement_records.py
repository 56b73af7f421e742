"""Which strikes the leader records, and when it forgets them (docs/design/leadership.md)."""

import math

import pytest
import trio

from nefia.api.remarks import causes
from nefia.base.errors import NefiaError, NoQuorum
from nefia.node.placement.records import WRITE_SECONDS
from nefia.raft.leader_preference import Ability, Eligibility, FailedChecks
from nefia.state.cluster.placement import (
    CALLED,
    DRAINED,
    NODE,
    PASSED_OVER,
    SERVED,
    STOPPED,
    YES,
    Attempts,
    Strikes,
)
from nefia.state.commands import AcquireTenure, Remember
from nefia.state.records import Refusal
from tests.node.staged import START_MS, StagedNode, configuration_of, seconds_taken

PLAIN = Strikes(1, START_MS)
SUSPECT = Strikes(1, START_MS, START_MS + 15_000)
PASSES = FailedChecks()
FAILS = FailedChecks(can_run=1)


async def leading(*members):
    """Return a node that has begun to lead, and has seen all members healthy."""
    node = StagedNode(*members)
    node.run_everywhere("db")
    await node.records.begin()
    await node.records.update()
    node.replica.committed.clear()
    return node


# Counting.


async def test_failures_within_five_seconds_count_as_one():
    node = StagedNode()
    await node.records.note_strike("b", is_suspect=True)
    await trio.sleep_until(4.999)
    await node.records.note_strike("b", is_suspect=True)
    await node.records.note_strike("b", is_suspect=False)
    assert node.placement.strikes == {"b": SUSPECT}
    await trio.sleep_until(5)
    await node.records.note_strike("b", is_suspect=True)
    assert node.placement.strikes == {"b": Strikes(2, node.now_ms, node.now_ms + 30_000)}


async def test_a_strike_that_turns_out_worse_makes_the_node_suspect_but_counts_once():
    node = StagedNode()
    await node.records.note_strike("b", is_suspect=False)
    await trio.sleep(1)
    await node.records.note_strike("b", is_suspect=False)
    assert node.placement.strikes == {"b": PLAIN}
    await node.records.note_strike("b", is_suspect=True)
    assert node.placement.strikes == {"b": Strikes(1, node.now_ms, node.now_ms + 15_000)}


@pytest.mark.parametrize(("failed", "passed_over"), [("a", set()), ("b", set()), ("c", {"c", "d"})])
async def test_priorities_count_again_after_a_strike_of_the_node_that_serves(failed, passed_over):
    node = StagedNode("abcd")
    node.remember(Remember(SERVED, NODE, "b"), *(Remember(PASSED_OVER, it, YES) for it in "cd"))
    await node.records.note_strike(failed, is_suspect=False)
    assert node.placement.passed_over == passed_over


async def test_a_record_that_cannot_be_written_holds_up_nothing():
    node = StagedNode()
    node.replica.setbacks = [NoQuorum("no majority")]
    await node.records.note_strike("b", is_suspect=True)
    node.replica.commit_seconds = math.inf
    assert await seconds_taken(node.records.note_strike("b", is_suspect=True)) == WRITE_SECONDS
    assert node.placement.strikes == {}


async def test_a_refused_commit_raises_the_refusal():
    node = StagedNode()
    node.replica.setbacks = [Refusal("overloaded", "The state is full.")]
    with pytest.raises(NefiaError, match="The state is full"):
        await node.records.commit(Remember(DRAINED, "b", YES))


# When a leadership begins.


@pytest.mark.parametrize(
    ("is_held", "called", "cause", "strikes"),
    [
        pytest.param(True, "", causes.LeaderEnded("b"), {"b": PLAIN}, id="crash"),
        pytest.param(True, "", causes.ToldToCampaign("b"), {"b": SUSPECT}, id="resignation"),
        pytest.param(False, "a", causes.ToldToCampaign("b"), {}, id="switchover"),
        pytest.param(False, "", causes.LeaderEnded("b"), {}, id="planned stop"),
        pytest.param(False, "c", causes.LeaderGaveUp("b"), {"c": SUSPECT}, id="target not elected"),
        pytest.param(True, "c", causes.LeaderEnded("b"), {"b": PLAIN}, id="crash in switchover"),
    ],
)
async def test_a_new_leader_records_how_it_has_come_to_lead(is_held, called, cause, strikes):
    node = StagedNode()
    node.remember(Remember(SERVED, NODE, "b"), Remember(SERVED, CALLED, called))
    node.replica.service_lease.held = is_held
    node.raft.campaign_cause = cause
    await node.records.begin()
    assert node.placement.strikes == strikes
    assert (node.placement.served, node.placement.called) == ("a", "")


async def test_a_resumed_term_blames_nobody_and_keeps_what_has_failed():
    node = await leading()
    node.replica.apply(AcquireTenure(7))
    node.records.to_move.add("db")
    node.records.has_yielded = True
    await node.records.begin()
    assert node.replica.committed == []
    assert (node.records.to_move, node.records.has_yielded) == ({"db"}, True)
    node.raft.term += 1
    await node.records.begin()
    assert (node.records.to_move, node.records.has_yielded) == (set(), False)


@pytest.mark.parametrize(("called", "onward"), [("a c", "c"), ("b c", ""), ("a", "")])
async def test_only_the_middle_of_a_detour_learns_its_target(called, onward):
    node = StagedNode()
    node.replica.apply(Remember(SERVED, CALLED, called))
    await node.records.begin()
    assert node.records.onward == onward


async def test_an_ineligible_leader_is_recorded_as_serving_only_once_it_does():
    node = StagedNode()
    node.remember(Remember(SERVED, NODE, "b"))
    node.report("a", reason="down")
    node.services.is_serving = False
    await node.records.begin()
    await node.records.update()
    assert node.placement.served == ""
    node.services.is_serving = True
    await node.records.update()
    assert node.placement.served == "a"


@pytest.mark.parametrize(
    ("cause", "strikes"),
    [
        (causes.MajoritySilent(0.5), {"b": SUSPECT}),
        (causes.ServiceNotWorking(), {"b": SUSPECT}),
        (causes.DrainedWithoutSuccessor(), {}),
    ],
)
async def test_a_predecessor_that_never_got_to_serve_is_suspect(cause, strikes):
    node = await leading()
    await node.records.note_resignation("b", cause)
    assert node.placement.strikes == strikes


async def test_one_resignation_is_not_counted_twice():
    node = StagedNode()
    node.remember(Remember(SERVED, NODE, "b"), AcquireTenure(6))
    await node.records.begin()
    await trio.sleep(10)
    await node.records.note_resignation("b", causes.MajoritySilent(0.5))
    assert node.placement.strikes["b"].count == 1


# The leader's own eligibility.


@pytest.mark.parametrize(
    ("has_no_failure", "is_held", "ability"),
    [(True, False, Ability.FIT), (False, True, Ability.FIT), (False, False, Ability.SUSPECT)],
)
async def test_a_leader_whose_services_work_is_not_suspect(has_no_failure, is_held, ability):
    node = StagedNode()
    node.set_strikes("a", SUSPECT)
    node.services.has_no_failure = has_no_failure
    node.services.is_held = is_held
    assert node.records.own.ability is ability


async def test_a_cleared_leader_keeps_its_priority_and_has_neither_cause_nor_drift():
    node = StagedNode()
    node.health.drift_of = lambda name: "services"
    node.report("a", priority=80)
    node.set_strikes("a", SUSPECT)
    assert node.records.own == Eligibility(priority=80)


async def test_working_services_do_not_excuse_a_clock_that_is_behind():
    node = StagedNode()
    node.report("a", clock_ahead_s=-90)
    assert node.records.own.ability is Ability.SUSPECT


# The list of services.


async def test_a_leader_that_drops_a_service_stays_fit_and_records_the_new_list():
    node = await leading()
    node.report("a", services=("web",))
    assert node.records.own.ability is Ability.FIT
    await node.records.update()
    assert node.placement.services == ("web",)


async def test_an_eligible_leader_records_its_services_at_once():
    node = StagedNode()
    node.report("a", services=("db",))
    await node.records.update()
    assert node.placement.services == ("db",)


async def test_a_leader_that_was_eligible_records_its_list_although_a_new_service_fails():
    node = await leading()
    node.report("a", services=("db", "web"), reason="web lacks its file")
    await node.records.update()
    assert node.placement.services == ("db", "web")


async def test_a_leader_that_lacks_a_service_sets_no_standard_until_all_agree():
    node = StagedNode()
    node.run_everywhere("db", "web")
    node.remember(Remember(STOPPED, "db", YES), Remember(STOPPED, "web", YES))
    node.report("a", services=("db",))
    await node.records.update()
    assert node.records.own.ability is Ability.UNFIT
    assert (node.placement.services, node.placement.stopped) == (("db", "web"), {"db", "web"})
    node.report("bc", services=("db",))
    await node.records.update()
    assert (node.placement.services, node.placement.stopped) == (("db",), {"db"})


async def test_a_witness_forgets_no_stopped_service():
    node = StagedNode()
    node.report("a", may_lead=False)
    node.remember(Remember(STOPPED, "db", YES))
    await node.records.update()
    assert node.placement.stopped == {"db"}


async def test_a_removed_member_is_forgotten_and_a_sound_record_is_left_alone():
    node = await leading()
    node.remember(Remember(DRAINED, "c", YES))
    await node.records.update()
    assert node.replica.committed == []
    node.raft.log.configuration = configuration_of("ab")
    await node.records.update()
    assert node.replica.committed == [Remember(DRAINED, "c", "")]


# Failed checks.


@pytest.mark.parametrize("name", "ab")
@pytest.mark.parametrize("failed", [FailedChecks(fatal=1), FailedChecks(obstacles=1)])
async def test_a_member_that_lacks_something_is_blamed_once_even_if_all_do(name, failed):
    node = await leading()
    node.report("abc", reason="down", failed=failed)
    await node.records.update()
    await trio.sleep(10)
    await node.records.update()
    assert node.placement.strikes[name] == SUSPECT


async def test_a_drain_or_a_failure_at_the_start_is_no_strike():
    node = StagedNode()
    node.report("c", is_examined=False)
    await node.records.update()
    node.remember(Remember(DRAINED, "b", YES))
    node.report("c", is_examined=True, reason="down")
    await node.records.update()
    assert node.placement.strikes == {}


@pytest.mark.parametrize(
    ("other", "is_blamed"),
    [
        pytest.param({"latest": PASSES}, True, id="passes"),
        pytest.param({}, True, id="has no can_run"),
        pytest.param({"latest": PASSES, "reason": "no guard"}, True, id="passes, though unfit"),
        pytest.param({"latest": FAILS}, False, id="fails too"),
        pytest.param({"may_lead": False}, False, id="is a witness"),
        pytest.param({"reason": "no guard"}, False, id="is unfit without runs"),
    ],
)
async def test_a_failed_can_run_is_a_strike_only_if_another_server_does_better(other, is_blamed):
    node = await leading()
    node.report("c", **other)
    node.report("a", latest=FAILS)
    node.report("b", reason="no router", failed=FAILS, latest=FAILS)
    await node.records.update()
    assert node.placement.strikes.get("b") == (SUSPECT if is_blamed else None)


async def test_the_verdict_waits_until_the_others_have_checked_again():
    node = await leading("ab")
    node.report("a", latest=PASSES)
    node.report("b", reason="no router", failed=FAILS, latest=FAILS, turns=1)
    await node.records.update()
    assert node.placement.strikes == {}
    node.report("a", rechecked={"b": 1})
    await node.records.update()
    assert node.placement.strikes == {"b": SUSPECT}


async def test_a_shared_failure_does_not_become_a_strike_when_another_server_recovers_first():
    node = await leading("ab")
    node.report("ab", reason="no router", failed=FAILS, latest=FAILS)
    await node.records.update()
    node.report("a", reason="", failed=PASSES, latest=PASSES)
    await node.records.update()
    assert node.placement.strikes == {}


def lose_weight(node, names, weight, **more):
    failed = FailedChecks(weight=weight)
    node.report(names, weight=-weight, failed=failed, latest=failed, **more)


async def test_a_weighted_check_that_costs_the_first_place_is_one_strike():
    node = await leading("abcde", "f")
    lose_weight(node, "bcdef", 0)
    node.set_strikes("c", SUSPECT)
    node.report("d", priority=49)
    node.report("e", may_lead=False)
    lose_weight(node, "a", 1)
    await node.records.update()
    await trio.sleep(10)
    await node.records.update()
    assert node.placement.strikes["a"] == PLAIN
    assert node.records.overtakers == {"b", "c"}
    node.report("b", priority=49)
    await node.records.update()
    node.report("b", priority=50)
    await node.records.update()
    assert node.records.overtakers == {"c"}


async def test_an_unfit_leader_can_be_overtaken_by_an_unfit_voter():
    node = await leading()
    node.report("abc", reason="down")
    node.remember(Remember(DRAINED, "c", YES))
    lose_weight(node, "bc", 0)
    lose_weight(node, "a", 10)
    await node.records.update()
    assert node.records.overtakers == {"b"}


async def test_a_weighted_check_that_leaves_the_leader_first_is_no_strike():
    node = await leading()
    lose_weight(node, "a", 10, priority=100)
    await node.records.update()
    assert node.placement.strikes == {}


async def test_a_voter_that_comes_first_by_recovering_has_not_overtaken():
    node = await leading("ab")
    lose_weight(node, "ab", 10)
    await node.records.update()
    lose_weight(node, "b", 0)
    await node.records.update()
    assert (node.placement.strikes, node.records.overtakers) == ({}, set())


async def test_a_weighted_check_is_judged_once_the_others_have_checked_again():
    node = await leading("ab")
    lose_weight(node, "b", 0)
    lose_weight(node, "a", 10, turns=1)
    await node.records.update()
    assert node.placement.strikes == {}
    node.report("b", rechecked={"a": 1})
    await node.records.update()
    assert node.placement.strikes == {"a": PLAIN}
    await trio.sleep(10)
    lose_weight(node, "a", 0, turns=2)  # It recovers, and fails again before b has checked.
    await node.records.update()
    lose_weight(node, "a", 10, turns=3)
    node.report("b", rechecked={"a": 3})
    await node.records.update()
    assert node.placement.strikes["a"].count == 2


# Failed services.


async def test_a_yielding_service_makes_the_leader_suspect_and_counts_until_all_run_again():
    node = await leading()
    node.services.has_no_failure = False
    await node.records.service_failed()
    await node.records.update()
    assert node.placement.strikes == {"a": SUSPECT}
    assert node.records.has_yielded
    node.services.has_no_failure = True
    await node.records.update()
    assert not node.records.has_yielded


async def test_giving_up_on_a_service_is_one_strike_however_often_it_fails_on():
    node = await leading()
    node.report("a", settings="digest")
    await node.records.give_up("db")
    await trio.sleep(10)
    changed = node.health.changed
    await node.records.give_up("db")
    assert changed.is_set()
    assert node.placement.strikes == {"a": PLAIN}
    assert node.placement.attempts == {"db": Attempts({"a": "digest"})}
    assert node.records.to_move == {"db"}
    await node.records.update()
    assert node.records.to_move == set()


@pytest.mark.parametrize(
    ("gave_up", "strikes", "seconds"), [("ab", 0, 30), ("ab", 2, 60), ("b", 0, 600)]
)
async def test_a_service_that_runs_for_long_clears_the_record(gave_up, strikes, seconds):
    node = await leading()
    node.gave_up(gave_up, "db")
    node.set_strikes("a", Strikes(strikes, START_MS))
    node.services.has_run_for["db"] = seconds - 0.001
    await node.records.update()
    assert "db" in node.placement.attempts
    node.services.has_run_for["db"] = seconds
    await node.records.update()
    assert node.placement.attempts == {}
    assert node.placement.passed_over == {"b"}  # Nothing shows that it is repaired.


async def test_the_record_forgets_a_removed_service_and_a_reconfigured_node():
    node = await leading()
    node.gave_up("bc", "db")
    node.gave_up("b", "removed")
    node.report("c", settings="new")
    await node.records.update()
    assert node.placement.attempts == {"db": Attempts({"b": ""})}
