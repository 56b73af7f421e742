"""What follows from the members' health reports (docs/design/eligibility.md)."""

import math

import pytest
import trio

from nefia.api.remarks import causes
from nefia.api.remarks.causes import FailedCheck
from nefia.node.placement.member_health import HealthReport
from nefia.raft.leader_preference import NOT_COUNTED, Ability, Eligibility, FailedChecks
from nefia.state.cluster.placement import DRAINED, YES, Strikes
from nefia.state.commands import Remember
from tests.node.staged import MOMENT, StagedNode, configuration_of


def verdict(node, name):
    eligibility = node.raft.eligibility[name]
    return eligibility.ability, eligibility.cause


async def test_each_graver_flaw_replaces_the_cause_of_the_one_before():
    node = StagedNode()
    node.run_everywhere("db", "vpn")
    assert verdict(node, "b") == (Ability.FIT, None)
    node.set_strikes("b", Strikes(1, node.now_ms, node.now_ms + 1))
    assert verdict(node, "b") == (Ability.SUSPECT, causes.FailedRecently())
    node.report("b", clock_ahead_s=-90)
    assert verdict(node, "b") == (Ability.SUSPECT, causes.ClockWrong(-90))
    node.gave_up("b", "db")
    assert verdict(node, "b") == (Ability.SUSPECT, causes.GaveUpOnService("db", 3))
    node.surveyed("b", can_commit=False, black_holes=("a", "c"))
    assert verdict(node, "b") == (Ability.SUSPECT, causes.NoWorkingMajority("b", ("a", "c")))
    node.report("b", services=("db",))
    assert verdict(node, "b") == (Ability.UNFIT, causes.LacksServices(("vpn",)))
    failing = (FailedCheck("link", "db"),)
    node.report("b", reason="eth0 is down", failing=failing)
    assert verdict(node, "b") == (Ability.UNFIT, causes.ChecksFail("eth0 is down", failing))
    node.remember(Remember(DRAINED, "b", YES))
    assert verdict(node, "b") == (Ability.DRAINED, causes.IsDrained())
    node.report("b", may_lead=False)
    assert verdict(node, "b") == (Ability.WITNESS, causes.IsWitness())
    assert verdict(node, "c") == (Ability.FIT, None)


async def test_a_member_that_has_not_reported_is_the_worst_of_the_unfit():
    node = StagedNode()
    node.raft.log.configuration = configuration_of("abcd")
    node.health.reload_state()
    unknown = Eligibility(Ability.UNFIT, cause=causes.NotReported(), failed=NOT_COUNTED)
    assert node.raft.eligibility["d"] == unknown
    assert not node.health.is_examined("d")
    assert not node.health.has_failed("d")
    assert node.health.latest_of("d") is None


async def test_eligibility_has_the_weighted_priority_and_the_drift():
    node = StagedNode()
    node.health.drift_of = lambda name: "services" if name == "b" else ""
    failed = FailedChecks(weight=30)
    node.report("b", priority=100, weight=-30, failed=failed, lowered_by="db")
    assert node.raft.eligibility["b"] == Eligibility(
        Ability.FIT, 70, None, "services", failed, "db"
    )
    assert node.raft.eligibility["c"] == Eligibility()


@pytest.mark.parametrize(("weight", "priority"), [(-200, 1), (-98, 2), (154, 254), (200, 255)])
def test_a_weight_keeps_the_priority_within_its_range(weight, priority):
    assert HealthReport(priority=100, weight=weight).weighted_priority == priority


async def test_each_missing_service_is_one_more_obstacle():
    node = StagedNode()
    node.run_everywhere("db", "vpn", "web")
    node.report("b", services=("db",), reason="down", failed=FailedChecks(obstacles=1, can_run=1))
    assert node.raft.eligibility["b"].failed == FailedChecks(obstacles=3, can_run=1)


async def test_an_unfit_member_that_does_not_count_its_failures_comes_last():
    node = StagedNode()
    node.report("b", reason="down")
    assert node.raft.eligibility["b"].failed == NOT_COUNTED


@pytest.mark.parametrize(
    ("name", "ahead", "is_suspect"),
    [
        ("a", -1, True),
        ("a", 1, False),  # It is the switchover away from this leader that would strand clients.
        ("b", -1, True),
        ("b", 1, True),
    ],
)
async def test_whom_a_wrong_clock_makes_suspect(name, ahead, is_suspect):
    node = StagedNode()
    node.report(name, clock_ahead_s=ahead)
    assert (node.raft.eligibility[name].ability is Ability.SUSPECT) == is_suspect


