"""Snapshot files with a crash at every step, and with every kind of corruption."""

import json
import os
from collections.abc import Awaitable, Callable, Iterator
from compression import zstd
from functools import partial
from io import BytesIO
from pathlib import Path
from unittest.mock import patch

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import DataDamaged, DiskFailed, NewerFormat
from nefia.storage import files
from nefia.storage.snapshot import file_store as snapshot_files
from nefia.storage.snapshot.file_store import FileSnapshots
from nefia.storage.snapshot.format import (
    MAX_CHUNK_BYTES,
    SNAPSHOT_FORMAT,
    Encoder,
    SnapshotInfo,
    _metadata_checksum,
    encode_metadata,
    read_metadata,
    read_records,
    seal_chunk,
)
from nefia.storage.snapshot.interface import SnapshotStore, read_through
from tests.storage.memory_store import Disk, open_memory
from tests.storage.sample_snapshots import contents, described, make, state
from tests.waiting import LIMIT_SECONDS

pytestmark = pytest.mark.slow

STEPS = (
    "make_directory",
    "open_new",
    "open_end",
    "append",
    "sync",
    "sync_directory",
    "rename",
    "remove",
)
REMOVE = files.remove
MAX_STEPS = 60
FEW = 2_500
"""This many tasks fill one chunk and part of the next."""


class Killed(BaseException):
    """The process has ended here."""


class Crasher:
    """Kills the process before step `at`, counted from 0. `steps` counts the steps taken."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.at = MAX_STEPS
        self.steps = 0
        for name in STEPS:
            monkeypatch.setattr(files, name, self._counted(getattr(files, name)))

    def _counted(self, step: Callable[..., object]) -> Callable[..., object]:
        def counted(*args: object) -> object:
            if step is REMOVE and isinstance(args[0], Path) and args[0].is_dir():
                for file in args[0].iterdir():  # A directory is not removed atomically.
                    self._take_step(file.unlink)
            return self._take_step(step, *args)

        return counted

    def _take_step(self, step: Callable[..., object], *args: object) -> object:
        if self.steps >= self.at:
            raise Killed
        self.steps += 1
        return step(*args)

    def begin(self, at: int) -> None:
        self.at, self.steps = at, 0


@pytest.fixture
def crasher(monkeypatch: pytest.MonkeyPatch) -> Crasher:
    monkeypatch.setattr(snapshot_files, "SYNC_BYTES", 4096)
    return Crasher(monkeypatch)


async def opened(path: Path) -> FileSnapshots:
    store = FileSnapshots(path / "snapshots")
    await store.open()
    return store


async def make_closed(path: Path) -> SnapshotInfo:
    store = await opened(path)
    info = await make(store, 5)
    await store.close()
    return info


async def to_the_end(path: Path, crasher: Crasher, work: Callable[[], Awaitable[object]]) -> int:
    """Perform `work` once for each of its steps, in a fresh directory, and kill it at that step.

    The reopened directory must then hold either its old contents or the result of `work`. Returns
    the number of steps.
    """
    for at in range(MAX_STEPS):
        crasher.begin(at)
        try:
            await work()
        except Killed:
            crasher.begin(MAX_STEPS)
            continue
        return at
    raise AssertionError("there are more steps than were expected")


async def test_a_crash_at_any_step_of_saving(tmp_path: Path, crasher: Crasher) -> None:
    """That includes removing the previous snapshot. At least one sound snapshot always exists."""
    await make(await opened(tmp_path), 5, state(5, FEW))
    seen: list[int] = []

    async def save() -> None:
        store = await opened(tmp_path)
        seen.append(len(store.available))
        assert store.available
        for info in store.available:
            assert await contents(store, info) == state(info.place.index, FEW)
        index = store.available[0].place.index + 1
        await make(store, index, state(index, FEW))
        await store.prune(1)

    steps = await to_the_end(tmp_path, crasher, save)
    assert steps > 15
    assert set(seen) == {1, 2}
    (left,) = (await opened(tmp_path)).available
    assert [path.name for path in (tmp_path / "snapshots").iterdir()] == [left.id]


async def test_a_crash_at_any_step_of_an_install(tmp_path: Path, crasher: Crasher) -> None:
    """Killed at each step in turn, the install resumes from the staged data and completes."""
    source = (await open_memory(Disk(), "node-2", TrioNodeClock(), "bb")).snapshots
    info = await make(source, 50, state(50, FEW))
    reader = await source.reader(info)
    data = await reader.read(0, info.data_bytes)
    older = await make(await opened(tmp_path), 5)
    staged: list[int] = []

    async def install() -> None:
        store = await opened(tmp_path)
        assert set(store.available) <= {older, info}
        assert older in store.available
        at = await store.stage(info)
        staged.append(at)
        while at < info.data_bytes:
            at = await store.add_staged(data[at : at + 2000])
        await store.adopt(info)

    steps = await to_the_end(tmp_path, crasher, install)
    assert steps > 0
    assert max(staged[:-1]) > 0
    store = await opened(tmp_path)
    assert store.available == (info, older)
    assert await contents(store, info) == state(50, FEW)


async def test_a_full_disk_ends_the_snapshot_and_not_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await opened(tmp_path)
    info = await make(store, 5)

    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    writer = await store.create(described(6))
    with monkeypatch.context() as patched:
        patched.setattr(files, "append", full)
        with pytest.raises(DiskFailed) as caught:
            await writer.add(b"12")
    assert caught.value.details["full"]
    await writer.abandon()
    assert [path.name for path in (tmp_path / "snapshots").iterdir()] == [info.id]
    await make(store, 7)
    assert [each.place.index for each in store.available] == [7, 5]


async def test_a_failed_sync_of_incoming_data_is_never_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The kernel reports the failure once. A second sync succeeds, although the data is lost."""
    source = (await open_memory(Disk(), "node-2", TrioNodeClock(), "bb")).snapshots
    info = await make(source, 50, state(50))
    data = await (await source.reader(info)).read(0, info.data_bytes)
    store = await opened(tmp_path)
    assert await store.stage(info) == 0
    await store.add_staged(data)

    def fail(_: int) -> None:
        raise OSError(5, "planted")

    with monkeypatch.context() as patched:
        patched.setattr(files, "sync", fail)
        with pytest.raises(DiskFailed):
            await store.adopt(info)
    assert await store.stage(info) == 0, "it restarts, in another file"
    await store.add_staged(data)
    await store.adopt(info)
    assert await contents(store, info) == state(50)


