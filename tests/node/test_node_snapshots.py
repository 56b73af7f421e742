"""Real nodes take snapshots, compact their logs, start from snapshots and restore them."""

from contextlib import ExitStack
from io import BytesIO
from random import Random
from typing import Any

import pytest
import trio
from attrs import evolve

from nefia.api.watch import MissedEvent
from nefia.base.errors import ChangeInProgress, Conflict, NefiaError, NotInitialized
from nefia.config import load
from nefia.node.settings import SnapshotSettings
from nefia.node.snapshot import snapshotter
from nefia.raft.repair import SUSPICION_TIMEOUTS
from nefia.raft.timing import MAX_EPOCHS_AHEAD, Options, epoch_of
from nefia.state.restore import Step, encode_step, steps
from nefia.state.watch_events import WatchEvent
from nefia.storage.snapshot.format import read_records
from tests.node.cluster import SETTINGS, Cluster
from tests.node.embedded import apply
from tests.node.snapshots import (
    BY_HAND,
    FEW,
    PAYLOAD_CHARACTERS,
    TRAILING,
    base_index,
    fill,
    held,
    tasks,
    with_snapshots,
)
from tests.state.words import Words

pytestmark = pytest.mark.slow

# Taking snapshots.


@pytest.mark.release
@pytest.mark.slow
async def test_a_snapshot_is_taken_when_enough_was_applied(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, FEW)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 50)
    await cluster.until(lambda: all(base_index(cluster, name) > 30 for name in cluster.up))
    for name in cluster.up:
        assert held(cluster, name), "the log is compacted, but there is no snapshot"
        newest = held(cluster, name)[0]
        assert base_index(cluster, name) == newest - TRAILING
        assert len(held(cluster, name)) <= FEW.retain
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    before = tasks(cluster, "n1")
    taken = {name: held(cluster, name) for name in cluster.up}
    await trio.sleep(100)
    assert {name: held(cluster, name) for name in cluster.up} == taken
    for name in ("n2", "n3", "n1"):
        await cluster.restart(name)
    await cluster.new_leader()
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert tasks(cluster, "n1") == before
    await fill(cluster, 1)


async def test_a_state_that_only_grows_takes_snapshots(nursery: trio.Nursery) -> None:
    """Five entries of a few kilobytes are neither many nor large, but they are much to replay."""
    cluster = with_snapshots(nursery, SnapshotSettings(max_work=450))
    await cluster.form("n1")
    # The second waits for a change for each KiB of the first, whose 500 tasks count 1,635 KiB.
    for snapshots, pushes in ((1, 5), (2, 17)):
        for _ in range(pushes):
            await trio.sleep(5)
            assert len(held(cluster, "n1")) == snapshots - 1
            await cluster.ask("n1", "queue_push", tasks=[{"payload": 1}] * 100)
        await trio.sleep(5)
        assert len(held(cluster, "n1")) == snapshots


async def test_no_snapshot_is_taken_below_the_threshold(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, evolve(FEW, threshold=500))
    await cluster.form("n1")
    await fill(cluster, 30)
    await trio.sleep(100)
    assert held(cluster, "n1") == []


