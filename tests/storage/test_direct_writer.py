"""The thread that appends to the log, and the store that uses it."""

import errno
import fcntl
import os
import shutil
import subprocess
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path

import outcome
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from nefia.base import errors
from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, HardState
from nefia.storage import file_store, files
from nefia.storage.file_store import FileStore, open_store
from nefia.storage.io_thread import Then
from nefia.storage.wal import direct_writer, log_files
from nefia.storage.wal import stable_store as state_files
from nefia.storage.wal.direct_writer import DirectWriter, File, open_file
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES
from nefia.storage.wal.log_files import LogFiles
from nefia.storage.wal.stable_store import StableState, StableStore
from tests.storage.corruption import small_segments
from tests.storage.logs import ALL_BYTES, marked

pytestmark = pytest.mark.slow

FILE_BYTES = 16 * BLOCK_BYTES
needs_mount = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount a file system")
TIMEOUT_SECONDS = 30

Result = outcome.Outcome[None]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "file"
    path.write_bytes(bytes(FILE_BYTES))
    return path


@pytest.fixture
def file(path: Path) -> Iterator[File]:
    file = open_file(path)
    yield file
    os.close(file.fd)


@pytest.fixture
async def writer(nursery: trio.Nursery) -> AsyncIterator[DirectWriter]:
    writer = DirectWriter(FILE_BYTES)
    nursery.start_soon(writer.run)
    yield writer
    nursery.cancel_scope.cancel()
    await wait_all_tasks_blocked()
    writer.close()


async def result_of(writer: DirectWriter, file: File, data: bytes, offset: int) -> Result:
    results: list[Result] = []
    told = trio.Event()

    def then(result: Result) -> None:
        results.append(result)
        told.set()

    assert writer.begin(file, data, offset, then)
    with trio.fail_after(TIMEOUT_SECONDS):
        await told.wait()
    [result] = results
    return result


def content(path: Path) -> bytes:
    return path.read_bytes()


async def test_written_data_is_at_its_offset(writer: DirectWriter, file: File, path: Path) -> None:
    for begin, count in ((0, 1), (3, 2), (1, 12)):
        data, offset = os.urandom(count * file.unit * SECTOR_BYTES), begin * BLOCK_BYTES
        (await result_of(writer, file, data, offset)).unwrap()
        assert content(path)[offset:][: len(data)] == data
        file.write(data, offset + BLOCK_BYTES)
        assert content(path)[offset + BLOCK_BYTES :][: len(data)] == data
        assert len(content(path)) == FILE_BYTES


async def test_a_write_that_the_disk_refuses_is_an_error(writer: DirectWriter, file: File) -> None:
    with pytest.raises(OSError, match="Invalid argument"):
        (await result_of(writer, file, b"\1" * BLOCK_BYTES, -BLOCK_BYTES)).unwrap()
    (await result_of(writer, file, b"\1" * BLOCK_BYTES, 0)).unwrap()


