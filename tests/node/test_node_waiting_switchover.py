"""A switchover that waits for a job can be called off, or be cut short by a failure."""

import pytest
import trio
from attrs import evolve

from nefia.alerts.news import is_alerting
from nefia.api.history import Failover
from nefia.api.remarks import causes
from nefia.base.errors import ChangeInProgress, Conflict
from nefia.state.cluster.events import shown, what_happened
from tests.node.job_site import (
    APP,
    IP,
    JOB_SECONDS,
    PLANNED_MOVES,
    WORKER,
    Site,
    waiting,
)
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


def recorded_move(nodes):
    events = nodes.up[nodes.leader].machine.history_after(0)
    return [each for each in events if each.kind == Failover.kind()][-1]


def sentences(nodes):
    return [shown(each).sentence for each in nodes.up[nodes.leader].machine.history_after(0)]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("worker", "job_seconds", "is_interrupted"),
    [
        (evolve(WORKER, stop_timeout=1), 1, True),  # It ends the job itself, to return the task.
        (evolve(WORKER, stop_timeout=1, run=("celery",), finishes_jobs=True), 9, True),
        (evolve(WORKER, stop_timeout=1, run=("celery",), finishes_jobs=True), 1.5, False),
    ],
)
async def test_a_job_that_outlasts_its_stop_timeout_is_reported(
    nodes, nursery, worker, job_seconds, is_interrupted
):
    site = await Site(nodes, nursery, worker).form()
    site.on_n1["job"].job_seconds = job_seconds

    answer = await nodes.ask("n1", "transfer_leader", to="n2")

    await trio.sleep(1)
    why = "the stop_timeout of job has run out"
    assert answer["cut_short_by"] == (why if is_interrupted else "")
    assert (f"any running jobs were interrupted, since {why}" in sentences(nodes)) == is_interrupted


@pytest.mark.release
async def test_a_cancelled_switchover_leaves_everything_as_it_was(nodes, nursery):
    site, call = await waiting(nodes, nursery)

    answer = await nodes.ask("n3", "cancel_transfer", reason="wrong day", forward=True)

    assert answer["changed"]
    assert not (await nodes.ask("n1", "cancel_transfer"))["changed"]
    await trio.sleep(JOB_SECONDS + 1)
    assert call.error.message == "the switchover was called off: wrong day"
    assert not call.error.changed
    assert call.error.details["workers_stopped"]
    assert sentences(nodes).count("the switchover is called off; reason: wrong day") == 1
    assert site.on_n1["job"].takes_tasks
    assert not site.on_n1["job"].interruptions
    assert len(site.on_n1["ip"].tenures) == 1
    assert not nodes.up["n1"].node.member_health.placement.passed_over


@pytest.mark.release
async def test_a_switchover_whose_client_has_gone_is_cancelled_and_replaced(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    with trio.move_on_after(1):
        await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(1)

    assert (await nodes.ask("n1", "cancel_transfer"))["changed"]

    answer = await nodes.ask("n1", "transfer_leader", to="n3")
    assert (answer["leader_id"], answer["cut_short_by"]) == ("n3", "")
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
@pytest.mark.parametrize("move", ["drain", "removal", "exit"])
async def test_no_other_move_is_cancelled(nodes, nursery, move):
    await waiting(nodes, nursery, move)
    with pytest.raises(Conflict, match="another reason") as raised:
        await nodes.ask("n1", "cancel_transfer")
    assert "already stopping" not in raised.value.message
    await trio.sleep(JOB_SECONDS + 2)
    assert nodes.leader != "n1"


@pytest.mark.release
@pytest.mark.parametrize("move", mostly_for_release(["exit", "drain"], landing=1))
async def test_a_cancellation_says_at_once_that_another_move_remains(nodes, nursery, move):
    site, call = await waiting(nodes, nursery)
    PLANNED_MOVES[move](nodes)
    await trio.sleep(0.5)

    with pytest.raises(Conflict, match=r"is called off, but .* another reason") as raised:
        await nodes.ask("n1", "cancel_transfer")

    assert raised.value.changed is True
    assert site.on_n1["job"].runs
    await trio.sleep(JOB_SECONDS + 2)
    assert "called off" in call.error.message
    assert nodes.leader != "n1"
    assert not site.on_n1["job"].interruptions


@pytest.mark.release
async def test_the_leader_is_not_removed_during_a_switchover(nodes, nursery):
    await waiting(nodes, nursery)
    with pytest.raises(ChangeInProgress):
        await nodes.ask("n1", "remove_peer", id="n1")
    assert await nodes.new_leader("n1") == "n2"


@pytest.mark.release
@pytest.mark.parametrize("move", mostly_for_release(["switchover", "drain", "exit"], landing=1))
async def test_the_failure_that_cuts_a_move_short_is_its_cause_and_alerts(nodes, nursery, move):
    site, call = await waiting(nodes, nursery, move)

    site.break_for_good("app")

    await trio.sleep(3)
    failure = causes.GaveUpOnService("app", 3)
    assert what_happened(recorded_move(nodes)).causes == (causes.BySwitchover(failure),)
    assert is_alerting(recorded_move(nodes))
    if move == "switchover":
        assert call.result["cut_short_by"] == str(failure)


@pytest.mark.release
async def test_a_pulled_cable_that_cuts_a_switchover_short_is_its_cause(nodes, nursery):
    site, _ = await waiting(nodes, nursery)
    site.services.links_down["n1"].set(True)
    await trio.sleep(2)
    assert "switchover (the interface eth0 is down)" in site.last_failover().detail


@pytest.mark.release
async def test_a_crash_during_the_stop_is_recorded_and_alerts(nodes, nursery):
    site = await Site(nodes, nursery, IP, evolve(APP, stop_timeout=60)).form()
    site.on_n1["app"].stop_seconds = 30
    nodes.begin("n1", "transfer_leader")
    await trio.sleep(1)

    nodes.isolate("n1")

    await trio.sleep(5)
    recorded = what_happened(recorded_move(nodes)).causes
    assert recorded == (causes.BySwitchover(causes.Requested()), causes.NoHeartbeat())
    assert is_alerting(recorded_move(nodes))
