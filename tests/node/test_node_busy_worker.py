"""What an operator is told while a job runs, and what a request then does."""

import pytest
import trio
from attrs import evolve

from nefia.api.remarks.faults import WorkerAwaitsJobs
from nefia.base.errors import Conflict
from nefia.node.placement.leadership_transfer import LeadershipTransfer
from nefia.node.switchover_lock import SwitchoverLock
from nefia.raft.timing import first_of_next_epoch
from nefia.state.restore import encode_step, steps
from tests.node.job_site import APP, IP, JOB_SECONDS, WORKER, Site, waiting

pytestmark = pytest.mark.slow

CHANGED_WORKER = evolve(WORKER, stop_timeout=1)


async def restore(nodes):
    for step in steps("r-1", [*nodes.up["n1"].machine.snapshot_records()], 1):
        await nodes.ask("n1", "snapshot_restore", step=encode_step(step), accept=["present_state"])


async def test_a_replaced_worker_has_stopped_only_when_its_job_has_ended(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    await site.services.reload("n1", IP, CHANGED_WORKER)

    call = nodes.begin("n1", "service_stop", name="job")
    await trio.sleep(JOB_SECONDS - 1)
    shown = nodes.up["n1"].node.services.view("job")
    assert not call.over
    assert (shown.state, shown.wanted, shown.awaits_jobs) == ("stopping", False, True)
    await trio.sleep(2)

    assert call.result["service"]["state"] == "stopped"
    assert call.result["cut_short_by"] == ""
    assert site.running_on() == {"ip": "n1"}
    assert not site.on_n1["job"].was_cut_short


@pytest.mark.release
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_a_switchover_waits_openly_for_a_stopped_worker(nodes, nursery, is_replaced):
    site = await Site(nodes, nursery, IP, WORKER).form()
    if is_replaced:
        await site.services.reload("n1", IP, CHANGED_WORKER)
    nodes.begin("n1", "service_stop", name="job")
    await trio.sleep(0.5)

    with trio.move_on_after(1):
        await nodes.ask("n1", "transfer_leader", to="n3")

    assert site.faults() == [WorkerAwaitsJobs("job", "n1")]
    await trio.sleep(JOB_SECONDS)
    assert site.running_on() == {"ip": "n3"}


async def test_a_restore_interrupts_the_jobs(nodes, nursery):
    site = await Site(nodes, nursery, IP, WORKER).form()
    term = nodes.up["n1"].raft.term

    await restore(nodes)

    await trio.sleep(1)
    assert site.on_n1["job"].interruptions == 1
    await trio.sleep(1)
    assert site.on_n1["job"].takes_tasks
    assert site.on_n1["job"].life.term > term


@pytest.mark.release
@pytest.mark.parametrize("delay", [0, 0.3], ids=["at once", "the services stop first"])
async def test_a_restore_that_ends_the_wait_of_a_switchover_blames_no_service(
    nodes, nursery, monkeypatch, delay
):
    require_successor = LeadershipTransfer.require_successor

    async def slow_check(transfer, *arguments, **keywords):
        await transfer.replica.until(lambda: transfer.replica.raft.leader is None, delay)
        return await require_successor(transfer, *arguments, **keywords)

    monkeypatch.setattr(LeadershipTransfer, "require_successor", slow_check)
    site, call = await waiting(nodes, nursery)

    await restore(nodes)

    await trio.sleep(3)
    assert site.on_n1["job"].interruptions == 1
    assert call.result["cut_short_by"] == "another state was restored"
    assert site.running_on() == {"ip": "n2", "app": "n2", "job": "n2"}
    assert nodes.up["n2"].raft.term >= first_of_next_epoch(1)


@pytest.mark.parametrize("target", ["n2", "n3"])
async def test_the_named_node_takes_over_although_its_client_has_left(nodes, nursery, target):
    site = await Site(nodes, nursery, evolve(APP, stop_timeout=60)).form()
    site.on_n1["app"].job_seconds = 3

    with trio.move_on_after(1):
        await nodes.ask("n1", "transfer_leader", to=target)

    await trio.sleep(2.5)
    assert site.running_on() == {"app": target}


@pytest.mark.release
async def test_a_named_node_that_dies_during_that_stop_is_not_waited_for(nodes, nursery):
    site = await Site(nodes, nursery, evolve(APP, stop_timeout=60)).form()
    site.on_n1["app"].job_seconds = 5
    with trio.move_on_after(1):
        await nodes.ask("n1", "transfer_leader", to="n2")

    nodes.crash("n2")

    await trio.sleep(4.5)
    assert site.running_on() == {"app": "n3"}


async def test_a_worker_that_still_awaits_its_check_may_finish_its_job(nodes, nursery):
    """Its process runs and takes jobs before nefia calls it ready."""
    site = await Site(nodes, nursery, IP, WORKER).form()
    worker = site.on_n1["job"]
    services = nodes.up["n1"].node.services

    async def check(config, tenure):
        return "it is not ready"

    services._health.check = check
    worker.job_seconds = 0
    await nodes.ask("n1", "service_restart", name="job")
    await trio.sleep(1)
    worker.job_seconds = JOB_SECONDS
    assert (services.view("job").state, worker.takes_tasks) == ("starting", True)

    answer = await nodes.ask("n1", "transfer_leader", to="n2")

    assert not worker.interruptions
    assert answer["phases"].get("jobs_ms", 0) >= JOB_SECONDS * 1000


async def test_a_switchover_that_is_called_off_at_its_last_step_does_not_go_on():
    lock = SwitchoverLock()
    with pytest.raises(Conflict, match="called off: wrong day"), lock.preparation():
        assert lock.call_off("wrong day")
