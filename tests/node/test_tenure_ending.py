"""Each way in which a tenure ends, and what the leader does next (docs/design/tenures.md)."""

import math

import pytest
import trio
from structlog.testing import capture_logs

from nefia.api.remarks import causes
from nefia.services.interface import Remains
from nefia.services.tenure import AFTER_LAPSE, HOLD_SECONDS, TERM_IS_OVER
from nefia.state.cluster.placement import DRAINED, YES
from nefia.state.commands import PledgeTenure, ReleaseTenure, Remember
from nefia.state.records import Refusal
from tests.node.staged import LOG_END, MOMENT, TERM, seconds_taken
from tests.node.staged_tenure import COMMAND, COMMITMENT, INNER, TUNNEL, ServingNode

RUNS = ("running", None)
STOPPED = ("stopped", None)
PLEDGE = PledgeTenure(TERM, COMMITMENT)
EXPIRED = "the guard's lease has expired"
CANCELLED = [(causes.StopCancelled(), None)]


# A planned stop.


@pytest.mark.parametrize(("reason", "told"), [("new kernel", "new kernel"), ("", "planned")])
async def test_a_planned_stop_is_committed_once_the_guard_finds_nothing(nursery, reason, told):
    node = await ServingNode(nursery, COMMAND).lead()
    node.service["db"].stop_seconds = 1
    node.guard.busy_until = 3
    node.replica.holds.clear()
    with capture_logs() as logs:
        assert await node.services.stand_down(reason)
        assert trio.current_time() == 3
        assert await node.shown(at=60) == [STOPPED]
    assert (node.service["db"].stops, node.guard.told[1:]) == ([told], [("end", told)])
    assert node.replica.committed == [PLEDGE, ReleaseTenure(TERM)]
    # The last service to leave begins the hold, and the release renews it.
    assert node.replica.holds == [HOLD_SECONDS, HOLD_SECONDS, 0]
    assert logs[-1]["reason"] == "services have stopped as planned"
    assert (node.replica.resignations, node.leader.may_resume) == ([], False)


