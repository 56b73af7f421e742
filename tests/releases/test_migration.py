"""The migration of a format 3 directory loses nothing, whatever interrupts it."""

import errno
import os
import shutil
import sys
from contextlib import suppress
from hashlib import sha256
from itertools import count
from random import Random

import pytest

from nefia.base import errors
from nefia.storage import files
from nefia.storage.file_store import open_store
from nefia.storage.migrations import journal
from nefia.storage.migrations.migration import migrate_if_needed
from tests.releases import data
from tests.releases.crashing import crash_at
from tests.storage.syncs import Syncs

pytestmark = pytest.mark.slow

OLD_FILES = ("raft.db", "raft.journal")
FLIPS = 10
NODE = "node-3"
"""This node has entries in the database, and its last one only in the journal."""


class Crash(BaseException):
    pass


def crash():
    raise Crash


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("format3")
    data.unpack("e82f0cb", directory)
    return directory / NODE / "cluster"


@pytest.fixture(scope="module")
def migrated(original, tmp_path_factory):
    """The log after an uninterrupted migration."""
    directory = shutil.copytree(original, tmp_path_factory.mktemp("migrated") / "cluster")
    migrate_if_needed(directory, NODE)
    return data.stored_in(directory)


@pytest.fixture
def directory(original, tmp_path):
    return shutil.copytree(original, tmp_path / "cluster")


def content(directory):
    found = (path for path in directory.rglob("*") if path.name != "lock")
    return {
        str(path.relative_to(directory)): path.is_file() and sha256(path.read_bytes()).digest()
        for path in found
    }


async def reopen(directory, node=NODE):
    await (await open_store(directory, node)).close()


async def test_the_old_files_are_kept_and_migrated_once(original, directory, migrated):
    await reopen(directory)
    before, after = content(original), content(directory)
    assert all(after[f"format3/{name}"] == before[name] for name in OLD_FILES)
    assert "migration" not in after
    assert migrated.hard_state.term == 2
    for name in OLD_FILES:
        (directory / "format3" / name).unlink()
    await reopen(directory)
    assert data.stored_in(directory) == migrated


def test_a_power_cut_after_the_migration_loses_nothing(directory, monkeypatch):
    syncs = Syncs(directory, monkeypatch)
    migrate_if_needed(directory, NODE)
    syncs.check()


def test_two_crashes_at_any_step_lose_nothing(original, migrated, tmp_path, monkeypatch):
    monkeypatch.setattr("nefia.storage.wal.log_files.SEGMENT_BYTES", 64 * 1024)
    layouts, before = set(), content(original)
    for step in count():
        directory = shutil.copytree(original, tmp_path / str(step), copy_function=os.link)
        try:
            with crash_at(step, crash):
                migrate_if_needed(directory, NODE)
            break
        except Crash:
            layouts.add(
                tuple((directory / name).exists() for name in (*OLD_FILES, "format3/raft.db"))
            )
        with suppress(Crash), crash_at(step // 3, crash):
            migrate_if_needed(directory, NODE)
        migrate_if_needed(directory, NODE)
        assert data.stored_in(directory) == migrated, f"after step {step}"
        assert {path.name for path in (directory / "format3").iterdir()} == set(OLD_FILES)
        assert not (directory / "migration").exists()
    assert len(layouts) == 4, "before, between and after the three renames"
    assert content(original) == before


async def test_a_lost_log_is_not_replaced_by_the_kept_files(directory):
    """They lack every vote and entry since the migration."""
    await reopen(directory)
    shutil.rmtree(directory / "raft.db")
    migrate_if_needed(directory, NODE)
    assert not (directory / "raft.db").exists()


async def test_old_files_that_were_moved_back_are_migrated_again(directory, migrated):
    await reopen(directory)
    shutil.rmtree(directory / "raft.db")
    for name in OLD_FILES:
        shutil.copy(directory / "format3" / name, directory)
    await refused(directory, errors.OldFormat, "of an earlier migration is in the way")
    shutil.rmtree(directory / "format3")
    await reopen(directory)
    assert data.stored_in(directory) == migrated


async def refused(directory, kind, message, node=NODE):
    before = content(directory)
    with pytest.raises(kind, match=message) as raised:
        await reopen(directory, node)
    assert content(directory) == before
    return raised.value


async def test_without_lmdb_the_error_says_what_to_install(directory, monkeypatch):
    monkeypatch.delitem(sys.modules, "nefia.storage.migrations.database", raising=False)
    monkeypatch.setitem(sys.modules, "lmdb", None)
    error = await refused(directory, errors.OldFormat, "needs the Python package lmdb")
    assert "pip install 'nefia[lmdb]'" in error.hint


async def test_the_directory_of_another_node_is_left_alone(directory):
    await refused(directory, errors.OtherNode, f"belongs to node {NODE}", node="node-7")


async def test_a_full_disk_leaves_the_directory_as_it_was(directory, migrated, monkeypatch):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(files, "append_zeros", full)
        await refused(directory, errors.DiskFailed, "No room left")
    await reopen(directory)
    assert data.stored_in(directory) == migrated


@pytest.mark.parametrize("name", OLD_FILES)
@pytest.mark.parametrize("size_bytes", [0, 100, 8192, 20_000])
async def test_a_truncated_file_is_refused(directory, name, size_bytes):
    os.truncate(directory / name, size_bytes)
    await refused(directory, errors.DataDamaged, f"{name} is corrupt")


async def test_a_missing_journal_is_refused(directory):
    (directory / "raft.journal").unlink()
    await refused(directory, errors.DataDamaged, r"raft\.journal is missing")


def written_sectors(path):
    content = path.read_bytes()
    offsets = range(0, len(content), journal.SECTOR_BYTES)
    return [at for at in offsets if any(content[at + 16 : at + journal.SECTOR_BYTES])]


def overwrite(path, offset, new):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(new)


def test_a_journal_record_that_a_crash_cut_short_is_dropped(directory, migrated):
    path = directory / "raft.journal"
    indexes = {at: path.read_bytes()[at + 16 : at + 24] for at in written_sectors(path)}
    [last] = [at for at, index in indexes.items() if int.from_bytes(index) == migrated.last_index]
    overwrite(path, last + journal.SECTOR_BYTES, bytes(journal.SECTOR_BYTES))
    migrate_if_needed(directory, NODE)
    assert data.stored_in(directory).tail == migrated.tail[:-1]


@pytest.mark.parametrize("name", OLD_FILES)
def test_a_flipped_bit_is_refused_or_harmless(original, migrated, tmp_path, name):
    random, sectors, refusals = Random(3), written_sectors(original / name), 0
    for trial in range(FLIPS):
        directory = shutil.copytree(original, tmp_path / "cluster")
        offset = random.choice(sectors) + random.randrange(random.choice((32, 512)))
        with (original / name).open("rb") as file:
            byte = os.pread(file.fileno(), 1, offset)[0]
        overwrite(directory / name, offset, bytes([byte ^ 1 << random.randrange(8)]))
        try:
            migrate_if_needed(directory, NODE)
        except errors.DataDamaged:
            refusals += 1
            assert all((directory / each).is_file() for each in OLD_FILES)
        else:
            assert data.stored_in(directory) == migrated, f"trial {trial}, offset {offset}"
        shutil.rmtree(directory)
    assert refusals