async def test_a_partial_write_is_continued(
    writer: DirectWriter, file: File, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite, data = os.pwrite, os.urandom(3 * BLOCK_BYTES)
    monkeypatch.setattr(os, "pwrite", lambda fd, view, at: pwrite(fd, view[:BLOCK_BYTES], at))
    (await result_of(writer, file, data, 0)).unwrap()
    assert content(path).startswith(data)


async def test_a_write_that_is_larger_than_the_buffer_is_not_begun(
    writer: DirectWriter, file: File
) -> None:
    told: list[Result] = []
    assert not writer.begin(file, bytes(2 * FILE_BYTES), 0, told.append)
    (await result_of(writer, file, b"\1" * BLOCK_BYTES, 0)).unwrap()
    assert not told


@pytest.mark.parametrize("kind", ["ext4", "xfs", "nfs4"])
async def test_a_write_is_durable_when_it_has_ended(
    writer: DirectWriter, path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    has_direct_io = direct_writer._file_system(path) in ("ext4", "xfs")
    monkeypatch.setattr(direct_writer, "_file_system", lambda _: kind)
    file = open_file(path)
    flags = fcntl.fcntl(file.fd, fcntl.F_GETFL)
    (await result_of(writer, file, b"\1" * BLOCK_BYTES, BLOCK_BYTES)).unwrap()
    os.close(file.fd)
    assert content(path).strip(b"\0") == b"\1" * BLOCK_BYTES
    assert flags & os.O_DSYNC
    if has_direct_io:
        assert bool(flags & os.O_DIRECT) == (kind != "nfs4")


def test_the_file_system_is_known(tmp_path: Path) -> None:
    mounted = Path("/proc/self/mountinfo").read_text()
    assert f" - {direct_writer._file_system(tmp_path)} " in mounted
    assert direct_writer._file_system(Path("/proc")) == "proc"


@pytest.mark.parametrize(
    ("device", "kind"), [("254:0", "ext4"), ("254:1", ""), ("0:5", "tmpfs"), ("9:9", "")]
)
def test_the_mount_table_gives_the_file_system(device: str, kind: str) -> None:
    mounts = (
        "21 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw,discard\n"
        "22 21 254:1 / /srv rw shared:2 master:3 - ext4 /dev/vdb rw,data=journal\n"
        "23 21 0:5 / /dev/shm rw - tmpfs shm rw,size=65536k\n"
        "24 21 0:6 / /mnt/b\ufffd\x0bro\x1c rw - fuse  rw\n"
    )
    assert direct_writer._type_of(device, mounts) == kind


def test_a_failed_open_leaves_nothing_open(monkeypatch: pytest.MonkeyPatch) -> None:
    before = os.listdir("/proc/self/fd")

    def fail(*_: object) -> None:
        raise OSError(errno.EMFILE, "planted")

    for call in ("os.eventfd", "mmap.mmap"):
        with monkeypatch.context() as patch:
            patch.setattr(call, fail)
            with pytest.raises(OSError, match="planted"):
                DirectWriter(FILE_BYTES)
        assert os.listdir("/proc/self/fd") == before


@needs_mount
def test_any_mount_point_may_be_there(path: Path, tmp_path: Path) -> None:
    """The kernel prints most bytes of a mount point's name unescaped."""
    strange = os.fsencode(tmp_path) + b"/b\374ro\x0b\x1c"
    os.mkdir(strange)
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", strange], check=True)
    try:
        os.close(open_file(path).fd)
    finally:
        subprocess.run(["umount", strange], check=True)


# The store.


@pytest.fixture
async def store(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[FileStore]:
    store = await open_store(tmp_path / "cluster", "node-1")
    await nursery.start(store.run)
    yield store
    nursery.cancel_scope.cancel()
    await wait_all_tasks_blocked()
    await store.close()


class Ends:
    """Records the results that `begin_write` reports."""

    def __init__(self) -> None:
        self.told: list[Exception | None] = []

    async def wait(self, count: int) -> list[Exception | None]:
        with trio.fail_after(TIMEOUT_SECONDS):
            while len(self.told) < count:  # noqa: ASYNC110, the disk's time
                await trio.sleep(0.001)
        return self.told


def extend(store: FileStore, index: int) -> Ends:
    ends = Ends()
    store.begin_write(Write(index, entries=(marked(index),)), ends.told.append)
    return ends


async def as_a_crash_leaves_it(data_dir: Path) -> list[int]:
    """Return the indexes of the log in a copy of its current files."""
    copy = data_dir.with_name("copy")
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(data_dir, copy, ignore=shutil.ignore_patterns("*.sock"))
    store = await open_store(copy, "node-1")
    stored = await store.load(ALL_BYTES)
    await store.close()
    return [entry.index for entry in stored.tail]


def threads_write(store: FileStore, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that records the jobs of the store's writing thread from now on."""
    asked: list[str] = []
    for name in ("write", "add"):
        call = getattr(store._files, name)

        def note(*arguments: object, name: str = name, call: Callable[..., None] = call) -> None:
            asked.append(name)
            call(*arguments)

        monkeypatch.setattr(store._files, name, note)
    return asked


async def test_an_append_bypasses_the_writing_thread(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = threads_write(store, monkeypatch)
    for index in range(1, 6):
        assert await extend(store, index).wait(1) == [None]
        assert await as_a_crash_leaves_it(tmp_path / "cluster") == list(range(1, index + 1))
    assert not asked
    assert await store.read(1, 9, ALL_BYTES) == tuple(marked(i) for i in range(1, 6))


async def test_nothing_is_reported_before_the_write_has_ended(
    store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    held: list[Callable[[], None]] = []
    begin = DirectWriter.begin

    def hold(writer: DirectWriter, file: File, data: bytes, offset: int, then: Then[None]) -> bool:
        return begin(writer, file, data, offset, lambda result: held.append(partial(then, result)))

    monkeypatch.setattr(DirectWriter, "begin", hold)
    ends = extend(store, 1)
    with trio.fail_after(TIMEOUT_SECONDS):
        while not held:  # noqa: ASYNC110, the disk's time
            await trio.sleep(0.001)
    assert not ends.told
    held.pop()()
    assert ends.told == [None]


async def test_after_a_failed_write_all_are_refused(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await extend(store, 1).wait(1) == [None]

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "planted")

    with monkeypatch.context() as patch:
        patch.setattr(files, "write_at", fail)
        [failed] = await extend(store, 2).wait(1)
    [refused] = await extend(store, 3).wait(1)
    assert isinstance(failed, errors.DiskFailed)
    assert "planted" in failed.message
    assert isinstance(refused, errors.DiskFailed)
    assert "an earlier write failed" in refused.message
    assert (await as_a_crash_leaves_it(tmp_path / "cluster"))[0] == 1


async def test_the_writing_thread_makes_an_append_that_is_refused(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = threads_write(store, monkeypatch)
    monkeypatch.setattr(DirectWriter, "begin", lambda *_: False)
    assert await extend(store, 1).wait(1) == [None]
    monkeypatch.undo()
    assert await extend(store, 2).wait(1) == [None]
    assert asked == ["add"]
    assert await as_a_crash_leaves_it(tmp_path / "cluster") == [1, 2]


async def test_a_write_waits_for_the_threads_writes(
    store: FileStore, tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on = threading.Event()
    write = StableStore.write

    def wait(state_files: StableStore, state: StableState) -> None:
        go_on.wait(TIMEOUT_SECONDS)
        write(state_files, state)

    monkeypatch.setattr(StableStore, "write", wait)
    nursery.start_soon(store.write, Write(1, hard_state=HardState(5)))
    await wait_all_tasks_blocked()
    monkeypatch.setattr(DirectWriter, "begin", lambda *_: pytest.fail("the append overtakes"))
    ends = extend(store, 1)
    assert not ends.told
    go_on.set()
    assert await ends.wait(1) == [None]
    assert await as_a_crash_leaves_it(tmp_path / "cluster") == [1]


async def test_writes_continue_during_the_threads_housekeeping(
    store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread prepares the next segment, and records the end of the log."""
    asked = threads_write(store, monkeypatch)
    go_on = threading.Event()
    record_end = LogFiles.record_end
    begun = threading.Event()

    def wait(log: LogFiles) -> None:
        begun.set()
        go_on.wait(TIMEOUT_SECONDS)
        record_end(log)

    monkeypatch.setattr(LogFiles, "record_end", wait)
    assert await extend(store, 1).wait(1) == [None]
    with trio.fail_after(TIMEOUT_SECONDS):
        while not begun.is_set():  # noqa: ASYNC110, a thread sets it
            await trio.sleep(0.01)
    assert await extend(store, 2).wait(1) == [None]
    go_on.set()
    assert asked == []
    assert await as_a_crash_leaves_it(tmp_path / "cluster") == [1, 2]


async def test_no_write_waits_for_the_next_segment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nor does the event loop close the full one, which can wait for the disk."""
    closers, close = [], log_files._Open.close

    def note(segment: log_files._Open) -> None:
        closers.append(threading.current_thread().name)
        close(segment)

    monkeypatch.setattr(log_files._Open, "close", note)
    with small_segments():
        store = await open_store(tmp_path / "cluster", "node-1")
        asked = threads_write(store, monkeypatch)
        async with trio.open_nursery() as nursery:
            await nursery.start(store.run)
            for index in range(1, 201):
                assert await extend(store, index).wait(1) == [None]
            nursery.cancel_scope.cancel()
        await store.close()
    assert asked == []
    segments = list((tmp_path / "cluster" / "raft.db").glob("*.log"))
    assert len(segments) > 2
    assert closers == ["log writer"] * len(segments)
    assert await as_a_crash_leaves_it(tmp_path / "cluster") == list(range(1, 201))


async def test_the_end_of_the_log_is_recorded_once_writes_rest(
    store: FileStore, tmp_path: Path
) -> None:
    """This lets a start notice that the end is missing."""
    log = tmp_path / "cluster" / "raft.db"
    before = {each.name: each.read_bytes() for each in log.glob("*.log")}
    assert await extend(store, 1).wait(1) == [None]
    with trio.fail_after(TIMEOUT_SECONDS):
        while not (found := state_files.read(log)) or not found.end:  # noqa: ASYNC110, the disk's
            await trio.sleep(0.01)
    copy = tmp_path / "copy"
    shutil.copytree(log, copy)
    for name, data in before.items():
        (copy / name).write_bytes(data)
    assert LogFiles(copy).corruption == Amnesia("the end of the log is missing")


async def test_a_store_closes_with_a_write_under_way(tmp_path: Path) -> None:
    for index in range(1, 6):
        store = await open_store(tmp_path / "cluster", "node-1")
        async with trio.open_nursery() as nursery:
            await nursery.start(store.run)
            await store.write(Write(index, hard_state=HardState(index)))
            extend(store, index)
            nursery.cancel_scope.cancel()
        await store.close()
        assert await as_a_crash_leaves_it(tmp_path / "cluster") == list(range(1, index + 1))


async def test_without_direct_writes_the_thread_does_it_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EMFILE, "planted")

    monkeypatch.setattr(file_store, "DirectWriter", fail)
    store = await open_store(tmp_path / "cluster", "node-1")
    asked = threads_write(store, monkeypatch)
    async with trio.open_nursery() as nursery:
        await nursery.start(store.run)
        for index in range(1, 4):
            assert await extend(store, index).wait(1) == [None]
        nursery.cancel_scope.cancel()
    assert asked == ["write", "add"] * 3
    assert await as_a_crash_leaves_it(tmp_path / "cluster") == [1, 2, 3]
    await store.close()
