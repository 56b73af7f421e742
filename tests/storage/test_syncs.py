"""When a store returns from a change, every name and every byte of it has been synced."""

import shutil
from random import Random

import pytest

from nefia.raft.effects import Write
from nefia.raft.entries import HardState
from nefia.storage.file_store import open_store
from nefia.storage.interface import Identity
from nefia.storage.loss_file import LossFile
from nefia.storage.snapshot import backup
from nefia.storage.snapshot.file_store import FileSnapshots
from nefia.storage.wal import log_files, set_aside
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from nefia.storage.wal.stable_store import NAMES
from tests.storage.corruption import small_segments
from tests.storage.logs import ALL_BYTES, filled
from tests.storage.sample_snapshots import make
from tests.storage.syncs import Syncs
from tests.storage.writes import next_write

pytestmark = pytest.mark.slow


@pytest.fixture
def syncs(tmp_path, monkeypatch):
    with small_segments():
        yield Syncs(tmp_path, monkeypatch)


@pytest.mark.parametrize("seed", range(2))
def test_each_write_of_the_log(tmp_path, syncs, seed):
    random = Random(seed)
    path = tmp_path / DIRECTORY
    log_files.create(path, Identity("node-1", "00", ""))
    syncs.check()
    for _ in range(3):
        log = LogFiles(path)
        log.begin()
        syncs.check()
        for sequence in range(1, 12):
            log.write(next_write(random, log.load(ALL_BYTES), sequence))
            syncs.check()
            if log.wants_spare:
                log.prepare_spare()
        log.close()


async def test_a_new_data_directory(tmp_path, syncs):
    store = await open_store(tmp_path / "cluster", "node-1")
    await store.write(Write(1, HardState(1, "node-2")))
    syncs.check()
    await store.close()


@pytest.mark.parametrize("lost", ["state files", "directory"])
async def test_a_log_that_begins_again_after_corruption(tmp_path, syncs, lost):
    path = await filled(tmp_path / "cluster", 10)
    for name in NAMES:
        (path / name).unlink()
    if lost == "directory":
        shutil.rmtree(path)
    syncs.sync_all()
    log = LogFiles(path)
    log.write(Write(1, HardState(4, "node-2")))
    syncs.check()
    log.close()


def test_lost_entries_and_their_record(tmp_path, syncs):
    assert set_aside.keep_replaced(tmp_path / DIRECTORY, "00000001.log", b"entries")
    syncs.check()
    LossFile(tmp_path).add("entry 7 is lost")
    syncs.check()


async def test_a_snapshot_that_is_saved_installed_reinstated_or_discarded(tmp_path, syncs):
    sender = FileSnapshots(tmp_path / "sender")
    receiver = FileSnapshots(tmp_path / "receiver")
    await sender.open()
    await receiver.open()
    info = await make(sender, 5)
    syncs.check()

    reader = await sender.reader(info)
    await receiver.stage(info)
    await receiver.add_staged(await reader.read(0, info.data_bytes))
    reader.close()
    await receiver.adopt(info)
    syncs.check()

    await receiver.set_aside(info)
    syncs.sync_all()
    assert await receiver.reinstate()
    syncs.check()
    await receiver.discard_beyond(4)
    syncs.check()
    await sender.close()
    await receiver.close()


def test_a_backup(tmp_path, syncs):
    with backup.replacing(tmp_path / "backup", [b"state"]):
        pass
    syncs.check()
