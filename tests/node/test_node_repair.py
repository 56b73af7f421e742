"""Nodes repair corrupt snapshots and logs from any member, and keep their own sound entries."""

from random import Random

import pytest
import trio
from attrs import evolve

from nefia.base.errors import (
    ChangeInProgress,
    DataDamaged,
    DiskFailed,
    NefiaError,
    OutOfResources,
    Overloaded,
)
from nefia.diagnosis.why import degradations, explain
from nefia.node.settings import SnapshotSettings
from nefia.node.snapshot.repair import MIN_UPTIME_SECONDS, POLL_SECONDS, SnapshotRepair
from nefia.raft.effects import Write
from nefia.raft.entries import Entry
from nefia.state.codec import RECORDS
from nefia.state.restore import encode_step
from tests.diagnosis.statuses import received
from tests.node.cluster import Cluster
from tests.node.snapshots import fill, held, tasks, with_snapshots
from tests.simulation.copies import failing_allocations
from tests.state.crafted import BEGIN

pytestmark = pytest.mark.slow

SETTINGS = SnapshotSettings(threshold=1_000_000, trailing_logs=1, retain=1)
ALL = ("n1", "n2", "n3")


async def formed(nursery: trio.Nursery, settings: SnapshotSettings = SETTINGS) -> Cluster:
    cluster = with_snapshots(nursery, settings)
    await cluster.form(*ALL)
    await fill(cluster, 10)
    await cluster.until(cluster.is_calm)
    return cluster


async def compact(cluster: Cluster, *names: str) -> None:
    await cluster.until(cluster.is_calm)
    for name in names:
        index = (await cluster.ask(name, "snapshot"))["index"]
        await cluster.until(
            lambda name=name, index=index: cluster.disks[name].base_index == index - 1
        )


async def stop_all(cluster: Cluster, *corrupt: str) -> None:
    await cluster.until(cluster.is_calm)
    for name in [*cluster.up]:
        cluster.crash(name)
    for name in corrupt:
        cluster.disks[name].snapshot_area.corrupt(Random(1))


async def repaired(cluster: Cluster, count: int, *names: str) -> None:
    """Run those nodes, and restart them as the daemon does, until all have `count` tasks."""
    with trio.move_on_after(60) as limit:
        while not (len(cluster.up) == len(names) and cluster.is_calm()):
            for name in sorted(set(names) - cluster.up.keys()):
                await cluster.start(name)
            await trio.sleep(0.1)
    assert not limit.cancelled_caught, "the cluster is not repaired"
    assert [len(tasks(cluster, name)) for name in names] == [count] * len(names)
    assert len(cluster.digests()) == 1


async def why(cluster: Cluster, name: str) -> str:
    return " ".join(explain(received(await cluster.ask(name, "status"))))


async def test_two_corrupt_snapshots_and_a_third_node_that_lags(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery)
    await compact(cluster, *ALL)
    cluster.crash("n3")
    await fill(cluster, 25, seed=2)
    await stop_all(cluster, "n1", "n2")
    await repaired(cluster, 35, *ALL)
    assert not cluster.failures, "no node had to restart"


async def test_a_member_applies_its_log_to_make_the_snapshot(nursery: trio.Nursery) -> None:
    """Without a leader, only the request tells it that those entries are committed."""
    cluster = await formed(nursery)
    await compact(cluster, "n1", "n2")
    cluster.crash("n3")
    await fill(cluster, 5, seed=2)
    await stop_all(cluster, "n1", "n2")
    assert not held(cluster, "n3")
    await cluster.start("n3")
    await trio.sleep(2)  # Otherwise n3 would copy the last entries at its start, and could lead.
    await repaired(cluster, 15, *ALL)


async def test_a_snapshot_covers_the_start_of_a_gap_and_a_third_node_fills_the_rest(
    nursery: trio.Nursery,
) -> None:
    cluster = await formed(nursery)
    await compact(cluster, "n2", "n3")
    index = cluster.disks["n1"].last_index
    await fill(cluster, 4, seed=2)
    await cluster.until(cluster.is_calm)
    cluster.crash("n3")
    await fill(cluster, 5, seed=3)
    await stop_all(cluster)
    cluster.disks["n1"].spoil(index - 4, index + 2)
    cluster.disks["n2"].spoil(index + 1, index + 9)
    await cluster.start("n3")
    await trio.sleep(2)  # Otherwise n3 would copy the last entries at its start, and could lead.
    await repaired(cluster, 19, *ALL)


