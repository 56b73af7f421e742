"""What a store tells the operator: why it does not open, and what it has set aside."""

import errno
import os
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from nefia.base.errors import (
    DataDamaged,
    DiskFailed,
    NewerFormat,
    NotFound,
    OtherCluster,
    OtherNode,
    RecoveryRefused,
    Undecodable,
)
from nefia.storage import files
from nefia.storage.file_store import open_store
from nefia.storage.snapshot.format import Sealer, corrupt
from nefia.storage.startup import SnapshotMissing, newest_valid_snapshot
from nefia.storage.wal import stable_store
from tests.storage.refusals import fails_with
from tests.storage.sample_snapshots import described, make
from tests.storage.stored_node import flip, raising

pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]


@asynccontextmanager
async def opened(data_dir, node_id="node-1", **options):
    store = await open_store(data_dir, node_id, **options)
    try:
        yield store
    finally:
        await store.close()


@pytest.fixture
async def store(tmp_path):
    async with opened(tmp_path) as store:
        yield store


def logged(logs):
    return [{key: value for key, value in each.items() if key != "log_level"} for each in logs]


async def test_only_a_restore_opens_an_unfinished_restore(tmp_path):
    (tmp_path / "restoring").touch()
    with fails_with(RecoveryRefused, f"not finished writing {tmp_path}", hint="restore again"):
        await open_store(tmp_path, "node-1")
    async with opened(tmp_path, restoring=True) as store:
        assert store.identity.node_id == "node-1"


async def test_a_directory_belongs_to_one_cluster_and_one_node(tmp_path):
    async with opened(tmp_path) as store:
        await store.join("cafe")
        with fails_with(OtherCluster, f"{tmp_path} belongs to cluster cafe, not beef"):
            await store.join("beef")
    message = f"{tmp_path} belongs to node node-1, and this node is node-2"
    with fails_with(OtherNode, message, hint="Check node_id and data_dir"):
        await open_store(tmp_path, "node-2")


@pytest.mark.parametrize(("node_id", "shown"), [("node-1", "node-1"), (None, "ID")])
async def test_a_node_that_has_lost_even_its_identity_is_told_to_rejoin(tmp_path, node_id, shown):
    (tmp_path / "snapshots").mkdir()
    with fails_with(DataDamaged, tmp_path, hint=f"move {tmp_path} away") as raised:
        await open_store(tmp_path, node_id)
    assert f"remove-peer --id {shown}`" in raised.value.hint
    assert f"add-peer --id {shown} --addr" in raised.value.hint


def test_only_a_higher_version_of_the_state_files_is_a_newer_format(tmp_path):
    known = stable_store.FORMAT_VERSION
    (tmp_path / "state.2").write_bytes(b"nefia state %d\n" % known)
    assert stable_store.read(tmp_path) is None
    (tmp_path / "state.2").write_bytes(b"nefia state %d\n" % (known + 1))
    facts = f"{tmp_path} has format {known + 1}", f"up to {known}"
    with fails_with(NewerFormat, *facts, hint="Run the newer nefia"):
        stable_store.read(tmp_path)


async def test_a_corrupt_snapshot_is_set_aside_for_an_older_one_and_may_return(tmp_path, store):
    older, newer = await make(store.snapshots, 5), await make(store.snapshots, 6)
    data, kept = tmp_path / "snapshots/2-6/data", tmp_path / "snapshots/damaged-2-6"
    flip(data)
    with capture_logs() as logs:
        assert await newest_valid_snapshot(store, 5, list) == (
            older.place,
            await store.snapshots.restore(older, list),
        )
        flip(kept / "data")
        assert await store.snapshots.reinstate()
    damaged = {"event": "snapshot_damaged", "snapshot": "2-6"}
    assert logged(logs) == [
        damaged | {"error": f"{data} is corrupt: chunk 0 has a bad checksum"},
        damaged | {"kept_as": str(kept), "reason": "its data are corrupt"},
        {"event": "snapshot_reinstated", "snapshot": "2-6"},
    ]
    assert store.snapshots.available == (newer, older)