async def test_no_descriptor_is_closed_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file system out of inodes takes the data but not the metadata. By the time the snapshot is
    abandoned, another file has reused the first one's descriptor."""
    store = await opened(tmp_path)
    encoder = Encoder(state(6))
    writer = await store.create(described(6))
    await writer.add(encoder.next_chunk())

    def full(_: Path) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(files, "open_new", full)
        with pytest.raises(DiskFailed):
            await writer.finish(encoder.kinds)
    with (tmp_path / "others").open("wb") as others:
        await writer.abandon()
        others.write(b"whole")
    assert (tmp_path / "others").read_bytes() == b"whole"


def test_lost_data_is_distinguished_from_a_failing_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(b"x" * 20_000)
    lost = range(4096, 8192)
    read = os.preadv

    def preadv(fd: int, buffers: list[memoryview], offset: int) -> int:
        if offset < lost.stop and offset + len(buffers[0]) > lost.start:
            raise OSError(5, "planted")
        return read(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", preadv)
    found = b"".join(files.read_past_cache(tmp_path / "file"))
    assert found == b"x" * 4096 + b"\xff" * 4096 + b"x" * (20_000 - 8192)
    lost = range(20_000)
    assert b"".join(files.read_past_cache(tmp_path / "file")) == b"\xff" * 20_000

    def fail(_: int) -> None:
        raise OSError(5, "planted")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="planted"):
        list(files.read_past_cache(tmp_path / "file"))