@pytest.mark.parametrize("term_ends_too", [False, True])
async def test_a_member_whose_log_ends_with_the_gap_fills_it(
    nursery: trio.Nursery, term_ends_too: bool
) -> None:
    cluster = await formed(nursery)
    cluster.crash("n3")
    index = cluster.disks["n3"].last_index
    if term_ends_too:
        await cluster.restart("n1")
    await fill(cluster, 5, seed=2)
    await stop_all(cluster)
    for name in ("n1", "n2"):
        cluster.disks[name].spoil(index - 2, index)
    await repaired(cluster, 15, *ALL)


async def test_entries_of_another_branch_do_not_fill_the_end_of_a_log(
    nursery: trio.Nursery,
) -> None:
    """A leader has replaced the entry before the gap, so n2's later entries do not follow on it."""
    cluster = await formed(nursery)
    cluster.crash("n3")
    cluster.crash("n1")
    term, index = cluster.up["n2"].raft.term, cluster.disks["n2"].last_index
    cluster.crash("n2")
    for name, terms in (("n1", (term, term + 2)), ("n2", (term + 1, term + 2))):
        disk = cluster.disks[name]
        entries = tuple(Entry(index + 1 + at, each) for at, each in enumerate(terms))
        disk._apply(Write(0, evolve(disk.hard_state, term=term + 3), entries))
    cluster.disks["n1"].spoil(index + 2, index + 2)
    await cluster.start("n1")
    n2 = await cluster.start("n2")
    n2.raft.repair.lacks_snapshot = True  # It must not lead, which would settle the matter.
    await trio.sleep(10)
    assert cluster.disks["n1"].last_index == index + 1


