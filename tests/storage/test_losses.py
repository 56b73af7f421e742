"""The files for lost committed entries: the mark, the warnings and the copies."""

import errno
from contextlib import closing

import pytest
import trio

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, Loss, SnapshotMeta
from nefia.storage import commit_mark, files, loss_file
from nefia.storage.file_store import open_store
from nefia.storage.interface import NO_MARK, Identity, Mark
from nefia.storage.loss_file import LossFile
from nefia.storage.recovery.rollback import read_kept
from nefia.storage.wal.set_aside import MAX_LOGS
from tests.storage.logs import filled, marked
from tests.storage.sample_snapshots import MEMBERS
from tests.waiting import eventually

pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]

IDENTITY = Identity("node-1", "instance", "cluster")


async def reopened(data_dir):
    store = await open_store(data_dir, None)
    await store.close()
    return store


async def mark(data_dir, index):
    store = await open_store(data_dir, None)
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        store.mark_committed(Mark(index, 1))
        await eventually(lambda: commit_mark.read_mark(data_dir, store.identity).index == index)
        nursery.cancel_scope.cancel()
    await store.close()


async def test_the_mark_lasts_until_a_recovery(tmp_path):
    await filled(tmp_path, 20)
    await mark(tmp_path, 17)
    store = await open_store(tmp_path, None)
    assert store.commit_mark == Mark(17, 1)
    await store.recover("lineage", Write(0))
    await store.close()
    assert (await reopened(tmp_path)).commit_mark == NO_MARK


async def test_each_mark_is_written_and_then_synced(tmp_path, monkeypatch):
    synced = []

    def index():
        return commit_mark.read_mark(tmp_path, IDENTITY).index

    monkeypatch.setattr(commit_mark, "SYNC_SECONDS", 0.05)
    monkeypatch.setattr(commit_mark.os, "fdatasync", lambda fd: synced.append(index()))
    with closing(commit_mark.MarkWriter(tmp_path, lambda: IDENTITY)) as writer:
        writer.set(Mark(1, 1))
        await eventually(lambda: 1 in synced)
        writer.set(Mark(2, 1))
        await eventually(lambda: 2 in synced)


@pytest.mark.parametrize(("marks", "last"), [((), 1), ((2,), 2), ((2, 3, 4), 4)])
def test_closing_leaves_the_last_mark(tmp_path, marks, last):
    for run in ((1,), marks):
        with closing(commit_mark.MarkWriter(tmp_path, lambda: IDENTITY)) as writer:
            for index in run:
                writer.set(Mark(index, 1))
    assert commit_mark.read_mark(tmp_path, IDENTITY) == Mark(last, 1)


async def test_a_corrupt_mark_is_none(tmp_path):
    await filled(tmp_path, 20)
    await mark(tmp_path, 17)
    path = tmp_path / commit_mark.FILE_NAME
    path.write_bytes(path.read_bytes().replace(b"017 ", b"019 "))
    assert (await reopened(tmp_path)).commit_mark == NO_MARK


@pytest.mark.parametrize(
    ("dropping", "name"),
    [
        ({"entries": (Entry(15, 4),)}, "replaced-log-1"),
        ({"snapshot": SnapshotMeta(30, 4, MEMBERS, 1)}, "discarded-log-1"),
    ],
)
async def test_a_loss_leaves_a_warning_and_a_copy(tmp_path, dropping, name):
    await filled(tmp_path, 20)
    store = await open_store(tmp_path, None)
    await store.write(Write(0, HardState(4), loss=Loss(15, 18), **dropping))
    await store.close()
    (warning,) = map(str, (await reopened(tmp_path)).losses)
    assert "entries 15 to 18" in warning
    assert f"A copy is in {tmp_path / name} " in warning
    assert f"Once you have, delete {tmp_path / loss_file.FILE_NAME} " in warning
    assert read_kept(tmp_path, name, store.identity).entries[-6:] == (*map(marked, range(15, 21)),)


async def test_the_copy_stays_as_long_as_the_warning(tmp_path):
    await filled(tmp_path, 20)

    async def overwrite(terms, loss=None):
        store = await open_store(tmp_path, None)
        for term in terms:
            await store.write(Write(0, HardState(term), (Entry(15, term),), loss=loss))
        await store.close()

    await overwrite([4], Loss(15, 18))
    await overwrite(range(5, 6 + MAX_LOGS))
    assert (tmp_path / "replaced-log-1").exists()
    assert not (tmp_path / "replaced-log-2").exists()
    (tmp_path / loss_file.FILE_NAME).unlink()
    await overwrite([20])
    assert not (tmp_path / "replaced-log-1").exists()


def test_a_full_disk_keeps_the_warning_and_saves_it_later(tmp_path):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    losses = LossFile(tmp_path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, "append", full)
        losses.add("the details")
    restarted = LossFile(tmp_path)
    restarted.refresh()
    assert "the details" in losses.warnings[0].record
    assert "committed entries were lost" in restarted.warnings[0].record
    losses.refresh()
    restarted.refresh()
    assert restarted.warnings == losses.warnings


def test_the_warnings_are_bounded_and_printable(tmp_path):
    (tmp_path / loss_file.FILE_NAME).write_bytes(b"\x1b[2J\xff\n")
    losses = LossFile(tmp_path)
    for number in range(2 * loss_file.MAX_LINES):
        losses.add(f"number {number}")
    assert len(losses.warnings) == loss_file.MAX_LINES
    assert "".join(map(str, losses.warnings)).isprintable()