async def test_an_unreadable_part_of_a_snapshot_is_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else the node would restart for ever, and a leader offer it again and again."""
    store = await opened(tmp_path)
    info = await make(store, 5)
    reader = await store.reader(info)

    def fail(*_: object) -> None:
        raise OSError(5, "planted")

    monkeypatch.setattr(snapshot_files, "read_records", fail)
    monkeypatch.setattr(os, "pread", fail)
    for read in (store.restore(info, read_through), reader.read(0, 100)):
        with pytest.raises(DataDamaged, match="cannot read all of it"):
            await read
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(DiskFailed):
        await store.restore(info, read_through)
    reader.close()


async def test_a_file_that_no_caller_waits_for_is_closed(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    info = await make(store, 5)
    before = len(os.listdir("/proc/self/fd"))
    for begin in (partial(store.create, described(6)), partial(store.reader, info)):
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(begin)
                await trio.testing.wait_all_tasks_blocked()
                scope.cancel()
        await store.do(lambda: None)
    await store.do(lambda: None)
    assert len(os.listdir("/proc/self/fd")) == before


# Corruption.


def spots(data: bytes) -> Iterator[int]:
    """Return offsets of every class: header, checksum, body, the second chunk and the end."""
    first = 20 + int.from_bytes(data[:4])
    yield from (0, 3, 4, 19, 20, first // 2, first - 1, first, first + 4, first + 20, len(data) - 1)


async def test_every_kind_of_corruption_is_found(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    info = await make(store, 5, state(5, FEW))
    path = tmp_path / "snapshots" / info.id / "data"
    data = path.read_bytes()
    assert len(set(spots(data))) == 11
    for offset in spots(data):
        spoilt = bytearray(data)
        spoilt[offset] ^= 0x01
        path.write_bytes(spoilt)
        with pytest.raises(DataDamaged, match="is corrupt"):
            await contents(store, info)
        path.write_bytes(data[:offset])
        with pytest.raises(DataDamaged, match="is corrupt"):
            await contents(store, info)
    path.write_bytes(data + data[: 20 + int.from_bytes(data[:4])])
    with pytest.raises(DataDamaged, match="is corrupt"):
        await contents(store, info)
    path.write_bytes(data)
    assert await contents(store, info) == state(5, FEW)


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda path: path.symlink_to(path)])
@pytest.mark.parametrize("name", ["data", "metadata.json", ""])
async def test_a_special_file_is_corruption(
    tmp_path: Path, name: str, make: Callable[[Path], None]
) -> None:
    info = await make_closed(tmp_path)
    place = tmp_path / "snapshots" / info.id / name
    files.remove(place)
    make(place)
    with trio.fail_after(LIMIT_SECONDS):
        store = await opened(tmp_path)
    assert store.available == ()
    assert os.listdir(tmp_path / "snapshots") == [f"damaged-{info.id}"]
    await store.close()


async def test_a_file_in_place_of_all_snapshots_is_set_aside(tmp_path: Path) -> None:
    (tmp_path / "snapshots").write_bytes(b"what is this?")
    store = await opened(tmp_path)
    await make(store, 5)
    await store.close()
    assert (tmp_path / "damaged-snapshots").read_bytes() == b"what is this?"


async def test_intact_data_of_another_snapshot_is_detected(tmp_path: Path) -> None:
    """Each chunk is intact, and the number of records of each kind matches."""
    store = await opened(tmp_path)
    older, newer = await make(store, 5), await make(store, 6)
    data = tmp_path / "snapshots" / older.id / "data"
    data.rename(tmp_path / "snapshots" / newer.id / "data")
    with pytest.raises(DataDamaged, match="do not match its metadata"):
        await contents(store, newer)


async def corrupt_at_start(path: Path, info: SnapshotInfo) -> SnapshotStore:
    with capture_logs() as logs:
        store = await opened(path)
    assert info not in store.available
    kept = path / "snapshots" / f"damaged-{info.id}"
    assert kept.exists()
    [told] = [each for each in logs if each["event"] == "snapshot_damaged"]
    assert (told["snapshot"], told["kept_as"]) == (info.id, str(kept))
    assert info.id in told["reason"]
    return store


@pytest.mark.parametrize("name", ["data", "metadata.json"])
@pytest.mark.parametrize("how", ["missing", "short", "empty"])
async def test_corruption_that_shows_at_once_is_set_aside(
    tmp_path: Path, name: str, how: str
) -> None:
    store = await opened(tmp_path)
    older, info = await make(store, 5), await make(store, 6)
    path = tmp_path / "snapshots" / info.id / name
    if how == "missing":
        path.unlink()
    else:
        path.write_bytes(path.read_bytes()[:-3] if how == "short" else b"")
    assert (await corrupt_at_start(tmp_path, info)).available == (older,)


async def test_metadata_that_were_changed_are_set_aside(tmp_path: Path) -> None:
    store = await opened(tmp_path)
    info = await make(store, 6)
    path = tmp_path / "snapshots" / info.id / "metadata.json"
    path.write_bytes(path.read_bytes().replace(b'"index": 6', b'"index": 7'))
    await corrupt_at_start(tmp_path, info)


async def test_a_newer_format_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = await opened(tmp_path)
    info = await make(store, 6)
    monkeypatch.setattr(type(info), "format", SNAPSHOT_FORMAT + 1)
    path = tmp_path / "snapshots" / info.id / "metadata.json"
    path.write_bytes(encode_metadata(info))
    monkeypatch.undo()
    with pytest.raises(NewerFormat, match=f"has format {SNAPSHOT_FORMAT + 1}"):
        await opened(tmp_path)


def sealed(line: bytes) -> BytesIO:
    return BytesIO(line + b"\n" + _metadata_checksum(line) + b"\n")


@given(
    st.recursive(
        st.none() | st.booleans() | st.integers(0, 1) | st.text() | st.just({"format": 1}),
        lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from(["format", "info"]), inner),
    )
)
def test_metadata_that_anyone_may_have_sealed_are_corrupt_at_worst(value: object) -> None:
    with pytest.raises(DataDamaged):
        read_metadata(sealed(json.dumps(value).encode()), "it")


@given(st.binary())
def test_chunks_that_anyone_may_have_sealed_are_corrupt_at_worst(records: bytes) -> None:
    data = seal_chunk(0, records) + seal_chunk(1, b"\0\0\0\1" + records)
    info = SnapshotInfo(described(5), (), len(data), b"")
    with pytest.raises(DataDamaged):
        list(read_records(BytesIO(data), info, "it"))


def test_a_chunk_that_would_unpack_to_more_than_is_allowed() -> None:
    data = seal_chunk(0, bytes(MAX_CHUNK_BYTES + 1))
    with pytest.raises(DataDamaged, match="too large"):
        list(read_records(BytesIO(data), SnapshotInfo(described(5), (), len(data), b""), "it"))


def read_chunk(body: bytes) -> None:
    """Read a chunk with a good checksum, whose body is this instead of what nefia compresses."""
    with patch.object(zstd, "compress", return_value=body):
        data = seal_chunk(0, b"")
    list(read_records(BytesIO(data), SnapshotInfo(described(5), (), len(data), b""), "it"))


def test_a_frame_that_does_not_state_its_size_is_not_unpacked() -> None:
    compressor = zstd.ZstdCompressor()
    streamed = compressor.compress(bytes(10)) + compressor.flush()
    with pytest.raises(DataDamaged, match="too large"):
        read_chunk(streamed)


def test_a_second_frame_is_not_unpacked() -> None:
    undecodable = zstd.compress(b"\0\0\0\1\xff")
    with pytest.raises(DataDamaged, match="do not match its metadata"):
        read_chunk(zstd.compress(b"") + undecodable)


def test_an_incomplete_frame_is_corrupt() -> None:
    with pytest.raises(DataDamaged, match="incomplete"):
        read_chunk(zstd.compress(bytes(range(200)))[:-1])


async def test_an_operator_can_read_the_metadata(tmp_path: Path) -> None:
    info = await make(await opened(tmp_path), 6)
    text = (tmp_path / "snapshots" / info.id / "metadata.json").read_text()
    shown = json.loads(text.splitlines()[0])
    assert shown["id"] == "2-6"
    assert shown["cluster_id"] == "cluster-a"
    assert shown["members"] == ["node-1", "node-2"]
    assert shown["kinds"]["task"][0] == 3


def test_a_large_file_is_synced_as_it_grows(tmp_path, monkeypatch):
    """One sync of a whole snapshot would hold up the log's syncs on the same disk."""
    sizes = []
    monkeypatch.setattr(snapshot_files, "SYNC_BYTES", 100)
    monkeypatch.setattr(files, "sync", lambda fd: sizes.append(os.fstat(fd).st_size))
    data = snapshot_files._DataFile(os.open(tmp_path / "data", os.O_WRONLY | os.O_CREAT))
    for _ in range(5):
        data.append(bytes(50))
    data.close()
    assert sizes == [100, 200]
