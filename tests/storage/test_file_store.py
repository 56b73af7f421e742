"""Behaviour that only the real store has: files, processes, threads and corruption."""

import errno
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import trio
import trio.testing

from nefia.base import errors
from nefia.base.clock import TrioNodeClock
from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import HardState, SnapshotMeta
from nefia.storage import file_store, files
from nefia.storage.file_store import CLOSE_TIMEOUT_SECONDS, FileStore, open_store
from nefia.storage.files import disk_failed
from nefia.storage.interface import DiskSpace
from nefia.storage.io_thread import IoThread
from nefia.storage.locking import DirectoryLock
from nefia.storage.startup import newest_valid_snapshot
from nefia.storage.wal import stable_store
from nefia.storage.wal.format import SegmentScan
from nefia.storage.wal.log_files import LogFiles
from nefia.storage.wal.reader import STATE_MISSING, LogReader
from nefia.storage.wal.stable_store import NAMES, StableState, StableStore
from tests.storage.corruption import small_segments
from tests.storage.logs import (
    ALL_BYTES,
    CHILD_TIMEOUT_SECONDS,
    filled,
    loaded,
    marked,
    python,
)
from tests.storage.sample_snapshots import make
from tests.waiting import eventually

pytestmark = pytest.mark.slow

# Files.


async def test_only_the_owner_can_read_what_is_stored(tmp_path: Path) -> None:
    path = await filled(tmp_path / "a" / "cluster")
    assert path.parent.stat().st_mode & 0o777 == 0o700
    modes = {each.name: each.stat().st_mode & 0o777 for each in path.parent.iterdir()}
    assert modes == {"identity": 0o600, "lock": 0o600, "raft.db": 0o700, "snapshots": 0o700}
    assert {each.stat().st_mode & 0o777 for each in path.iterdir()} == {0o600}


async def test_an_interrupted_creation_is_restarted(tmp_path: Path) -> None:
    (tmp_path / "raft.new").mkdir()
    (tmp_path / "raft.new" / "state.1").write_bytes(b"half")
    store = await open_store(tmp_path, "node-1")
    assert store.identity.node_id == "node-1"
    await store.close()
    assert not (tmp_path / "raft.new").exists()


async def test_a_directory_that_may_not_be_used_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(errors.DiskFailed, match="file"):
        await open_store(tmp_path / "file" / "cluster", "node-1")


async def test_segments_go_once_all_that_they_hold_is_compacted(tmp_path: Path) -> None:
    with small_segments():
        store = await open_store(tmp_path, "node-1")
        for index in range(1, 400):
            await store.write(Write(index, entries=(marked(index),)))
        before = list((tmp_path / "raft.db").glob("*.log"))
        await store.write(Write(400, compact=SnapshotMeta(395, 1, Configuration(), 0)))
        after = list((tmp_path / "raft.db").glob("*.log"))
    assert len(before) > 5
    assert len(after) <= 2
    assert await store.read(396, 400, ALL_BYTES) == tuple(map(marked, range(396, 400)))
    await store.close()


# Identity.


