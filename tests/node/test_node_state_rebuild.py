"""A committed command that cannot be applied changes nothing, and the cluster goes on."""

import pytest
import trio

from nefia.base.errors import Internal
from nefia.state.queue.index import TaskIndex
from nefia.state.records import Task
from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow

POISON = "poison"


@pytest.fixture(autouse=True)
def _planted_bug(monkeypatch: pytest.MonkeyPatch) -> None:
    """Plant a bug: a claim by the worker named `POISON` is half applied, and then raises."""
    replace = TaskIndex.replace

    def raises(self: TaskIndex, old: Task, new: Task) -> None:
        replace(self, old, new)
        if new.worker == POISON:
            raise KeyError("something")

    monkeypatch.setattr(TaskIndex, "replace", raises)


async def poisoned(cluster: Cluster, name: str) -> None:
    with pytest.raises(Internal):
        await cluster.ask(name, "queue_claim", worker=POISON, request_id="r-1")


async def all_hold(cluster: Cluster, tasks: int) -> None:
    await cluster.until(lambda: cluster.is_calm() and len(cluster.digests()) == 1)
    for process in cluster.up.values():
        stats = process.machine.queue_stats()["default"]
        assert (stats.pending, stats.leased) == (tasks, 0)
        assert process.node.status().failed_index is not None


async def test_all_nodes_keep_their_state_and_continue(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    await cluster.push("n1", 1)
    await poisoned(cluster, "n1")
    await cluster.push("n1", 2)
    await all_hold(cluster, tasks=2)
    assert not cluster.failures
    assert cluster.up["n1"].raft.term == term, "nobody else had to lead"
    await poisoned(cluster, "n1")  # The same request id returns the first outcome.
    events = (await cluster.ask("n1", "history"))["events"]
    failed = [event for event in events if event["kind"] == "command_failed"]
    assert [event["index"] for event in failed] == [cluster.up["n2"].machine.failed_index]


@pytest.mark.release
async def test_a_node_that_applies_the_log_later_rebuilds_too(cluster: Cluster) -> None:
    cluster.crash("n3")
    await cluster.push("n1", 1)
    await poisoned(cluster, "n1")
    for name in ("n1", "n2"):
        cluster.crash(name)
    for name in ("n1", "n2", "n3"):
        await cluster.restart(name)
    await cluster.push(await cluster.new_leader(), 2)
    await all_hold(cluster, tasks=2)
    assert not cluster.failures


@pytest.mark.release
async def test_several_failing_entries_are_found_one_after_the_other(cluster: Cluster) -> None:
    cluster.crash("n3")
    for number in range(3):
        await cluster.push("n1", number)
        with pytest.raises(Internal):
            await cluster.ask("n1", "queue_claim", worker=POISON)
    await cluster.restart("n3")
    await all_hold(cluster, tasks=3)


@pytest.mark.release
async def test_leases_still_expire_in_an_idle_cluster(cluster: Cluster) -> None:
    await cluster.push("n1", 1)
    await trio.sleep(2)
    await poisoned(cluster, "n1")
    await trio.sleep(2)
    await cluster.ask("n1", "queue_claim", worker="gone", lease="3s")
    await trio.sleep(5)
    assert cluster.up["n1"].machine.queue_stats()["default"].leased == 0