async def test_a_snapshot_must_reach_the_log_and_be_older_than_asked(store):
    older, _ = await make(store.snapshots, 5), await make(store.snapshots, 6)
    assert (await newest_valid_snapshot(store, 0, list, before=6))[0] == older.place
    assert await newest_valid_snapshot(store, 0, list, before=5) == (None, None)
    with fails_with(SnapshotMissing, "starts after entry 7", hint="nefia snapshot restore"):
        await newest_valid_snapshot(store, 7, list)
    with fails_with(SnapshotMissing, "starts after entry 1"):
        await newest_valid_snapshot(store, 1, list, before=5)


async def test_an_intact_snapshot_that_does_not_load_is_a_bug_and_stays(tmp_path, store):
    infos = await make(store.snapshots, 6), await make(store.snapshots, 5)
    data = tmp_path / "snapshots/2-6/data"
    refuse = raising(corrupt(str(data), "a task is invalid"))
    message = f"{data} matches its checksums, but this nefia cannot load it: a task is invalid"
    with capture_logs() as logs, fails_with(Undecodable, message, hint="report this as a bug"):
        await newest_valid_snapshot(store, 1, refuse)
    assert logged(logs)[0] == {"event": "snapshot_undecodable", "snapshot": "2-6", "error": message}
    assert await newest_valid_snapshot(store, 0, refuse) == (None, None), "the log is enough"
    assert store.snapshots.available == infos


async def test_a_discarded_snapshot_is_logged_once_and_two_are_kept(tmp_path, store):
    infos = [await make(store.snapshots, index) for index in (8, 9, 10)]
    with capture_logs() as logs:
        for info in (*infos, infos[-1]):
            await store.snapshots.discard(info)
    path = tmp_path / "snapshots"
    assert logged(logs) == [
        {"event": "snapshot_discarded", "snapshot": it.id, "kept_as": f"{path}/discarded-{it.id}"}
        for it in infos
    ]
    assert await store.snapshots.discarded() == [infos[2], infos[1]]
    with fails_with(NotFound, "the snapshot 2-10 no longer exists"):
        await store.snapshots.reader(infos[2])


async def test_a_recovery_discards_even_the_corrupt_snapshots_beyond_its_log(tmp_path, store):
    last, _, damaged = [await make(store.snapshots, index) for index in (5, 6, 7)]
    await store.snapshots.set_aside(damaged)
    await store.snapshots.discard_beyond(5)
    assert store.snapshots.available == (last,)
    assert {*os.listdir(tmp_path / "snapshots")} == {"2-5", "discarded-2-6", "discarded-2-7"}


async def test_a_corrupt_transfer_is_blamed_on_the_other_node_and_dropped(tmp_path, store):
    sealer = Sealer()
    chunk = sealer.seal(b"")
    await store.snapshots.stage(info := sealer.info(described(9), ()))
    await store.snapshots.add_staged(bytes(len(chunk)))
    with fails_with(DataDamaged, "snapshot 2-9 from another node is corrupt: it has a bad check"):
        await store.snapshots.adopt(info)
    assert os.listdir(tmp_path / "snapshots") == []


async def test_a_failing_disk_is_told_from_an_unreadable_snapshot(tmp_path, store, monkeypatch):
    info = await make(store.snapshots, 5)
    unreadable = raising(OSError(errno.EIO, "Input/output error"))
    data = tmp_path / "snapshots/2-5/data"
    with fails_with(DataDamaged, f"{data} is corrupt: the disk cannot read all of it"):
        await store.snapshots.restore(info, unreadable)
    with monkeypatch.context() as patch:
        patch.setattr(files, "append", unreadable)
        with fails_with(DiskFailed, f"The disk of {tmp_path}/snapshots failed", "Input/output"):
            await store.snapshots.restore(info, unreadable)