async def test_a_state_file_that_cannot_be_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There are two copies. While the disk returns nothing at all, no data is discarded."""
    await filled(tmp_path)
    read = files.read_regular

    def fail(path: Path) -> bytes:
        if path.name == "state.1":
            raise OSError(errno.EIO, "planted")
        return read(path)

    with monkeypatch.context() as patched:
        patched.setattr(files, "read_regular", fail)
        store = await open_store(tmp_path, "node-1")
        stored = await store.load(0)
        assert (stored.last_index, stored.corruption) == (200, None)
        await store.close()


async def test_a_log_that_is_gone_is_no_new_node(tmp_path: Path) -> None:
    path = await filled(tmp_path)
    identity = LogFiles(path).identity
    path.rename(tmp_path / "elsewhere")
    for _ in range(2):
        store = await open_store(tmp_path, "node-1")
        assert store.identity == identity
        assert (await store.load(0)).corruption == STATE_MISSING
        await store.close()
        assert not path.exists(), "nothing is made before somebody has noted the damage"
    store = await open_store(tmp_path, "node-1")
    await store.write(Write(1, hard_state=HardState(9)))
    await store.close()
    assert loaded(path).hard_state == HardState(9)
    shutil.rmtree(path)
    (tmp_path / "identity").unlink()
    with pytest.raises(errors.DataDamaged, match="so is the identity file"):
        await open_store(tmp_path, "node-1")


def pipe(path: Path) -> None:
    os.mkfifo(path)


def directory(path: Path) -> None:
    path.mkdir()
    (path / "kept").touch()


def loop(path: Path) -> None:
    path.symlink_to(path)


@pytest.mark.parametrize("make", [pipe, directory, loop])
@pytest.mark.parametrize("name", ["{last}", "state.1", "state.2", "../identity"])
@pytest.mark.release
async def test_a_special_file_counts_as_a_missing_one(
    tmp_path: Path, name: str, make: Callable[[Path], None]
) -> None:
    """It neither stops nor blocks the node."""
    path = await filled(tmp_path)
    last = max(each.name for each in path.glob("*.log") if each.read_bytes().count(b"<payload"))
    place = path / name.format(last=last)
    place.unlink()
    make(place)
    for _ in range(2):
        with trio.fail_after(CHILD_TIMEOUT_SECONDS):
            store = await open_store(tmp_path, "node-1")
        corrupt_with = (await store.load(0)).corruption
        assert (corrupt_with is not None) is (place.suffix == ".log")
        await store.close()
    store = await open_store(tmp_path, "node-1")
    await store.write(Write(1, hard_state=HardState(9)))
    await store.close()
    assert loaded(path).hard_state == HardState(9)
    assert loaded(path).corruption is None
    assert place.is_file() or place.suffix == ".log"
    if make is directory:
        assert any("kept" in names for _, _, names in os.walk(tmp_path)), (
            "nobody's data are removed"
        )


async def test_a_log_that_is_no_directory_is_corruption(tmp_path: Path) -> None:
    path = await filled(tmp_path)
    shutil.rmtree(path)
    path.write_bytes(b"not lmdb")
    store = await open_store(tmp_path, "node-1")
    assert (await store.load(0)).corruption == STATE_MISSING
    await store.write(Write(1, hard_state=HardState(9)))
    await store.close()
    assert loaded(path).hard_state == HardState(9)
    assert (tmp_path / "damaged-raft.db").read_bytes() == b"not lmdb"


async def test_states_of_another_node_are_corruption(tmp_path: Path) -> None:
    path, other = await filled(tmp_path / "one"), await filled(tmp_path / "other")
    identity = LogFiles(path).identity
    for name in NAMES:
        shutil.copy(other / name, path / name)
    store = await open_store(path.parent, "node-1")
    assert store.identity == identity
    assert (await store.load(0)).corruption == STATE_MISSING
    await store.close()


async def test_another_nodes_directory_is_not_touched(tmp_path: Path) -> None:
    path = await filled(tmp_path)
    before = {each.name: each.read_bytes() for each in path.iterdir()}
    with pytest.raises(errors.OtherNode):
        await open_store(tmp_path, "node-9")
    assert {each.name: each.read_bytes() for each in path.iterdir()} == before


async def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    path = await filled(tmp_path)
    for name in NAMES:
        data = (path / name).read_bytes()
        (path / name).write_bytes(data.replace(b"nefia state 4", b"nefia state 5"))
    with pytest.raises(errors.NewerFormat, match="has format 5"):
        await open_store(tmp_path, "node-1")


async def test_state_files_of_two_other_nodes_count_as_lost(tmp_path: Path) -> None:
    path = await filled(tmp_path / "own")
    for name in NAMES:
        shutil.copy(await filled(tmp_path / name) / name, path)
    assert stable_store.read(path) is None


def test_a_read_error_is_retried_after_each_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []

    def read() -> bytes:
        if len(slept) < 2:
            raise OSError(errno.EIO, "for a moment")
        return b"intact"

    monkeypatch.setattr(files, "time", SimpleNamespace(sleep=slept.append))
    assert files.read_with_retry(read, tmp_path, (0.1, 0.9, 4.0)) == b"intact"
    assert slept == [0.1, 0.9]


@pytest.mark.parametrize(("before", "loaded"), [(7, 6), (6, 5), (5, None)])
async def test_a_state_from_before_an_entry_does_not_include_it(
    tmp_path: Path, before: int, loaded: int | None
) -> None:
    store = await open_store(tmp_path, "node-1")
    for index in (5, 6):
        await make(store.snapshots, index)
    place, _ = await newest_valid_snapshot(store, 0, list, before=before)
    assert (place and place.index) == loaded
    await store.close()


async def test_free_space_is_looked_at(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_store, "SPACE_CHECK_SECONDS", 0.01)
    store = await open_store(tmp_path, "node-1")
    found = os.statvfs(tmp_path)
    assert store.space.size_bytes == found.f_blocks * found.f_frsize
    nearly_full = SimpleNamespace(f_bavail=5, f_frsize=4096, f_blocks=1000)
    monkeypatch.setattr(os, "statvfs", lambda _: nearly_full)
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        with trio.fail_after(CHILD_TIMEOUT_SECONDS):
            while not store.space.is_low:  # noqa: ASYNC110, a thread looks at it
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    assert store.space == DiskSpace(5 * 4096, 1000 * 4096, str(store._data_dir))
    await store.close()


async def test_a_read_from_disk_takes_memory_only_briefly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_store, "SPACE_CHECK_SECONDS", 0.01)
    await filled(tmp_path)
    store = await open_store(tmp_path, "node-1")
    await store.load(0)
    await store.read(7, 9, ALL_BYTES)
    assert store._files._reader._cache
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        await eventually(lambda: not store._files._reader._cache)
        nursery.cancel_scope.cancel()
    await store.close()


@pytest.mark.parametrize(
    ("free_gib", "size_gib", "is_low"),
    [(0.9, 5, True), (1.1, 5, False), (9, 100, True), (11, 100, False), (0, 1, True)],
)
def test_low_disk_space(free_gib: float, size_gib: int, is_low: bool) -> None:
    assert DiskSpace(int(free_gib * 2**30), size_gib * 2**30).is_low is is_low


# One process for each directory.

SECOND = """
import sys, trio
from pathlib import Path
from nefia.base.errors import NefiaError
from nefia.storage.file_store import open_store
try:
    trio.run(open_store, Path(sys.argv[1]), "node-1")
