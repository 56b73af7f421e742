"""A committed command that cannot be applied changes nothing, and the cluster goes on."""

from __future__ import annotations

import pytest

from nefia.base.errors import Internal
from nefia.state.queue.index import TaskIndex
from nefia.state.records import Task
from tests.node.cluster import Cluster

POISON = "poison"


@pytest.fixture(autouse=True)
def _mistake(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of ours: half of what a claim by a worker of that name does is done, then it raises."""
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
        assert process.node.status()["failed_index"] is not None


async def test_all_nodes_are_as_they_were_and_go_on(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    await cluster.push("n1", 1)
    await poisoned(cluster, "n1")
    await cluster.push("n1", 2)
    await all_hold(cluster, tasks=2)
    assert not cluster.failures
    assert cluster.up["n1"].raft.term == term, "nobody else had to lead"
    await poisoned(cluster, "n1")  # the first outcome, under its request id
    events = (await cluster.ask("n1", "history"))["events"]
    failed = [event for event in events if event["kind"] == "command_failed"]
    assert [event["index"] for event in failed] == [cluster.up["n2"].machine.failed_index]


async def test_so_does_one_that_applies_the_log_later(cluster: Cluster) -> None:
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


async def test_several_on_the_way_are_found_one_after_the_other(cluster: Cluster) -> None:
    cluster.crash("n3")
    for number in range(3):
        await cluster.push("n1", number)
        with pytest.raises(Internal):
            await cluster.ask("n1", "queue_claim", worker=POISON)
    await cluster.restart("n3")
    await all_hold(cluster, tasks=3)
