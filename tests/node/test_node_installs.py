"""Snapshot transfers to lagging nodes, under faults (dissertation, chapter 5)."""

from collections.abc import Callable, Iterator
from random import Random

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.net import transfer
from nefia.raft.entries import RepairState
from tests.node.cluster import SETTINGS, Cluster
from tests.node.snapshots import (
    BY_HAND,
    FEW,
    base_index,
    fill,
    held,
    staged_bytes,
    with_snapshots,
)

pytestmark = pytest.mark.release

BLOCK_BYTES = 4_096


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(transfer, "WINDOW_BYTES", 4 * BLOCK_BYTES)


async def behind(cluster: Cluster) -> None:
    """Make n3 miss entries that the others have compacted."""
    await cluster.form("n1", "n2", "n3")
    cluster.crash("n3")
    await fill(cluster)
    await cluster.ask("n1", "snapshot")
    await cluster.ask("n2", "snapshot")
    await cluster.until(lambda: base_index(cluster, "n1") > 10 and base_index(cluster, "n2") > 10)


async def test_a_node_far_behind_gets_a_snapshot(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await behind(cluster)
    assert cluster.disks["n3"].last_index < base_index(cluster, "n1")
    await cluster.start("n3")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert base_index(cluster, "n3") == held(cluster, "n1")[0] == held(cluster, "n3")[0]
    await cluster.restart("n3")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


async def test_a_new_node_gets_a_snapshot(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1")
    await fill(cluster)
    await cluster.ask("n1", "snapshot")
    await cluster.start("n2")
    added = await cluster.ask("n1", "add_peer", id="n2", addr="n2:9700")
    assert added["member"]["voter"]
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert base_index(cluster, "n2") > 10


@pytest.mark.slow
async def test_it_catches_up_under_constant_load(nursery: trio.Nursery) -> None:
    """The leader keeps taking snapshots and compacting while one is in transit."""
    cluster = with_snapshots(nursery, evolve(FEW, threshold=10, interval=0.5))
    await behind(cluster)
    taken = held(cluster, "n1")[0]
    pushing = trio.CancelScope()

    async def push() -> None:
        with pushing:
            while True:
                await fill(cluster, 1)

    cluster.disks["n3"].write_latency = lambda: 0.08  # One transfer then takes seconds.
    await cluster.start("n3")
    nursery.start_soon(push)
    leader = cluster.up["n1"].raft
    n3 = cluster.up["n3"].raft

    def is_caught_up() -> bool:
        assert leader.leader is not None
        return leader.log.last_index - leader.leader.progress["n3"].match_index < 64

    await cluster.until(lambda: n3.log.base_index > 10, 60)
    assert held(cluster, "n1")[0] > taken + 20
    await cluster.until(is_caught_up, 60)
    pushing.cancel()
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    await trio.sleep(10)
    await fill(cluster, 30)
    await cluster.until(lambda: base_index(cluster, "n1") > leader.log.last_index - 40)


async def halfway(cluster: Cluster) -> None:
    """Wait until n3 is receiving a snapshot."""
    await behind(cluster)
    cluster.disks["n3"].write_latency = lambda: 0.05
    await cluster.start("n3")
    await cluster.until(lambda: staged_bytes(cluster, "n3") > 10 * BLOCK_BYTES)


@pytest.fixture
def staged_at() -> Iterator[Callable[[], list[int]]]:
    """Return how many bytes were already staged at the start of each transfer."""
    with capture_logs() as logs:
        yield lambda: [each["staged"] for each in logs if each["event"] == "snapshot_arrives"]


async def test_a_transfer_resumes_after_a_broken_connection(
    nursery: trio.Nursery, staged_at: Callable[[], list[int]]
) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await halfway(cluster)
    for stream in cluster.net.between("n1", "n3"):
        stream.reset()
    await cluster.until(cluster.is_calm)
    first, second = staged_at()
    assert first == 0
    assert second >= 10 * BLOCK_BYTES
    assert len(cluster.digests()) == 1


async def test_a_transfer_resumes_after_the_follower_restarts(
    nursery: trio.Nursery, staged_at: Callable[[], list[int]]
) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await halfway(cluster)
    await cluster.restart("n3")
    await cluster.until(cluster.is_calm)
    assert staged_at()[-1] > 0
    assert len(cluster.digests()) == 1


async def test_another_leader_starts_over_with_its_own_snapshot(nursery: trio.Nursery) -> None:
    """The part that n1 has sent is never mixed with the snapshot from n2."""
    cluster = with_snapshots(nursery, BY_HAND)
    await halfway(cluster)
    cluster.crash("n1")
    assert await cluster.new_leader("n1") == "n2"
    await cluster.until(cluster.is_calm)
    assert cluster.up["n3"].raft.leader_id == "n2"
    assert base_index(cluster, "n3") in held(cluster, "n2")
    assert cluster.disks["n3"].snapshot_area.staged is None
    await cluster.restart("n1")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


async def test_a_transfer_to_a_frozen_follower_times_out_and_is_retried(
    nursery: trio.Nursery,
) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await halfway(cluster)
    held_entries = cluster.up["n1"].node.snapshotter.held
    assert held_entries.keys() == {"n3"}
    cluster.pause("n3")
    await cluster.until(lambda: not held_entries, 2 * SETTINGS.transport_timeout)
    cluster.resume("n3")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


async def test_a_node_that_can_store_no_snapshot_counts_as_stalled(nursery: trio.Nursery) -> None:
    """Nobody could commit, so the leader stays, and knows why."""
    cluster = with_snapshots(nursery, BY_HAND)
    await halfway(cluster)
    cluster.disks["n3"].stall()
    await trio.sleep(1)
    cluster.crash("n2")
    await trio.sleep(10)
    assert cluster.up["n1"].raft.leader.stalled_voters == {"n3"}


@pytest.mark.parametrize("seconds", [0.0, 0.02, 0.2])
async def test_a_follower_that_dies_around_the_install(
    nursery: trio.Nursery, seconds: float
) -> None:
    """The data is complete, and the node dies before, while or after it resets its log."""
    cluster = with_snapshots(nursery, BY_HAND)
    await behind(cluster)
    cluster.disks["n3"].write_latency = lambda: 0.05
    await cluster.start("n3")
    await cluster.until(lambda: held(cluster, "n3"))
    await trio.sleep(seconds)
    await cluster.restart("n3")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1


async def test_a_corrupt_snapshot_is_not_installed(nursery: trio.Nursery) -> None:
    """The leader notices, takes another snapshot, and sends that one."""
    cluster = with_snapshots(nursery, BY_HAND)
    await behind(cluster)
    corrupted = held(cluster, "n1")[0]
    cluster.disks["n1"].snapshot_area.corrupt(Random(1))
    await fill(cluster, 1)
    await cluster.start("n3")
    await cluster.until(cluster.is_calm)
    assert corrupted not in held(cluster, "n1")
    assert corrupted not in held(cluster, "n3")
    assert len(cluster.digests()) == 1


async def test_a_node_that_discards_its_state_gets_the_leaders(nursery: trio.Nursery) -> None:
    """A node discards its state after it has accepted forged entries. See `raft.repair`."""
    cluster = with_snapshots(nursery, FEW)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 50)
    name = cluster.follower()
    raft = cluster.up[name].raft
    await cluster.until(lambda: base_index(cluster, name) > 30)
    before = held(cluster, name)
    repair_state = RepairState(7, raft.log.last_term, raft.log.last_index)
    cluster.up[name].node.replica.post(
        lambda now: raft.discard_log(evolve(raft.hard_state, repair=repair_state))
    )
    await cluster.until(lambda: raft.hard_state.repair == repair_state)
    await cluster.until(lambda: raft.hard_state.repair is None)
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert not set(before) & set(held(cluster, name)) or held(cluster, name)[0] >= before[0]
    await cluster.restart(name)
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