async def test_the_last_leader_that_was_no_witness_stays_the_reference():
    node = StagedNode()
    node.report("a", clock_ahead_s=90)
    node.report("c", may_lead=False)
    for leader_id in ("c", None):
        node.follow(leader_id)
        assert node.health.leader_id == "a"
    node.follow("b")
    assert node.health.leader_id == "b"
    assert verdict(node, "a") == (Ability.SUSPECT, causes.ClockWrong(90))
    node.follow("unheard")
    assert node.health.leader_id == "unheard"


async def test_each_suspicion_ends_on_time_without_any_message(nursery):
    node = StagedNode()
    node.mesh.levels.clear()
    nursery.start_soon(node.health.run)
    await trio.sleep(1)
    node.set_strikes("a", Strikes(1, 0, node.now_ms))
    node.set_strikes("b", Strikes(1, 0, node.now_ms + 500))
    node.set_strikes("c", Strikes(1, 0, node.now_ms + 15_000))
    assert node.health.suspect_seconds("c") == 15
    assert verdict(node, "a") == (Ability.FIT, None)
    for name, ends_at in (("b", 1.5), ("c", 16)):
        await trio.sleep_until(ends_at - MOMENT)
        assert node.raft.eligibility[name].ability is Ability.SUSPECT
        await trio.sleep_until(ends_at + MOMENT)
        assert node.raft.eligibility[name].ability is Ability.FIT


async def test_only_the_member_whose_eligibility_has_changed_is_announced():
    node = StagedNode()
    node.eligibility_changes.clear()
    node.report("b", priority=80)
    node.report("c", serving_term=3)
    assert node.eligibility_changes == [("b", Eligibility(priority=80))]


@pytest.mark.parametrize("name", "ab")
async def test_any_new_report_wakes_the_waiters_and_a_repeated_one_does_not(name):
    node = StagedNode()
    changed = node.health.changed
    node.report(name, serving_term=3)
    assert changed.is_set()
    node.report(name, serving_term=3)
    changed = node.health.changed
    node.report(name, serving_term=3)
    node.health.reload_state()
    assert not changed.is_set()


async def test_a_member_that_is_reconfigured_has_not_given_up_on_anything():
    node = StagedNode()
    node.gave_up("b", "db")
    node.gave_up("c", "web")
    assert node.health.failed_services("b") == ["db"]
    node.report("b", settings="new")
    assert node.health.failed_services("b") == []


async def test_all_have_the_services_if_only_witnesses_and_learners_lack_them():
    node = StagedNode("abc", "d")
    node.report("ab", services=("db",))
    assert not node.health.all_have(("db",))
    node.report("c", may_lead=False)
    assert node.health.all_have(("db",))
    node.raft.log.configuration = configuration_of("abce")
    assert not node.health.all_have(("db",))


async def test_two_members_are_comparable_once_each_has_checked_since_the_others_turn():
    node = StagedNode()
    node.report("a", latest=FailedChecks(can_run=1), turns=1)
    assert node.health.are_comparable("a", "b")  # b reports no runs, and is taken at its word.
    assert node.health.are_comparable("b", "a")
    assert node.health.are_comparable("a", "unheard")
    node.report("b", latest=FailedChecks())
    assert not node.health.are_comparable("a", "b")
    assert not node.health.are_comparable("b", "a")
    node.report("b", rechecked={"a": 1})
    assert node.health.are_comparable("a", "b")
    assert node.health.are_comparable("b", "a")
    node.report("b", turns=2)
    assert not node.health.are_comparable("a", "b")


async def test_the_turns_of_removed_members_are_ignored():
    node = StagedNode("abcd")
    node.report("abd", turns=2)
    node.raft.log.configuration = configuration_of("abc")
    assert node.health.turns_of_others() == {"b": 2}


async def test_a_follower_knows_stalled_disks_from_the_members_that_are_connected():
    node = StagedNode("abcd")
    node.report("bc", is_stalled=True)
    node.silence("c")
    node.follow("d")
    assert node.health.stalled == {"b"}
    node.raft.writing_since = -1
    assert node.health.stalled == {"a", "b"}


async def test_a_leader_believes_an_answer_to_a_heartbeat_rather_than_a_report():
    node = StagedNode("abcd")
    node.report("bd", is_stalled=True)
    node.progress["c"].is_stalled = True
    node.progress["d"].heard_at = -math.inf
    assert node.health.stalled == {"c", "d"}