async def turn_over(cluster: Cluster, count: int) -> None:
    """Lengthen the log as `fill` does, without growing the state."""
    for _ in range(count):
        pushed = await cluster.push("n1", "x" * PAYLOAD_CHARACTERS)
        await cluster.ask("n1", "queue_remove", ids=[pushed["task"]["id"]])
    await trio.sleep(5)


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_long_log_triggers_a_snapshot(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    settings = SnapshotSettings(trailing_logs=TRAILING, max_log_bytes=100_000)
    cluster = with_snapshots(nursery, settings)
    await cluster.form("n1")
    await turn_over(cluster, 40)
    if restarts:  # The new process finds these entries on disk only.
        monkeypatch.setattr("nefia.storage.startup.LOADED_BYTES", 0)
        await cluster.restart("n1")
        await cluster.new_leader()
    assert held(cluster, "n1") == []
    await turn_over(cluster, 20)
    await cluster.until(lambda: held(cluster, "n1"))
    await trio.sleep(100)
    assert len(held(cluster, "n1")) == 1


@pytest.mark.release
async def test_a_snapshot_waits_until_the_log_is_as_large_as_the_state(
    nursery: trio.Nursery,
) -> None:
    cluster = with_snapshots(nursery, SnapshotSettings(max_log_bytes=20_000))
    await cluster.form("n1")
    await fill(cluster, 30)
    state_bytes = cluster.up["n1"].machine.budget.used_bytes
    logged_bytes = 0
    while not held(cluster, "n1"):
        assert logged_bytes <= state_bytes
        logged_bytes = log_bytes(cluster)
        await turn_over(cluster, 2)
    assert logged_bytes > 0.9 * state_bytes
    # Large entries are not kept by their number, however long the log was.
    await trio.sleep(5)
    assert 20_000 < log_bytes(cluster) < 30_000


def log_bytes(cluster: Cluster) -> int:
    return sum(entry.size_bytes for entry in cluster.disks["n1"].entries)


@pytest.mark.parametrize("is_set", [False, True])
async def test_only_a_threshold_that_was_set_disregards_the_states_size(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, is_set: bool
) -> None:
    monkeypatch.setattr(snapshotter, "SNAPSHOT_THRESHOLD", FEW.threshold)
    cluster = with_snapshots(nursery, FEW if is_set else evolve(FEW, threshold=None))
    await cluster.form("n1")
    await fill(cluster, 25)
    await trio.sleep(5)
    assert bool(held(cluster, "n1")) == is_set
    # The bytes of these entries are few, but a start would have to replay each.
    for _ in range(100):
        await cluster.ask("n1", "queue_cancel", id="1")
    await trio.sleep(5)
    assert held(cluster, "n1")


async def test_an_embedded_machine_counts_with_its_last_snapshot(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, SnapshotSettings(max_log_bytes=2_000))
    cluster.hosts["n1"] = Words
    await cluster.form("n1")
    taken = set()
    for _ in range(40):
        await apply(cluster, "n1", b"w" * 2_000)
        await trio.sleep(2)
        taken.update(held(cluster, "n1"))
    assert 3 <= len(taken) <= 5


@pytest.mark.parametrize(
    ("raft", "threshold"),
    [("{}", None), ("{snapshot_threshold: 8192}", 8192), ("{snapshot_threshold: 5}", 5)],
)
def test_the_threshold_is_set_only_by_a_file_that_has_it(tmp_path, raft, threshold) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text(f"cluster: {{enabled: false, raft: {raft}}}")
    loaded = load(path, state_dir=str(tmp_path), environ={}, is_root=True).cluster.raft
    assert loaded.snapshot_threshold == (threshold or 8192)
    assert SnapshotSettings.of(loaded).threshold == threshold
    assert SnapshotSettings.of(evolve(loaded, snapshot_threshold=7)).threshold == 7


async def test_a_snapshot_is_taken_on_request(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.start("n1")
    with pytest.raises(NotInitialized):
        await cluster.ask("n1", "snapshot")
    await cluster.ask("n1", "init")
    await cluster.new_leader()
    await fill(cluster, 10)
    process = cluster.up["n1"]
    first = await cluster.ask("n1", "snapshot")
    assert first.keys() == {"index", "term", "bytes"}
    assert first["index"] == process.machine.applied_index
    assert first["term"] == process.raft.term
    assert await cluster.ask("n1", "snapshot") == first
    await fill(cluster, 1)
    assert (await cluster.ask("n1", "snapshot"))["index"] == first["index"] + 1
    assert held(cluster, "n1") == [first["index"] + 1, first["index"]]


async def test_changes_made_during_a_snapshot_are_not_in_it(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1")
    await fill(cluster)
    cluster.disks["n1"].write_latency = lambda: 0.05
    index, digest = cluster.up["n1"].machine.applied_index, cluster.up["n1"].machine.digest()
    taken: list[dict[str, Any]] = []

    async def take() -> None:
        taken.append(await cluster.ask("n1", "snapshot"))

    nursery.start_soon(take)
    await trio.sleep(0.01)
    await fill(cluster, 3)
    await cluster.until(lambda: taken)
    assert taken[0]["index"] == index
    cluster.disks["n1"].entries = cluster.disks["n1"].entries[:index]
    cluster.crash("n1")
    await cluster.start("n1")
    assert cluster.up["n1"].machine.digest() == digest


async def test_a_full_disk_costs_the_snapshot_only(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1")
    await fill(cluster, 10)
    cluster.disks["n1"].fail(full=True)
    with pytest.raises(NefiaError, match="No room left"):
        await cluster.ask("n1", "snapshot")
    cluster.disks["n1"].repair()
    assert held(cluster, "n1") == []
    assert cluster.up["n1"].raft.log.base_index == 0, "only the log has these entries"
    await fill(cluster, 1)
    await cluster.restart("n1")
    await cluster.new_leader()
    assert len(tasks(cluster, "n1")) == 11
    assert (await cluster.ask("n1", "snapshot"))["index"]
    assert not cluster.failures


# Starting from snapshots.


async def test_a_corrupt_snapshot_falls_back_to_the_previous_one(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1")
    await fill(cluster, 3)
    first = await cluster.ask("n1", "snapshot")
    await fill(cluster, TRAILING - 1)
    await cluster.ask("n1", "snapshot")
    await fill(cluster, 2)
    before = tasks(cluster, "n1")
    cluster.crash("n1")
    cluster.disks["n1"].snapshot_area.corrupt(Random(1))
    await cluster.start("n1")
    assert held(cluster, "n1") == [first["index"]]
    await cluster.new_leader()
    assert tasks(cluster, "n1") == before


async def test_without_a_sound_snapshot_the_state_comes_from_the_leader(
    nursery: trio.Nursery,
) -> None:
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 20)
    for name in cluster.up:
        await cluster.ask(name, "snapshot")
    await cluster.until(lambda: cluster.disks["n3"].base_index > 10)
    cluster.crash("n3")
    cluster.disks["n3"].snapshot_area.corrupt(Random(1))
    before = tasks(cluster, "n1")
    n3 = await cluster.start("n3")
    assert n3.raft.log.last_index == cluster.up["n1"].raft.log.last_index, "its log is kept"
    assert not n3.node.bootstrapper.is_waiting
    await cluster.until(lambda: not n3.raft.repair.lacks_snapshot)
    await cluster.until(cluster.is_calm)
    assert tasks(cluster, "n3") == before
    await cluster.restart("n3")
    assert tasks(cluster, "n3") == before


# Restoring a snapshot.


async def saved(cluster: Cluster, name: str) -> list[Step]:
    """Return the steps that `nefia snapshot restore` would send for a node's newest snapshot."""
    await cluster.ask(name, "snapshot")
    info, data = max(
        cluster.disks[name].snapshot_area.snapshots.values(), key=lambda each: each[0].order
    )
    records = list(read_records(BytesIO(data), info, "it"))
    return list(steps("r-1", records, info.place.term))


async def send(cluster: Cluster, name: str, made: list[Step]) -> None:
    for step in made:
        await cluster.ask(
            name, "snapshot_restore", step=encode_step(step), accept=["present_state"]
        )


@pytest.mark.release
async def test_restored_state_is_on_all_nodes_and_begins_an_epoch(nursery: trio.Nursery) -> None:
    cluster = with_snapshots(nursery, FEW)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 20)
    before = tasks(cluster, "n1")
    made = await saved(cluster, "n1")
    await fill(cluster, 20, seed=2)
    old = (await cluster.ask("n1", "queue_claim", worker="w"))["task"]
    cluster.crash("n3")
    await send(cluster, "n1", made)
    await cluster.until(lambda: cluster.leader and cluster.up[cluster.leader].raft.term >= 1 << 40)
    await cluster.start("n3")
    leader = await cluster.new_leader()
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert tasks(cluster, "n3") == before
    with pytest.raises(Conflict):
        await cluster.ask(leader, "queue_ack", id=old["id"], token=old["token"])
    claimed = (await cluster.ask(leader, "queue_claim", worker="w"))["task"]
    assert claimed["id"] == old["id"]
    assert claimed["token"] > max(old["token"], 1 << 40)
    assert int((await cluster.push(leader, 1))["task"]["id"]) == 41
    for name in ("n1", "n2", "n3"):
        await cluster.restart(name)
    await cluster.new_leader()
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    assert {process.raft.term >> 40 for process in cluster.up.values()} == {1}


async def test_a_watcher_is_told_that_everything_has_changed(nursery: trio.Nursery) -> None:
    """One node applies the steps as they come, and another all at once."""
    cluster = with_snapshots(nursery, BY_HAND)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 5)
    made = await saved(cluster, "n1")
    await fill(cluster, 1)
    await cluster.until(cluster.is_calm)
    missed = MissedEvent(None)
    with ExitStack() as stack:
        watchers = {
            name: stack.enter_context(cluster.up[name].node.watchers.watch(["queue"]))
            for name in ("n2", "n3")
        }
        cluster.isolate("n3")
        await send(cluster, "n1", made)
        cluster.heal()
        for watcher in watchers.values():
            assert await watcher.take() == [missed]
        await cluster.new_leader()
        await fill(cluster, 1, seed=2)
        for watcher in watchers.values():
            (happening,) = await watcher.take()
            assert isinstance(happening, WatchEvent)
            assert happening.change == "pushed"


@pytest.mark.release
async def test_a_restore_that_is_cut_short_changes_nothing(nursery: trio.Nursery) -> None:
    """No snapshot is taken meanwhile, since only the log has the steps received so far."""
    cluster = with_snapshots(nursery, FEW)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 10)
    made = await saved(cluster, "n1")
    await send(cluster, "n1", made[:-1])
    with pytest.raises(ChangeInProgress):
        await cluster.ask("n1", "snapshot")
    await fill(cluster, 40, seed=3)
    taken = held(cluster, "n1")
    await trio.sleep(10)
    assert held(cluster, "n1") == taken
    cluster.crash("n1")
    leader = await cluster.new_leader("n1")
    await send(cluster, leader, made[-1:])  # Any leader has all the earlier steps.
    await cluster.until(lambda: len(tasks(cluster, leader)) == 10)
    await cluster.restart("n1")
    await send(cluster, await cluster.new_leader(), made[:-1])
    assert {len(tasks(cluster, name)) for name in cluster.up} == {10}


# In the long run.

HOUR_SECONDS = 3_600.0
DAYS = 3
RARELY = SnapshotSettings(threshold=500, interval=120.0, trailing_logs=200)


@pytest.mark.release
@pytest.mark.slow
async def test_days_of_rare_writes_leaves_little_behind(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Time entries continue, one a minute, while tasks can expire. Long timers keep the test
    fast.
    """
    for chore in (
        "cluster.member_reconciler.CHECK",
        "monitors.config_drift.CHECK",
        "conditions.reports.IDLE_CHECK",
        "conditions.recorder.CHECK",
        "monitors.stalled_disks.CHECK",
        "monitors.standbys.CHECK",
        "monitors.state_limit.MEMORY",
        "placement.leader_placement.CHECK",
        "cluster.duplicate_cluster.ASK",
        "fence_proofs.GREETING",
    ):
        monkeypatch.setattr(f"nefia.node.{chore}_SECONDS", HOUR_SECONDS)
    slow = Options(heartbeat_timeout=600.0, election_timeout=600.0, leader_lease=300.0)
    cluster = Cluster(nursery, settings=evolve(SETTINGS, options=slow, snapshots=RARELY))
    await cluster.form("n1")
    raft, disk = cluster.up["n1"].raft, cluster.disks["n1"]
    longest = 0
    for hour in range(24 * DAYS):
        task = await cluster.push("n1", hour, request_id=f"r-{hour}")
        await cluster.ask("n1", "queue_cancel", id=task["task"]["id"])
        await trio.sleep(HOUR_SECONDS)
        longest = max(longest, len(disk.entries))
    assert raft.log.last_index > 50 * 24 * DAYS
    assert longest < RARELY.threshold + RARELY.trailing_logs + 20
    assert raft.log.last_index - raft.log.base_index < longest + 20
    assert len(held(cluster, "n1")) == RARELY.retain
    sizes = sum(len(data) for _, data in disk.snapshot_area.snapshots.values())
    assert sizes < 20_000
    assert len(tasks(cluster, "n1")) < 30  # Only the last day's tasks remain.


@pytest.mark.release
@pytest.mark.parametrize("snapshots", [FEW, BY_HAND], ids=["by a snapshot", "by the log"])
@pytest.mark.slow
async def test_a_node_that_missed_many_restores_rejoins(
    nursery: trio.Nursery, snapshots: SnapshotSettings
) -> None:
    """It treats the others' term as forged until it has been without a leader for a long time."""
    cluster = with_snapshots(nursery, snapshots)
    await cluster.form("n1", "n2", "n3")
    await fill(cluster, 1)
    cluster.crash("n3")
    epochs = 0

    def have_begun() -> bool:
        return epoch_of(cluster.up["n1"].raft.term) == epochs

    while epochs <= MAX_EPOCHS_AHEAD:
        leader = await cluster.new_leader()
        await send(cluster, leader, await saved(cluster, leader))
        epochs += 1
        await cluster.until(have_begun)
    await cluster.restart("n3")
    await cluster.until(cluster.is_calm, 3 * SUSPICION_TIMEOUTS)
    assert len(cluster.digests()) == 1
