"""A node that can know of lost committed entries says so, and no other node does."""

import copy
from collections.abc import Callable

import pytest
import trio
from attrs import evolve

from nefia.raft.entries import Loss
from nefia.storage.interface import NO_MARK
from tests.node.cluster import SETTINGS, Cluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(nursery: trio.Nursery) -> Cluster:
    """n1 leads. A snapshot compacts the whole log."""
    snapshots = evolve(SETTINGS.snapshots, trailing_logs=0)
    nodes = Cluster(nursery, settings=evolve(SETTINGS, snapshots=snapshots))
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(1)
    return nodes


def take_snapshot(cluster: Cluster, name: str) -> Callable[[], None]:
    """Return a function that stops the node, and reverts its disk to what it is now."""
    disk = cluster.disks[name]
    then = {key: copy.copy(vars(disk)[key]) for key in ("hard_state", "entries", "commit_mark")}

    def revert() -> None:
        cluster.crash(name)
        vars(disk).update(then)

    return revert


async def losses(cluster: Cluster) -> dict[str, list[Loss]]:
    await trio.sleep(0.1)  # A write may be under way.
    return {name: disk.losses for name, disk in cluster.disks.items() if disk.losses}


async def go_on_without_n1(cluster: Cluster, *, later: int, compacts: bool) -> None:
    leader = await cluster.new_leader("n1")
    await trio.sleep(1)
    for _ in range(later):
        await cluster.push(leader, "later")
    if compacts:
        await cluster.ask(leader, "snapshot")
        await cluster.until(lambda: cluster.up[leader].raft.log.base_index > 0)


async def lose(cluster: Cluster, count: int, *, later: int, compacts: bool) -> Loss:
    """Let n2 and n3 go on without entries that n1, which is cut off, has committed with n2."""
    revert, first = take_snapshot(cluster, "n2"), cluster.up["n1"].raft.log.last_index + 1
    cluster.crash("n3")
    for _ in range(count):
        await cluster.push("n1", "acknowledged")
    await trio.sleep(0.1)
    last = cluster.up["n1"].raft.commit_index
    cluster.isolate("n1")
    revert()
    await cluster.start("n2")
    await cluster.start("n3")
    await go_on_without_n1(cluster, later=later, compacts=compacts)
    return Loss(first, last)


@pytest.mark.release
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("compacts", [False, True])
@pytest.mark.parametrize(("count", "later"), [(1, 20), (20, 0)])
async def test_the_last_holder_of_committed_entries_reports_their_loss(
    cluster: Cluster, count: int, later: int, compacts: bool, restarts: bool
) -> None:
    lost = await lose(cluster, count, later=later, compacts=compacts)
    if restarts:
        await cluster.restart("n1")
    cluster.heal()
    await cluster.until(cluster.is_calm, 60)
    found = (await losses(cluster)).get("n1")
    # A node that rejects a snapshot learns only that its last entry conflicts.
    rejected = compacts and not restarts and not later
    assert found == [Loss(lost.first + 2, lost.last) if rejected else lost]
    await cluster.restart("n1")
    await trio.sleep(5)
    assert await losses(cluster) == {"n1": found}
    assert "changes are lost" in cluster.up["n1"].node.status().warning
    assert "n1 knows of" in cluster.up["n3"].node.status().warning
    events = (await cluster.ask(await cluster.new_leader(), "history"))["events"]
    assert ("entries_lost", "n1") in [(each["kind"], each["node_id"]) for each in events]


async def test_a_start_notices_a_snapshot_that_has_replaced_its_mark(cluster: Cluster) -> None:
    """The node has crashed after it stored the snapshot, and before it reset its log."""
    lost = await lose(cluster, 1, later=20, compacts=True)
    cluster.crash("n1")
    area = cluster.disks[await cluster.new_leader()].snapshot_area
    cluster.disks["n1"].snapshot_area.snapshots.update(area.snapshots)
    await cluster.start("n1")
    assert await losses(cluster) == {"n1": [lost]}


async def test_without_its_mark_a_restarted_node_cannot_know(cluster: Cluster) -> None:
    await lose(cluster, 1, later=1, compacts=False)
    cluster.crash("n1")
    cluster.disks["n1"].commit_mark = NO_MARK
    await cluster.start("n1")
    cluster.heal()
    await cluster.until(cluster.is_calm)
    assert await losses(cluster) == {}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("compacts", [False, True])
async def test_uncommitted_entries_are_replaced_silently(
    cluster: Cluster, compacts: bool, restarts: bool
) -> None:
    cluster.isolate("n1")
    cluster.begin("n1", "queue_push", payload="never acknowledged")
    await go_on_without_n1(cluster, later=3, compacts=compacts)
    raft = cluster.up["n1"].raft
    assert raft.log.last_index > raft.commit_index
    if restarts:
        await cluster.restart("n1")
    cluster.heal()
    await cluster.until(cluster.is_calm)
    assert await losses(cluster) == {}


@pytest.mark.parametrize("seed", range(6))
async def test_the_leader_reports_a_follower_that_went_back(cluster: Cluster, seed: int) -> None:
    revert, first = take_snapshot(cluster, "n2"), cluster.up["n1"].raft.log.last_index + 1
    for _ in range(3):
        await cluster.push("n1", "acknowledged")
    await cluster.until(cluster.is_calm)
    await trio.sleep(0.2)
    revert()
    await trio.sleep(seed * 0.37)
    await cluster.start("n2")
    await cluster.until(cluster.is_calm)
    assert await losses(cluster) == {"n1": [Loss(first, first + 2, "n2")]}


@pytest.mark.parametrize("has_amnesia", [False, True])
async def test_a_follower_that_reports_its_corruption_is_only_repaired(
    cluster: Cluster, has_amnesia: bool
) -> None:
    for _ in range(3):
        await cluster.push("n1", "acknowledged")
    await cluster.until(cluster.is_calm)
    await trio.sleep(0.2)
    cluster.crash("n2")
    disk = cluster.disks["n2"]
    if has_amnesia:
        disk.cut(disk.last_index - 2)
    else:
        disk.spoil(disk.last_index - 1, disk.last_index)
    await cluster.start("n2")
    await trio.sleep(5)
    if "n2" not in cluster.up:  # A repair reopens the node.
        await cluster.start("n2")
    await cluster.until(cluster.is_calm)
    assert await losses(cluster) == {}
