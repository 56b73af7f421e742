"""How a leader carries out the rule's decisions, and shows them in its status."""

import math
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from nefia.api.remarks import causes
from nefia.api.remarks.node import TakeoverDelayed
from nefia.base.errors import NoQuorum
from nefia.node.placement.detours import FetchedReport
from nefia.node.placement.member_health import HealthReport
from nefia.node.placement.picture import Stay
from nefia.raft.leader_preference import Eligibility, FailedChecks
from nefia.state.cluster.placement import CALLED, DRAINED, SERVED, YES, Strikes
from nefia.state.commands import Remember
from tests.node.staged import LOG_END, START_MS, TERM
from tests.node.staged_switchover import SwitchingNode

FIT = Eligibility().fitness
DOWN = causes.ChecksFail("eth0 is down")
STAYS = "It stays, because no other node has shown that it would do better."


def fail_checks(node, names, obstacles=1):
    node.report(names, reason="eth0 is down", failed=FailedChecks(obstacles=obstacles))


async def running(nursery, node):
    nursery.start_soon(node.leader_placement.run)
    await trio.sleep(0.25)


def called(node):
    """Return the targets that the leader has recorded, in order."""
    return [it.value for it in node.replica.committed if getattr(it, "key", "") == CALLED]


def logged(logs, event):
    return [(it["to"], it["reason"]) for it in logs if it["event"] == event]


def status_of(node):
    status = SimpleNamespace(evidence=SimpleNamespace(decision=None))
    node.leader_placement.annotate(status)
    return status.evidence.decision, [*node.leader_placement.remarks()]


# The status.


@pytest.mark.parametrize(
    ("arrange", "decision"),
    [
        (lambda node: None, None),
        (lambda node: fail_checks(node, "abc"), STAYS),
        (lambda node: node.surveyed("a", black_holes=("b",)), STAYS),
        (lambda node: node.report("b", priority=80), "It makes way for b in about 15 s."),
        (
            lambda node: setattr(node.records, "onward", "c"),
            "It makes way for c: the previous leader chose c.",
        ),
        (
            lambda node: (fail_checks(node, "a"), node.lag("bc", 99)),
            "It makes way for b once that node is ready.",
        ),
        (lambda node: (fail_checks(node, "a"), node.follow("b")), None),
    ],
)
async def test_a_leader_shows_its_decision_unless_all_is_well(nursery, arrange, decision):
    node = SwitchingNode(nursery)
    arrange(node)
    assert status_of(node) == (decision, [])


async def test_an_unfit_leader_says_how_long_a_less_unfit_voter_has_to_wait(nursery):
    node = SwitchingNode(nursery, "ab")
    fail_checks(node, "a", 2)
    fail_checks(node, "b", 1)
    node.set_strikes("b", Strikes(2, START_MS))
    assert status_of(node)[1] == [TakeoverDelayed("b", 4)]
    await trio.sleep(1.75)
    assert status_of(node)[1] == [TakeoverDelayed("b", 3)]


async def test_a_better_leader_is_one_that_answers_and_has_only_to_get_ready(nursery):
    node = SwitchingNode(nursery, "ab")
    placement = node.leader_placement
    assert not placement.has_better_leader
    node.report("b", priority=80)
    assert not placement.has_better_leader
    fail_checks(node, "a")
    assert placement.has_better_leader
    node.lag("b", 99)
    assert placement.has_better_leader
    node.progress["b"].heard_at = -math.inf
    assert not placement.has_better_leader
    node.follow("b")
    assert placement.decision == Stay()


# Switchovers.


async def test_the_strike_and_the_target_are_recorded_before_a_switchover(nursery):
    node = SwitchingNode(nursery)
    await running(nursery, node)
    with capture_logs() as logs:
        fail_checks(node, "a")
        await trio.sleep(0.01)
    assert (node.raft.leader_id, node.reasons, called(node)) == ("b", [DOWN], ["b"])
    assert node.placement.strikes == {"a": Strikes(1, START_MS + 250, START_MS + 15_250)}
    assert logged(logs, "leader_makes_way") == [("b", "eth0 is down")]


@pytest.mark.parametrize(("unfit", "strikes"), [("b", {"a": Strikes(1, START_MS)}), ("", {})])
async def test_making_way_for_a_voter_that_is_only_less_unfit_is_a_strike(nursery, unfit, strikes):
    node = SwitchingNode(nursery, "ab")
    fail_checks(node, "a", 2)
    fail_checks(node, unfit, 1)
    await running(nursery, node)
    assert (node.raft.leader_id, node.placement.strikes) == ("b", strikes)


