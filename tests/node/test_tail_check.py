"""A disk that loses its newest write without a trace loses no entry that another disk holds."""

import pytest
import trio

from nefia.node.replication.tail_check import TailCheck
from nefia.raft.entries import HardState, RepairState
from tests.node.cluster import Cluster
from tests.node.snapshots import BY_HAND, fill, tasks, with_snapshots
from tests.storage.memory_store import MemoryStore

pytestmark = pytest.mark.slow


async def stopped_with_one_copy(nursery):
    """n1 and n2 acknowledged the last of six tasks. n2 has lost it, and n3 never had it."""
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 5)
    await cluster.until(cluster.is_calm)
    cluster.crash("n3")
    await fill(cluster, 1)
    await cluster.until(cluster.is_calm)
    for name in ("n1", "n2"):
        cluster.crash(name)
    cluster.disks["n2"].entries.pop()
    return cluster


async def task_counts(cluster):
    """Run all nodes until they agree, and restart them as the daemon does."""
    with trio.fail_after(60):
        while len(cluster.up) < 3 or not cluster.is_calm():
            for name in sorted(cluster.disks.keys() - cluster.up.keys()):
                await cluster.start(name)
            await trio.sleep(0.1)
    return [len(tasks(cluster, name)) for name in sorted(cluster.up)]


def forget_state(cluster):
    disk = cluster.disks["n1"]
    disk.hard_state = HardState(disk.hard_state.term, repair=RepairState(7))


def gap_on(name):
    def spoil(cluster):
        disk = cluster.disks[name]
        disk.spoil(disk.last_index - 3, disk.last_index - 2)

    return spoil


@pytest.mark.parametrize("late_seconds", [0.0, 0.5])
@pytest.mark.parametrize(
    "fault",
    [lambda cluster: None, forget_state, gap_on("n1"), gap_on("n2")],
    ids=["sound", "state lost", "gap beside the copy", "gap beside the loss"],
)
async def test_the_last_copy_survives_the_election(nursery, fault, late_seconds):
    cluster = await stopped_with_one_copy(nursery)
    fault(cluster)
    for name in ("n2", "n3"):
        await cluster.start(name)
    await trio.sleep(late_seconds)
    assert await task_counts(cluster) == [6, 6, 6]


async def test_a_majority_waits_one_heartbeat_timeout_for_a_voter_that_is_down(nursery):
    cluster = await stopped_with_one_copy(nursery)
    began = trio.current_time()
    for name in ("n1", "n2"):
        await cluster.start(name)
    await cluster.new_leader()
    assert 0 < trio.current_time() - began - cluster.settings.options.heartbeat_timeout < 0.3
    assert await task_counts(cluster) == [6, 6, 6]


def delay_answers(monkeypatch, name, seconds):
    """Have `name` read for that long before it answers. Return an event for its first question."""
    read_after, asked = TailCheck._read_after, trio.Event()

    async def delayed(check, index, term):
        if check._raft.node_id == name:
            asked.set()
            await trio.sleep(seconds)
        return await read_after(check, index, term)

    monkeypatch.setattr(TailCheck, "_read_after", delayed)
    return asked


@pytest.mark.release
@pytest.mark.parametrize("fault", [Cluster.isolate, Cluster.pause])
async def test_a_majority_waits_no_longer_for_a_voter_that_falls_silent_when_asked(
    nursery, monkeypatch, fault
):
    cluster = await stopped_with_one_copy(nursery)
    asked = delay_answers(monkeypatch, "n3", 0.1)
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    await asked.wait()
    fault(cluster, "n3")
    began = trio.current_time()
    await cluster.new_leader()
    assert trio.current_time() - began < cluster.settings.options.heartbeat_timeout + 0.5


async def test_a_voter_that_answers_slowly_is_waited_for(nursery, monkeypatch):
    cluster = await stopped_with_one_copy(nursery)
    forget_state(cluster)  # So it cannot be elected itself.
    delay_answers(monkeypatch, "n1", 3.0)
    assert await task_counts(cluster) == [6, 6, 6]


@pytest.mark.release
async def test_voters_that_start_together_elect_a_leader_without_a_timeout(nursery):
    cluster = await stopped_with_one_copy(nursery)
    began = trio.current_time()
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    await cluster.new_leader()
    assert trio.current_time() - began < 0.3


async def test_a_running_voter_answers_from_its_memory(nursery, monkeypatch):
    """A read from disk scans a whole segment, which takes megabytes."""
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1", "n2", "n3")
    cluster.crash("n3")
    await fill(cluster, 5)
    monkeypatch.setattr(MemoryStore, "read", None)
    assert await task_counts(cluster) == [5, 5, 5]