except NefiaError as error:
    print(error.code, error.message)
"""


async def test_a_second_process_is_refused(tmp_path: Path) -> None:
    store = await open_store(tmp_path, "node-1")
    second = await trio.run_process(python(SECOND, str(tmp_path)), capture_stdout=True)
    assert second.stdout.decode().startswith("data_in_use ")
    assert f"process {os.getpid()}" in second.stdout.decode()
    await store.close()
    third = await trio.run_process(python(SECOND, str(tmp_path)), capture_stdout=True)
    assert third.stdout == b""


def test_the_lock_names_its_holder(tmp_path: Path) -> None:
    lock = DirectoryLock(tmp_path)
    with pytest.raises(errors.DataInUse, match=str(os.getpid())):
        DirectoryLock(tmp_path)
    lock.release()
    lock.release()
    DirectoryLock(tmp_path).release()


WRITER = """
import sys, trio
from pathlib import Path
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.storage.file_store import open_store

async def main():
    store = await open_store(Path(sys.argv[1]), "node-1")
    index = (await store.load(0)).last_index
    while True:
        entries = tuple(Entry(index + i, 1, bytes([i]) * 700) for i in range(1, 8))
        await store.write(Write(1, HardState(1, "node-1"), entries))
        index += 7
        print(index, flush=True)

