"""Whatever happens between two batches of a worker, it is treated as a worker that runs."""

import pytest
import trio
from attrs import evolve

from nefia.services.interface import BatchEnded
from tests.node.job_site import APP, WORKER, Site
from tests.node.job_stubs import StubWorker

pytestmark = pytest.mark.slow

START_SECONDS = 1.0


@pytest.fixture
def ends_batch(monkeypatch):
    """Each end of a worker is then that of a batch."""

    async def failed(worker):
        await worker._failure.wait()
        return BatchEnded("exit code 0")

    monkeypatch.setattr(StubWorker, "failed", failed)


async def formed(nodes, nursery):
    site = await Site(nodes, nursery, APP, WORKER).form()
    site.on_n1["job"].start_seconds = START_SECONDS
    return site


async def test_batches_cause_no_fault_no_event_and_no_move(ends_batch, nodes, nursery):
    site = await formed(nodes, nursery)
    history = nodes.up["n1"].machine.history(1)
    for _ in range(10):
        site.on_n1["job"].fail()
        await trio.sleep(START_SECONDS / 2)
        assert site.faults() == []
        await trio.sleep(START_SECONDS)
        assert site.running_on() == {"app": "n1", "job": "n1"}
    assert nodes.up["n1"].machine.history(1) == history


@pytest.mark.release
@pytest.mark.parametrize("after_seconds", [0.005, START_SECONDS / 2])
async def test_a_switchover_between_batches_moves_it(ends_batch, nodes, nursery, after_seconds):
    site = await formed(nodes, nursery)
    site.on_n1["job"].fail()
    await trio.sleep(after_seconds)
    await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(2 * START_SECONDS)
    assert site.running_on() == {"app": "n2", "job": "n2"}
    assert not site.services.lives.overlaps()


@pytest.mark.release
async def test_no_batch_begins_while_a_push_is_installed(ends_batch, nodes, nursery):
    site = await formed(nodes, nursery)
    site.services.holds["n1"] = "a push is being installed"
    site.on_n1["job"].fail()
    await trio.sleep(2 * START_SECONDS)
    assert not site.on_n1["job"].runs
    site.services.holds["n1"] = ""
    await trio.sleep(2 * START_SECONDS)
    assert site.on_n1["job"].runs


@pytest.mark.release
async def test_a_worker_that_cannot_begin_its_next_batch_moves(ends_batch, nodes, nursery):
    site = await Site(nodes, nursery, APP, evolve(WORKER, on_failure="auto")).form()
    site.break_for_good("job")
    await nodes.until(lambda: site.running_on().get("job") in ("n2", "n3"))