async def test_a_planned_stop_does_not_hang_on_a_commit(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    node.replica.commit_seconds = math.inf
    assert await seconds_taken(node.services.stand_down("exit")) == 1


async def test_a_release_that_a_later_tenure_has_made_needless_is_not_repeated(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    node.replica.setbacks = [Refusal("conflict", "Term 8 has the services.")]
    assert await seconds_taken(node.services.stand_down("exit")) == 0


async def test_after_a_planned_stop_nothing_starts_until_the_next_term(nursery):
    node = ServingNode(nursery, COMMAND)
    assert await node.services.stand_down("switchover")
    assert await (await node.lead()).shown() == [STOPPED]
    assert node.replica.resignations == CANCELLED  # Whoever asked for the stop is gone.
    node.raft.term += 1
    assert await (await node.lead()).shown() == [RUNS]
    assert node.replica.resignations == CANCELLED


async def test_a_leader_whose_stop_was_abandoned_resigns_once_the_services_are_gone(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    node.services.resign_when_stopped()
    node.service["db"].stop_seconds = 1.5
    with trio.move_on_after(1):
        await node.services.stand_down("switchover")
    assert not node.services.resigns_when_stopped
    node.services.resign_when_stopped()
    assert node.replica.resignations == []
    await trio.sleep(1)
    assert node.replica.resignations == CANCELLED


@pytest.mark.parametrize("stop_seconds", [0, 1.5], ids=["stopped", "still stopping"])
async def test_a_leader_that_resumes_during_its_exit_names_the_exit(nursery, stop_seconds):
    node = await ServingNode(nursery, COMMAND).lead()
    node.service["db"].stop_seconds = stop_seconds
    nursery.start_soon(node.services.stand_down, str(causes.DaemonStopping()))
    await trio.sleep(1)
    node.services.leadership_begins()
    await trio.sleep(1)
    assert node.replica.resignations == [(causes.DaemonStopping(), None)]


async def test_a_leader_that_had_nothing_to_stop_resigns_only_when_it_gets_a_service(nursery):
    node = await ServingNode(nursery).lead()
    assert not await node.services.stand_down("switchover")
    node.services.resign_when_stopped()
    await node.reconfigure()
    assert node.replica.resignations == []
    await node.reconfigure(COMMAND)
    assert node.replica.resignations == [(causes.ServicesAdded(),)]


@pytest.mark.parametrize(
    ("configs", "then"),
    [
        pytest.param([INNER], lambda node: None, id="it had services"),
        pytest.param([], lambda node: node.follow("b"), id="it follows"),
        pytest.param([], lambda node: setattr(node.raft, "term", TERM + 1), id="new term"),
    ],
)
async def test_a_new_service_causes_no_other_resignation(nursery, configs, then):
    node = ServingNode(nursery, *configs)
    await node.services.stand_down("switchover")
    then(node)
    await node.reconfigure(COMMAND)
    assert node.replica.resignations == []


async def test_a_tenure_whose_services_were_all_removed_still_has_to_be_released(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    await node.reconfigure()
    assert await node.services.stand_down("switchover")
    assert node.replica.committed[-1] == ReleaseTenure(TERM)


# The lease and the guard.


@pytest.mark.parametrize("has_guard", [True, False])
async def test_each_renewal_moves_the_deadline_in_the_kernel(nursery, has_guard):
    node = await ServingNode(nursery, INNER, has_guard=has_guard).lead(lease_end=1)
    node.services.renewed(2)
    assert await node.shown(at=2 - MOMENT) == [RUNS]
    assert node.kills == [1.375, 2.375]


async def test_a_tenure_begins_with_the_lease_that_the_guard_knows(nursery):
    node = ServingNode(nursery, INNER)
    node.guard.acknowledges = False
    node.replica.commit_seconds = 0.25
    await node.lead(lease_end=1)
    node.services.renewed(9)
    assert await node.shown(at=0.25) == [RUNS]
    assert node.kills == [1.375]


async def test_a_renewal_that_only_the_kept_services_have_got_prolongs_no_tenure(nursery):
    node = await ServingNode(nursery, INNER).lead(lease_end=1)
    node.guard.lease_end = -math.inf
    node.services.renewed(9)
    assert node.kills == [1.375]


async def test_a_guard_that_does_not_acknowledge_costs_the_leader_its_place(nursery):
    node = await ServingNode(nursery, COMMAND).lead(lease_end=1)
    node.guard.acknowledges = False
    node.services.renewed(9)
    assert await node.shown(at=1) == [STOPPED]
    assert node.guard.told[1:] == [("lapse", EXPIRED)]
    assert node.replica.resignations == [(causes.TenureExpired(),)]
    assert node.placement.strikes == {}


async def test_a_leader_that_has_only_read_the_guards_answer_late_serves_again(nursery):
    node = await ServingNode(nursery, INNER).lead(lease_end=1)
    node.service["inner"].stop_seconds = 0.125
    node.guard.acknowledges = False
    node.services.renewed(9)
    await trio.sleep(1 + MOMENT)
    node.guard.on_lease(9)
    with capture_logs() as logs:
        assert await node.shown(at=2) == [RUNS]
    ends = [it["reason"] for it in logs if it["event"] == "tenure_ended"]
    assert (ends, node.replica.resignations) == (["a renewal has come too late"], [])


async def test_a_leader_whose_guard_dies_serves_again_with_the_next_one(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    node.guard.busy_until = 5
    node.guard.dies.set()
    assert (await node.shown(at=4))[0][0] == "stopped"
    assert node.guard.told[1:] == [("end", "there is no guard")]
    assert await node.shown(at=5) == [RUNS]
    assert (node.replica.committed, node.replica.resignations) == ([PLEDGE] * 2, [])


async def test_a_leader_that_steps_down_gives_the_services_their_budget_and_no_more(nursery):
    node = await ServingNode(nursery, COMMAND, INNER).lead()
    await trio.sleep(1)
    inner = node.service["inner"]
    inner.stop_seconds = node.guard.busy_until = math.inf
    await node.step_down()
    await trio.sleep(0.5 - MOMENT)
    assert node.services.is_serving
    assert (inner.stops, inner.fenced_at) == ([EXPIRED], [1.25])
    await trio.sleep(2 * MOMENT)
    assert not node.services.is_serving
    assert node.guard.told[1:] == [("end", EXPIRED)]
    node.services.renewed(2000)
    assert node.kills == [1000.375]


async def test_the_log_names_the_services_that_outlive_their_budget(nursery):
    node = await ServingNode(nursery, COMMAND, TUNNEL).lead()
    node.guard.keepable = {"vpn"}
    node.guard.remains = {"db": Remains.SERVICE, "vpn": Remains.SERVICE, "old": Remains.CLEAN_UP}
    with capture_logs() as logs:
        await node.step_down(may_resume=True)
    assert [it["services"] for it in logs if it["event"] == "fencing_failed"] == [["db"]]


async def test_a_later_term_fences_the_services_within_a_tenth_of_a_second(nursery):
    node = await ServingNode(nursery, INNER).lead()
    node.service["inner"].stop_seconds = math.inf
    with capture_logs() as logs:
        node.services.superseded("b", 9)
    await node.step_down()
    await trio.sleep(1)
    assert node.guard.told[1] == ("kill", "b has a newer term")
    assert node.service["inner"].fenced_at == [0.1]
    (warning,) = logs
    assert (warning["event"], warning["by"], warning["term"]) == ("tenure_superseded", "b", 9)
    assert "another node may already run them" in warning["then"]
    assert "paused" in warning["hint"]
    node.services.superseded("c", 10)  # Nothing runs any more.
    assert ("kill", "c has a newer term") not in node.guard.told


@pytest.mark.parametrize(
    ("at", "keepable", "is_killed"),
    [(1.25 - MOMENT, (), True), (1.25, (), False), (1.25, ("vpn",), True)],
)
async def test_a_later_term_adds_nothing_once_the_lease_has_fenced_all(
    nursery, at, keepable, is_killed
):
    node = await ServingNode(nursery, TUNNEL).lead(lease_end=1)
    node.guard.keepable = keepable
    node.guard.busy_until = math.inf
    await trio.sleep_until(at)
    node.services.superseded("b", 9)
    assert (("kill", "b has a newer term") in node.guard.told) == is_killed


# A lapse.


async def lapsed(nursery, *configs):
    """Return a node whose lease has lapsed, and whose guard keeps the tunnel."""
    node = await ServingNode(nursery, TUNNEL, *configs).lead()
    node.guard.keepable = {"vpn"}
    await node.step_down(may_resume=True)
    assert node.guard.told[1:] == [("lapse", EXPIRED)]
    node.guard.told.clear()
    return node


async def test_a_resumed_term_keeps_the_tunnel_and_waits_for_nothing_but_its_commit(nursery):
    node = await lapsed(nursery, COMMAND)
    assert await node.shown() == [RUNS, STOPPED]
    assert node.services.is_serving
    node.leader.predecessors_end_at = 30
    node.leader_placement.has_better_leader = True
    node.remember(Remember(DRAINED, "a", YES))
    node.replica.commit_seconds = 0.5
    node.guard.renewals.clear()
    await node.resume(lease_end=2000)
    assert node.guard.renewals == [2000, 2000]  # The first prolongs the tunnel at once.
    assert await node.shown() == [RUNS, ("stopped", AFTER_LAPSE)]
    assert await node.shown(at=0.5) == [RUNS, RUNS]
    assert [len(each.tenures) for each in node.service.values()] == [1, 2]


@pytest.mark.parametrize(("configs", "interruptions"), [([], []), ([COMMAND], [LOG_END])])
async def test_a_lapse_is_an_interruption_if_it_has_stopped_a_service(
    nursery, configs, interruptions
):
    node = await lapsed(nursery, *configs)
    await node.resume()
    assert node.replica.lease_monitor.interruptions(600) == interruptions


async def test_a_lapse_is_an_interruption_if_it_has_stopped_a_start(nursery):
    node = ServingNode(nursery, COMMAND)
    node.service["db"].start_seconds = 3
    await node.lead()
    await node.step_down(may_resume=True)
    await node.resume()
    assert node.replica.lease_monitor.interruptions(0) == [LOG_END]


@pytest.mark.parametrize("change", [{"lapse": None}, {"term": TERM + 1}])
async def test_the_tunnel_stops_once_the_term_cannot_be_resumed(nursery, change):
    node = await lapsed(nursery)
    await node.notify_observers()
    assert node.guard.told == []
    vars(node.raft).update(change)
    await node.notify_observers()
    await node.notify_observers()
    assert node.guard.told == [("end", TERM_IS_OVER)]
    assert not node.services.is_serving


async def test_a_planned_stop_during_a_lapse_stops_the_tunnel(nursery):
    node = await lapsed(nursery)
    node.guard.busy_until = 0.25
    assert await seconds_taken(node.services.stand_down("exit")) == 0.25
    assert node.guard.told == [("end", "exit")]


async def test_a_planned_stop_does_not_wait_for_the_tenure_of_a_resumed_term(nursery):
    node = await lapsed(nursery)
    node.guard.begin_seconds = math.inf
    await node.resume()
    node.guard.busy_until = 2
    assert await seconds_taken(node.services.stand_down("exit")) == 2
    assert node.replica.committed == [PLEDGE, ReleaseTenure(TERM)]


async def test_a_planned_stop_ends_a_resumed_term_whose_tunnel_has_gone_meanwhile(nursery):
    node = await lapsed(nursery)
    node.guard.begin_seconds = math.inf
    await node.resume()
    node.guard.keep(())
    await node.services.stand_down("exit")
    assert node.guard.told[1:] == [("end", "exit")]


async def test_a_node_without_a_guard_resumes_its_term_without_a_wait(nursery):
    node = await ServingNode(nursery, INNER, has_guard=False).lead()
    await node.step_down(may_resume=True)
    node.leader.predecessors_end_at = 30
    await node.resume()
    assert await node.shown() == [RUNS]


@pytest.mark.parametrize(("leader_between", "interruptions"), [(None, 1), ("b", 0)])
async def test_a_lapse_that_costs_the_term_is_an_interruption_unless_another_node_takes_over(
    nursery, leader_between, interruptions
):
    node = await ServingNode(nursery, INNER, has_guard=False).lead()
    await node.step_down(may_resume=True)
    await node.step_down()
    node.follow(leader_between, TERM + 1)
    await node.notify_observers()
    node.follow("a", TERM + 2)
    await node.resume()
    assert await node.shown() == [RUNS]
    assert len(node.replica.lease_monitor.interruptions(0)) == interruptions


async def test_a_kept_tunnel_can_be_stopped_while_the_guard_cleans_up(nursery):
    node = await lapsed(nursery)
    node.guard.busy_until = 5
    await node.resume()
    node.services.restart("vpn")
    await trio.sleep(1)
    assert node.service["vpn"].stops == ["an operator restarts it"]
    assert node.guard.told == []


async def test_a_guard_that_refuses_the_resumed_term_makes_the_leader_resign(nursery):
    node = await lapsed(nursery)
    node.guard.refusal = "it has ended that term"
    await node.resume()
    assert node.replica.resignations == [(causes.TenureRefused(),)]


async def test_a_guard_that_refuses_while_it_stops_the_tunnel_is_asked_again(nursery):
    node = await lapsed(nursery)
    node.guard.refusal = "it is still stopping a kept service"
    node.guard.begin_seconds = 1
    await node.resume()
    node.guard.keep(())
    await trio.sleep(1.5)
    node.guard.refusal = ""
    assert await node.shown(at=2) == [RUNS]
    assert node.replica.resignations == []


async def test_a_lease_that_ends_during_a_planned_stop_keeps_nothing(nursery):
    node = await ServingNode(nursery, TUNNEL).lead(lease_end=1)
    node.service["vpn"].stop_seconds = 3
    assert await seconds_taken(node.services.stand_down("exit")) == 1
    assert node.guard.told[1:] == [("end", EXPIRED)]
    assert node.replica.committed == [PLEDGE]


@pytest.mark.parametrize(("seconds", "told"), [(1 - MOMENT, "end"), (1, "lapse")])
async def test_a_tenure_that_is_cancelled_has_lapsed_if_the_guards_lease_is_over(
    nursery, seconds, told
):
    node = ServingNode(nursery, TUNNEL)
    node.replica.commit_seconds = math.inf
    node.services.renewed(1)
    with trio.move_on_after(seconds):
        await node.services.lead(TERM)
    assert node.guard.told[1:] == [(told, EXPIRED)]


async def test_an_expired_lease_is_no_lapse_once_the_term_is_given_up(nursery):
    node = await ServingNode(nursery, COMMAND).lead()
    node.guard.lease_end = trio.current_time()
    await node.step_down(may_resume=False)
    assert [order for order, *_ in node.guard.told] == ["begin", "end"]