@pytest.mark.parametrize(("failing", "ready_at"), [("a", 0.35), ("", 1)])
async def test_an_unfit_leader_looks_often_whether_its_successor_is_ready(
    nursery, failing, ready_at
):
    node = SwitchingNode(nursery, "ab")
    fail_checks(node, failing)
    node.report("a", clock_ahead_s=-90)
    node.lag("b", 99)
    node.after(0.31, setattr, node.progress["b"], "match_index", LOG_END)
    await running(nursery, node)
    await trio.sleep_until(ready_at - 0.01)
    assert node.raft.leader_id == "a"
    await trio.sleep(0.02)
    assert node.raft.leader_id == "b"


async def test_a_failed_switchover_is_repeated_with_more_patience(nursery):
    node = SwitchingNode(nursery, "ab")
    fail_checks(node, "a")
    node.lag("b")
    with capture_logs() as logs:
        await running(nursery, node)
        await trio.sleep_until(2.19)
    assert called(node) == ["b", ""]
    assert logged(logs, "hand_over_failed") == [
        ("b", "b has not caught up, so this node stays the leader")
    ]
    await trio.sleep_until(13)
    assert called(node) == ["b", "", "b"]
    node.progress["b"].match_index = LOG_END
    await trio.sleep(0.1)
    assert node.raft.leader_id == "b"


async def test_the_first_attempt_allows_more_if_the_leaders_own_change_was_slow(nursery):
    node = SwitchingNode(nursery, "ab")
    await running(nursery, node)
    node.report("a", may_lead=False)
    node.lag("b")
    node.replica.commit_seconds = 0.25
    await trio.sleep(0.25 + 1.2 + 6 * 0.25 + 0.24)
    assert called(node) == ["b"]
    await trio.sleep(0.02)
    assert called(node) == ["b", ""]


@pytest.mark.parametrize(("stalled", "transfers"), [((), [("b", 0)]), (("c",), [])])
async def test_no_detour_leads_to_a_voter_whose_disk_has_stalled(nursery, stalled, transfers):
    node = SwitchingNode(nursery)
    node.report("ab", may_lead=False)
    node.silence("c")
    node.surveyed("a", stalled=stalled)
    node.behind_detour = HealthReport()
    await running(nursery, node)
    await trio.sleep(5)
    assert node.raft_transfers == transfers


async def test_a_leader_in_trouble_takes_a_detour_through_the_witness_and_then_backs_off(nursery):
    node = SwitchingNode(nursery)
    node.report("b", may_lead=False)
    node.report("a", clock_ahead_s=-90)
    node.silence("c")
    node.behind_detour = HealthReport()
    node.play_out = node.abort
    await running(nursery, node)
    assert node.mesh.calls.asked == []  # It is not in trouble yet.
    node.records.has_yielded = True
    node.services.has_no_failure = False
    node.health.notify()
    await trio.sleep(14.9)
    assert node.raft_transfers == [("b", 0)]
    assert called(node) == ["b c", ""]
    assert node.reasons == [causes.DetourBegun("c", "b", causes.ClockWrong(-90))]


async def test_a_verdict_that_comes_during_a_search_is_recorded_before_the_switchover(nursery):
    async def recheck_meanwhile(peer, request):
        node.report("b", rechecked={"a": 1})
        return FetchedReport()

    node = SwitchingNode(nursery)
    node.silence("c")
    node.report("b", latest=FailedChecks())
    node.mesh.calls.members = recheck_meanwhile
    node.election_seconds = math.inf
    await running(nursery, node)
    failed = FailedChecks(can_run=1)
    node.report("a", reason="no router", failed=failed, latest=failed, turns=1)
    await trio.sleep(1)
    assert (called(node), list(node.placement.strikes)) == (["b"], ["a"])


async def test_a_leader_with_a_successor_at_hand_looks_for_no_detour(nursery):
    node = SwitchingNode(nursery)
    fail_checks(node, "a")
    node.silence("c")
    await running(nursery, node)
    assert (node.raft.leader_id, node.mesh.calls.asked) == ("b", [])


async def test_the_middle_of_a_detour_passes_the_lead_on_once_even_to_an_unfit_voter(nursery):
    node = SwitchingNode(nursery)
    node.remember(Remember(SERVED, CALLED, "a c"))
    fail_checks(node, "c")
    node.play_out = node.abort
    await running(nursery, node)
    await trio.sleep(10)
    assert node.raft_transfers == [("c", 0)]


# A drained leader.


def drain(node, names="abc"):
    node.remember(*(Remember(DRAINED, name, YES) for name in names))