async def test_a_node_without_its_snapshot_votes_and_stores_but_never_leads(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Overloaded("it cannot send one")

    cluster = with_snapshots(nursery, SETTINGS)
    await cluster.form(*ALL)
    await fill(cluster, 10)
    await compact(cluster, *ALL)
    await stop_all(cluster, "n1")
    monkeypatch.setattr(SnapshotRepair, "_answer", refuse)
    await cluster.start("n1")
    await cluster.start("n2")
    assert await cluster.new_leader() == "n2"
    await cluster.push("n2", "committed with the copy on n1")
    await trio.sleep(5)
    assert "n2 sends no snapshot: it cannot send one" in await why(cluster, "n1")
    assert "n1 is repairing" in await why(cluster, "n2")
    with pytest.raises(ChangeInProgress):
        await cluster.ask("n1", "snapshot")
    with pytest.raises(DataDamaged, match="no state to read"):
        await cluster.ask("n1", "queue_list", consistency="local")
    cluster.crash("n2")
    await cluster.start("n3")
    await trio.sleep(10)
    assert cluster.leader is None, "n3 lacks an entry, and n1 has no state"


async def test_an_abandoned_restore_delays_a_repair_but_no_commit(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entry that expires the restore commits only if n2 stores it while it lacks a snapshot."""
    monkeypatch.setattr("nefia.state.restore.IDLE_TIMEOUT_MS", 20_000)
    monkeypatch.setattr("nefia.node.snapshot.repair.MIN_UPTIME_SECONDS", 0)
    cluster = await formed(nursery)
    await compact(cluster, "n2")
    await cluster.ask("n1", "snapshot_restore", step=encode_step(BEGIN), accept=["present_state"])
    cluster.crash("n2")
    cluster.crash("n3")
    cluster.disks["n2"].snapshot_area.corrupt(Random(1))
    n2 = await cluster.start("n2")
    await trio.sleep(10)
    await cluster.push("n1", "committed with the copy on n2")
    assert n2.raft.repair.lacks_snapshot
    await repaired(cluster, 11, "n1", "n2")
    assert not cluster.failures, "a leader does not restart for it"


@pytest.mark.release
@pytest.mark.parametrize("has_diverged", [False, True])
async def test_without_a_leader_a_member_gets_out_of_an_abandoned_restore(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, has_diverged: bool
) -> None:
    """Only n1 has a state, and it lacks an entry. So nobody can lead, or expire the restore."""
    monkeypatch.setattr("nefia.state.restore.IDLE_TIMEOUT_MS", 20_000)
    cluster = await formed(nursery)
    await compact(cluster, "n2", "n3")
    await cluster.ask("n1", "snapshot_restore", step=encode_step(BEGIN), accept=["present_state"])
    await cluster.until(cluster.is_calm)
    shared_index = cluster.disks["n1"].last_index
    cluster.crash("n2")
    cluster.crash("n3")
    if has_diverged:
        with pytest.raises(NefiaError):
            await cluster.push("n1", "only n1 has this")
    assert (cluster.disks["n1"].last_index > shared_index) == has_diverged
    cluster.isolate("n1")
    await trio.sleep(4)
    await cluster.start("n2")
    await cluster.start("n3")
    await cluster.push(await cluster.new_leader(), "n1 lacks this")
    for name in ("n2", "n3"):
        cluster.crash(name)
        cluster.disks[name].snapshot_area.corrupt(Random(1))
    await cluster.start("n2")
    await cluster.start("n3")
    assert cluster.up["n1"].node.machine.restoring
    cluster.heal()
    said = ""
    deadline = trio.current_time() + 2 * MIN_UPTIME_SECONDS
    while "n1" in cluster.up and cluster.leader is None and trio.current_time() < deadline:
        said += await why(cluster, "n2")  # Attempts to send alternate with their failures.
        await trio.sleep(POLL_SECONDS / 2)
    assert "n1 sends no snapshot: a snapshot is being restored" in said
    assert "unfinished restore" in cluster.failures["n1"].message
    await repaired(cluster, 11, *ALL)


async def test_a_member_whose_own_snapshot_is_corrupt_takes_another(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery)
    await compact(cluster, *ALL)
    cluster.crash("n3")
    for name in ALL:
        cluster.disks[name].snapshot_area.corrupt(Random(1))
    await repaired(cluster, 10, *ALL)


async def test_a_member_that_cannot_send_is_passed_over(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery)
    await compact(cluster, "n3")

    async def fail(*_: object) -> None:
        raise DiskFailed("No room left", full=True)

    cluster.up["n1"].node.snapshotter.take = fail
    cluster.crash("n3")
    cluster.disks["n3"].snapshot_area.corrupt(Random(1))
    await repaired(cluster, 10, *ALL)


async def test_why_names_the_missing_entries_and_where_they_are(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery)
    cluster.crash("n3")
    await fill(cluster, 5, seed=2)
    await compact(cluster, "n1", "n2")
    await fill(cluster, 5, seed=3)
    await stop_all(cluster, "n1", "n2")
    logs = {name: [*cluster.disks[name].entries] for name in ALL}
    reach, base = cluster.disks["n3"].last_index, cluster.disks["n1"].base_index
    for name in ALL:
        await cluster.start(name)
    await trio.sleep(10)
    assert cluster.leader is None
    assert logs == {name: cluster.disks[name].entries for name in ALL}
    said = await why(cluster, "n1")
    assert f"n1 has no intact snapshot of entries 1 to {base}." in said
    assert f"n2 has no intact snapshot, and entries {base + 1} to {base + 6}." in said
    assert f"n3 has everything up to entry {reach}." in said
    assert f"No member that answers has entries {reach + 1} to {base}" in said
    assert any(
        "n1 is repairing" in each
        for each in degradations(received(await cluster.ask("n1", "status")))
    )
    for name in ALL:
        advice = "restart the daemons. If that fails too, only nefia cluster recover helps"
        assert advice in await why(cluster, name)
        assert "election should start" not in await why(cluster, name)


async def test_a_start_without_memory_changes_nothing(nursery: trio.Nursery) -> None:
    cluster = await formed(nursery)
    await compact(cluster, *ALL)
    await stop_all(cluster)
    disk = cluster.disks["n1"]
    before = held(cluster, "n1"), [*disk.entries], disk.hard_state
    with failing_allocations(lambda: True), pytest.raises(OutOfResources):
        await cluster.start("n1")
    assert (held(cluster, "n1"), disk.entries, disk.hard_state) == before


@pytest.mark.parametrize("error", [MemoryError, KeyError])
async def test_a_received_snapshot_that_does_not_load_costs_nothing(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    cluster = await formed(nursery)
    cluster.crash("n3")
    await fill(cluster, 5, seed=2)
    await compact(cluster, "n1", "n2")
    before = held(cluster, "n1"), [*cluster.disks["n3"].entries]

    def fail(_: object) -> None:
        raise error

    with monkeypatch.context() as patched:
        patched.setattr(RECORDS, "_parse_all", fail)
        await cluster.start("n3")
        await trio.sleep(3)
        assert (held(cluster, "n1"), cluster.disks["n3"].entries) == before
    await repaired(cluster, 15, *ALL)
    assert not cluster.failures


async def test_a_snapshot_that_runs_out_of_memory_costs_only_itself(
    nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await formed(nursery)

    def fail(_: object) -> bytes:
        raise MemoryError

    with monkeypatch.context() as patched:
        patched.setattr("nefia.storage.snapshot.format.Encoder.next_chunk", fail)
        with pytest.raises(DiskFailed, match="out of memory") as raised:
            await cluster.ask("n1", "snapshot")
    assert raised.value.code == "out_of_resources"
    await cluster.ask("n1", "snapshot")
    assert not cluster.failures
