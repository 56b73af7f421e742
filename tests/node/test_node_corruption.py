"""Nodes that have lost part of their log repair it from the other members."""

import pytest
import trio

from nefia.base.errors import DataDamaged, NoLeader
from nefia.diagnosis.why import explain
from nefia.raft.entries import HardState
from tests.diagnosis.statuses import received
from tests.node.cluster import Cluster, Process
from tests.node.snapshots import BY_HAND, fill, tasks, with_snapshots

pytestmark = pytest.mark.slow


async def formed(nursery: trio.Nursery, *names: str, changes: int = 20) -> Cluster:
    cluster = Cluster(nursery)
    await cluster.form(*names)
    for number in range(changes):
        await cluster.push(names[0], number)
    await cluster.until(cluster.is_calm)
    return cluster


def is_intact(process: Process) -> bool:
    return process.raft.hard_state.repair is None


def history(cluster: Cluster) -> list[str]:
    return [event.kind for event in cluster.up["n1"].machine.history(100)]


async def test_a_leader_fills_a_gap(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery, "n1", "n2", "n3")
    cluster.crash("n3")
    disk = cluster.disks["n3"]
    disk.spoil(8, 9)
    n3 = await cluster.start("n3")
    assert n3.raft.log.last_index == 7
    evidence = (await cluster.ask("n3", "status"))["evidence"]
    assert evidence["healing"]["first"] == 8
    await cluster.until(lambda: is_intact(n3))
    await cluster.until(cluster.is_calm)
    assert len(tasks(cluster, "n3")) == 20
    assert disk.corruption is None
    await cluster.until(lambda: "log_healed" in history(cluster))
    assert "log_damaged" in history(cluster)


async def test_a_leader_that_reads_corruption_transfers_leadership_first(
    nursery: trio.Nursery,
) -> None:
    cluster = await formed(nursery, "n1", "n2", "n3")
    began = trio.current_time()
    cluster.up["n1"].node.replica.fail(DataDamaged("entry 8 cannot be read"))
    await cluster.new_leader("n1")
    assert trio.current_time() - began < 0.2, "nobody had to miss it"
    await cluster.until(lambda: "n1" in cluster.failures)


async def test_with_a_gap_two_of_three_go_on(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery, "n1", "n2", "n3")
    cluster.crash("n3")
    cluster.crash("n1")
    cluster.disks["n1"].spoil(8, cluster.disks["n1"].last_index)
    await cluster.start("n1")
    assert await cluster.new_leader() == "n2"
    await cluster.push("n2", "more")
    await cluster.until(cluster.is_calm)
    assert len(tasks(cluster, "n1")) == 21


async def test_without_a_leader_a_member_fills_the_gap_of_the_only_electable_node(
    nursery: trio.Nursery,
) -> None:
    cluster = await formed(nursery, "n1", "n2", "n3")
    cluster.crash("n2")
    await cluster.push("n1", "n2 lacks it")
    await cluster.until(cluster.is_calm)
    cluster.crash("n3")
    cluster.crash("n1")
    cluster.disks["n1"].spoil(8, 9)
    await cluster.start("n2")
    await trio.sleep(2)  # Otherwise n2 would copy the last entry at its start, and could lead.
    await cluster.start("n1")
    await cluster.until(lambda: "n1" in cluster.failures)
    assert isinstance(cluster.failures["n1"], DataDamaged), "it rereads its log"
    await cluster.start("n1")
    assert await cluster.new_leader() == "n1"
    assert len(tasks(cluster, "n1")) == 21


async def test_a_node_with_amnesia_waits_for_a_majority_without_it(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery, "n1", "n2", "n3")
    cluster.crash("n3")
    cluster.crash("n1")
    disk = cluster.disks["n1"]
    disk.cut(8)
    disk.hard_state = HardState(1)
    n1 = await cluster.start("n1")
    await trio.sleep(20)
    assert cluster.leader is None
    assert not is_intact(n1)
    status = await cluster.ask("n1", "status")
    assert not status["healthy"]
    assert status["failure_tolerance"] < 0
    assert any("wait until n3 can be reached" in sentence for sentence in explain(received(status)))
    await cluster.restart("n1")
    await cluster.start("n3")
    assert await cluster.new_leader() in ("n2", "n3")
    await cluster.until(lambda: is_intact(cluster.up["n1"]))
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert len(tasks(cluster, "n1")) == 20


async def test_a_single_node_loses_nothing_that_a_snapshot_covers(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1")
    await fill(cluster, 10)
    index = (await cluster.ask("n1", "snapshot"))["index"]
    await fill(cluster, 3, seed=2)
    cluster.crash("n1")
    cluster.disks["n1"].spoil(index - 2, index - 1)
    n1 = await cluster.start("n1")
    assert is_intact(n1)
    assert await cluster.new_leader() == "n1"
    assert len(tasks(cluster, "n1")) == 13


async def test_a_single_node_reports_corruption_and_proposes_no_new_cluster(
    nursery: trio.Nursery,
) -> None:
    cluster = await formed(nursery, "n1")
    cluster.crash("n1")
    cluster.disks["n1"].cut(0)
    await cluster.start("n1")
    await trio.sleep(5)
    with pytest.raises(NoLeader):
        await cluster.push("n1", "more")
    status = await cluster.ask("n1", "status")
    assert "init" not in status.get("hint", "")