@pytest.mark.release
async def test_a_drained_leader_without_a_successor_stops_after_a_second(nursery):
    node = SwitchingNode(nursery)
    drain(node)
    await running(nursery, node)
    await trio.sleep_until(0.99)
    assert node.services.stops == []
    await trio.sleep(10)
    assert node.services.stops == ["this node is drained"]
    assert node.replica.resignations == [(causes.DrainedWithoutSuccessor(),)]


@pytest.mark.parametrize("resumed", "ab")
async def test_a_drained_leader_does_not_resign_if_a_node_is_resumed_meanwhile(nursery, resumed):
    node = SwitchingNode(nursery)
    drain(node)
    await running(nursery, node)
    node.remember(Remember(DRAINED, resumed, ""))
    await trio.sleep(10)
    assert (node.raft.leader_id, node.replica.resignations) == (resumed, [])


async def test_a_drained_leader_keeps_its_services_while_it_cannot_commit(nursery):
    node = SwitchingNode(nursery)
    drain(node)
    await running(nursery, node)
    node.replica.setbacks = [NoQuorum("no majority")] * 100
    await trio.sleep(10)
    assert node.services.stops == []


@pytest.mark.parametrize("drained", ["a", "abc"])
async def test_nothing_is_done_during_an_operators_switchover(nursery, drained):
    node = SwitchingNode(nursery)
    drain(node, drained)
    async with node.transfers.lock.held(causes.Requested()):
        await running(nursery, node)
        await trio.sleep(10)
    assert node.services.stops == []


# Resignations.


async def hang_disk_while_others_pass(node, until):
    node.raft.writing_since = -10
    while trio.current_time() < until:
        node.surveyed("b", offers=FIT, sync_ms=2000)
        node.surveyed("c", offers=FIT, sync_ms=10)
        await trio.sleep(0.25)


@pytest.mark.parametrize(("transfer_sent", "resignations"), [(False, {("b", 12)}), (True, set())])
async def test_a_failing_leader_resigns_and_allows_for_the_slowest_disk(
    nursery, transfer_sent, resignations
):
    node = SwitchingNode(nursery)
    node.leader.transfer_sent = transfer_sent
    nursery.start_soon(node.leader_placement.watch)
    nursery.start_soon(node.leader_placement.run)
    with capture_logs() as logs:
        await hang_disk_while_others_pass(node, until=1.25)
    assert {tuple(successor) for _, *successor in node.replica.resignations} == resignations
    assert all(cause == causes.WriteStalled() for cause, *_ in node.replica.resignations)
    assert set(logged(logs, "leader_cannot_commit")) == {
        (to, "a disk write has stalled") for to, _ in resignations
    }
    assert (node.leader.head_start, node.services.stops) == (12, [])


async def test_a_failure_does_not_turn_a_switchover_into_a_resignation(nursery):
    node = SwitchingNode(nursery)
    fail_checks(node, "a")
    node.surveyed("a", black_holes=("c",))
    nursery.start_soon(node.leader_placement.watch)
    await trio.sleep(2)
    assert node.replica.resignations == []


@pytest.mark.parametrize(
    ("arrange", "seconds"),
    [
        pytest.param(lambda node: None, 0.5, id="calm"),
        pytest.param(lambda node: setattr(node.leader, "began_at", 9.5), 0.05, id="new lease"),
        pytest.param(lambda node: setattr(node.leader, "began_at", 9), 0.5, id="settled lease"),
        pytest.param(lambda node: setattr(node.raft, "writing_since", 9.5), 0.05, id="slow write"),
        pytest.param(lambda node: setattr(node.raft, "writing_since", 9.55), 0.5, id="write"),
        pytest.param(lambda node: node.surveyed("a", black_holes=("c",)), 0.05, id="black hole"),
    ],
)
async def test_a_leader_in_doubt_looks_at_its_results_more_often(nursery, arrange, seconds):
    node = SwitchingNode(nursery)
    await trio.sleep(10)
    arrange(node)
    nursery.start_soon(node.leader_placement.watch)
    await trio.sleep(0.001)
    node.progress["b"].replied_at = 0
    await trio.sleep_until(10 + seconds - 0.001)
    assert node.leader_placement._results.symptoms.lagging == frozenset()
    await trio.sleep(0.002)
    assert node.leader_placement._results.symptoms.lagging == {"b"}


@pytest.mark.parametrize(("lapse", "is_stuck"), [(SimpleNamespace(), True), (None, False)])
async def test_the_symptoms_outlast_a_lapse_but_not_the_term(nursery, lapse, is_stuck):
    node = SwitchingNode(nursery)
    node.raft.log.last_index += 1
    nursery.start_soon(node.leader_placement.watch)
    await trio.sleep(2)
    node.raft.lapse = lapse
    node.follow(None, TERM)
    await trio.sleep(0.01)
    assert node.findings.own.is_stuck == is_stuck