trio.run(main)
"""


def killed_after(lines: int, data_dir: Path) -> int:
    """Kill a writer once it has printed this many lines. Return the last index that it
    acknowledged."""
    writer = subprocess.Popen(python(WRITER, str(data_dir)), stdout=subprocess.PIPE)
    assert writer.stdout is not None
    with writer.stdout:
        printed = [writer.stdout.readline() for _ in range(lines)]
        writer.kill()
        printed += writer.stdout.readlines()
    assert writer.wait(CHILD_TIMEOUT_SECONDS) == -signal.SIGKILL
    return int(printed[-1])


async def test_acknowledged_entries_survive_kill_9(tmp_path: Path) -> None:
    for lines in (1, 40, 120):
        acknowledged = killed_after(lines, tmp_path)
        store = await open_store(tmp_path, "node-1")
        stored = await store.load(ALL_BYTES)
        assert stored.last_index >= acknowledged
        assert stored.last_index % 7 == 0, "a write is there whole or not at all"
        assert len(stored.tail) == stored.last_index
        assert stored.hard_state == HardState(1, "node-1")
        await store.close()


# The disk.


def test_a_full_disk_is_distinguished_from_a_failed_one(tmp_path: Path) -> None:
    for number, full in ((errno.ENOSPC, True), (errno.EDQUOT, True), (errno.EIO, False)):
        assert disk_failed(tmp_path, OSError(number, "")).details["full"] is full


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Callable[[str], Path]]:
    """Mount or resize a file system of a given size. It needs root."""
    path = tmp_path / "disk"
    path.mkdir()

    def mount(options: str) -> Path:
        command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(path)]
        if subprocess.run(command, capture_output=True).returncode:
            pytest.skip("cannot mount a file system")
        return path

    yield mount
    subprocess.run(["umount", str(path)], capture_output=True)


async def test_a_full_disk_loses_nothing_and_works_again_with_more_room(
    small_disk: Callable[[str], Path],
) -> None:
    data_dir = small_disk("size=20m") / "cluster"
    store = await open_store(data_dir, "node-1")
    written = 0

    async def fill() -> None:
        nonlocal written
        while True:
            entries = tuple(marked(written + i) for i in range(1, 501))
            await store.write(Write(1, entries=entries))
            written += 500

    with pytest.raises(errors.DiskFailed) as caught:
        await fill()
    assert caught.value.details["full"] is True
    assert written > 0
    await store.close()
    small_disk("remount,size=60m")
    store = await open_store(data_dir, "node-1")
    assert (await store.load(0)).last_index == written
    await store.write(Write(2, entries=(marked(written + 1),)))
    await store.close()


# Threads.


@pytest.fixture
async def stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> tuple[FileStore, threading.Event]:
    """A store with one entry, whose next write hangs midway until it is released."""
    store = await open_store(tmp_path, "node-1")
    await store.write(Write(1, entries=(marked(1),)))
    go_on = threading.Event()
    write_state = StableStore.write

    def hang(state_files: StableStore, state: StableState) -> None:
        go_on.wait(CHILD_TIMEOUT_SECONDS)
        write_state(state_files, state)

    monkeypatch.setattr(StableStore, "write", hang)
    return store, go_on


async def test_a_hung_write_stops_neither_the_loop_nor_reads(
    stuck: tuple[FileStore, threading.Event],
) -> None:
    store, go_on = stuck
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            store.write, Write(2, hard_state=HardState(5, "node-2"), entries=(marked(2),))
        )
        await trio.testing.wait_all_tasks_blocked()
        assert await store.read(1, 9, ALL_BYTES) == (marked(1),)
        assert (await store.load(0)).hard_state == HardState()
        go_on.set()
    assert (await store.load(0)).hard_state == HardState(5, "node-2")
    await store.close()


async def test_closing_does_not_wait_forever_but_keeps_the_lock(
    stuck: tuple[FileStore, threading.Event],
    tmp_path: Path,
    autojump_clock: trio.testing.MockClock,
) -> None:
    store, go_on = stuck
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store.write, Write(2, hard_state=HardState(5)))
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
    assert not scope.cancelled_caught
    began = trio.current_time()
    await store.close()
    assert trio.current_time() - began == CLOSE_TIMEOUT_SECONDS
    with pytest.raises(errors.DataInUse):
        DirectoryLock(tmp_path)
    go_on.set()


async def test_a_write_that_ends_after_the_closing_asks_for_nothing_more(
    stuck: tuple[FileStore, threading.Event], monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, it does not request the next segment."""
    monkeypatch.setattr(file_store, "CLOSE_TIMEOUT_SECONDS", 0.01)
    store, go_on = stuck
    ended: list[Exception | None] = []
    with patch.object(LogFiles, "wants_spare", True):
        store.begin_write(Write(2, hard_state=HardState(5)), ended.append)
        await store.close()
        go_on.set()
        await eventually(lambda: ended)
    assert ended == [None]


async def test_the_lock_is_kept_until_the_snapshots_are_through(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise their thread could still write into the directory after another store has opened
    it."""
    monkeypatch.setattr(file_store, "CLOSE_TIMEOUT_SECONDS", 0.3)
    store = await open_store(tmp_path, "node-1")
    go_on = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.snapshots.do, partial(go_on.wait, CHILD_TIMEOUT_SECONDS))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    await store.close()
    with pytest.raises(errors.DataInUse):
        DirectoryLock(tmp_path)
    go_on.set()

    def is_free() -> bool:
        with suppress(errors.DataInUse):
            DirectoryLock(tmp_path).release()
            return True
        return False

    await eventually(is_free)


async def test_reading_the_end_of_a_segment_keeps_no_earlier_frames(tmp_path: Path) -> None:
    log = LogFiles(await filled(tmp_path))
    log.load(0)
    log.drop_cache()
    assert log.read(199, 200, ALL_BYTES) == (marked(199), marked(200))
    assert [len(frames) for frames in log._reader._cache.values()] == [1]
    assert log.read(7, 7, ALL_BYTES) == (marked(7),)


async def test_two_threads_read_one_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One thread may evict data that the other has just read."""
    path = await filled(tmp_path)
    log = LogFiles(path)
    scan = LogReader.scan

    def forgotten(reader: LogReader, number: int, **options: int) -> SegmentScan:
        scanned = scan(reader, number, **options)
        reader.forget()
        return scanned

    monkeypatch.setattr(LogReader, "scan", forgotten)
    log.load(0)
    assert log.read(7, 9, ALL_BYTES) == (marked(7), marked(8), marked(9))


async def test_reads_are_right_while_writes_go_on(tmp_path: Path) -> None:
    store = await open_store(tmp_path, "node-1")
    await store.write(Write(1, entries=tuple(marked(i) for i in range(1, 101))))

    async def rewrite() -> None:
        for round_ in range(60):
            start = 101 + round_ % 7
            await store.write(Write(2, entries=tuple(marked(start + i) for i in range(40))))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rewrite)
        for _ in range(60):
            found = await store.read(40, 500, ALL_BYTES)
            assert found == tuple(marked(40 + i) for i in range(len(found)))
    await store.close()


async def test_a_failed_opening_can_be_retried_at_once(tmp_path: Path) -> None:
    await filled(tmp_path)
    for _ in range(3):
        with pytest.raises(errors.OtherNode):
            await open_store(tmp_path, "node-9")
    store = await open_store(tmp_path, "node-1", TrioNodeClock())
    await store.close()


CALLS = ("open", "write", "pwrite", "preadv", "fsync", "fdatasync", "ftruncate", "fstat", "statvfs")


@pytest.mark.release
async def test_any_failure_at_opening_leaves_nothing_open(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node retries until its disk works, and must then succeed."""
    await filled(tmp_path)
    await (await open_store(tmp_path, "node-1")).close()
    left = 0

    def failing(call: Callable[..., object]) -> Callable[..., object]:
        def perform(*arguments: object, **options: object) -> object:
            nonlocal left
            left -= 1
            if left == 0:
                raise OSError(errno.EIO, "planted")
            return call(*arguments, **options)

        return perform

    for name in CALLS:
        monkeypatch.setattr(os, name, failing(getattr(os, name)))
    before = len(os.listdir("/proc/self/fd"))
    failed = 0
    for step in range(1, 100):
        left = step
        try:
            store = await open_store(tmp_path, "node-1")
        except errors.DiskFailed:
            failed += 1
        else:
            await store.close()
            if left > 0:
                break
        left = 0
        assert len(os.listdir("/proc/self/fd")) == before, step
        store = await open_store(tmp_path, "node-1")
        assert (await store.load(0)).last_index == 200, step
        await store.close()
    monkeypatch.undo()
    assert step < 99
    assert failed > 15


async def test_a_cancelled_opening_leaves_nothing_locked(tmp_path: Path) -> None:
    await filled(tmp_path)
    for seconds in (0, 0.001, 0.02):
        with trio.move_on_after(seconds):
            store = await open_store(tmp_path, "node-1")
            await store.close()
        DirectoryLock(tmp_path).release()


async def test_jobs_are_done_in_order_and_their_errors_come_back() -> None:
    thread = IoThread("test")
    done: list[int] = []
    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(thread.run, lambda number=number: done.append(number))
            await trio.testing.wait_all_tasks_blocked()
    assert done == [0, 1, 2, 3, 4]
    with pytest.raises(ZeroDivisionError):
        await thread.run(lambda: 1 // 0)
    thread.stop()
    with pytest.raises(AssertionError):
        await thread.run(lambda: None)
