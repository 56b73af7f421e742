"""The contract of `SnapshotStore`, for the real store and the one in memory."""

from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import DataDamaged, NotFound
from nefia.storage.file_store import open_store
from nefia.storage.interface import LogStore
from nefia.storage.snapshot.format import SnapshotInfo
from nefia.storage.snapshot.interface import SnapshotStore
from tests.storage.memory_store import Disk, open_memory
from tests.storage.sample_snapshots import contents, described, make, state

pytestmark = pytest.mark.slow

MANY = 3_000
"""Tasks that fill several chunks."""


class Backend:
    """A data directory or an in-memory disk. Each open closes the previous store."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._disk = Disk()
        self._store: LogStore | None = None

    async def open(self) -> SnapshotStore:
        if self._store is not None:
            await self._store.close()
        if self._path is not None:
            self._store = await open_store(self._path, "node-1")
        else:
            self._store = await open_memory(self._disk, "node-1", TrioNodeClock(), "aa")
        return self._store.snapshots

    async def close(self) -> None:
        if self._store is not None:
            await self._store.close()

    def spoil(self, info: SnapshotInfo) -> None:
        if self._path is None:
            self._disk.snapshot_area.corrupt(Random(1))
            return
        data = self._path / "snapshots" / info.id / "data"
        spoilt = bytearray(data.read_bytes())
        spoilt[len(spoilt) // 2] ^= 0xFF
        data.write_bytes(spoilt)


@pytest.fixture(params=["files", "memory"])
async def backend(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Backend]:
    backend = Backend(tmp_path / "data" if request.param == "files" else None)
    yield backend
    await backend.close()


async def test_a_snapshot_is_there_after_reopening(backend: Backend) -> None:
    store = await backend.open()
    assert not store.available
    before = state(20, MANY)
    info = await make(store, 20, before)
    store = await backend.open()
    assert store.available == (info,)
    assert info.place.index == 20
    assert info.id == "2-20"
    sizes = {each.kind: each.count for each in info.kinds}
    assert sizes == {"counters": 1, "task": MANY}
    assert await contents(store, info) == before


async def test_a_snapshot_that_has_gone_is_not_found(backend: Backend) -> None:
    """A newer snapshot replaced it between its choice and its reading, which is no disk fault."""
    store = await backend.open()
    old = await make(store, 5)
    reader = await store.reader(old)
    await make(store, 90)
    await store.prune(1)
    assert await reader.read(0, 1), "who reads it already reads on"
    reader.close()
    with pytest.raises(NotFound, match="2-5"):
        await store.reader(old)
    with pytest.raises(NotFound):
        await contents(store, old)
    await store.set_aside(old)
    assert [info.place.index for info in store.available] == [90]


async def test_the_newest_is_found_first_and_the_oldest_goes(backend: Backend) -> None:
    store = await backend.open()
    made = [await make(store, index) for index in (5, 90, 1_000)]
    assert store.available == tuple(reversed(made))
    await store.prune(2)
    store = await backend.open()
    assert store.available == (made[2], made[1])


async def test_an_unfinished_snapshot_does_not_count(backend: Backend) -> None:
    store = await backend.open()
    writer = await store.create(described(5))
    await writer.add(b"")
    assert not store.available
    abandoned = await store.create(described(6))
    await abandoned.abandon()
    store = await backend.open()
    assert not store.available


async def test_a_reader_keeps_its_data(backend: Backend) -> None:
    store = await backend.open()
    info = await make(store, 5, state(5, MANY))
    reader = await store.reader(info)
    await make(store, 6)
    await store.prune(1)
    data = await reader.read(0, info.data_bytes + 1)
    assert len(data) == info.data_bytes
    assert await reader.read(7, 11) == data[7:18]
    reader.close()


async def test_corruption_is_found_when_it_is_read_and_set_aside(backend: Backend) -> None:
    store = await backend.open()
    older, newer = await make(store, 5), await make(store, 6)
    backend.spoil(newer)
    with pytest.raises(DataDamaged):
        await contents(store, newer)
    await store.set_aside(newer)
    assert store.available == (older,)
    store = await backend.open()
    assert store.available == (older,)


# From another node.


async def source(tmp_path: Path) -> tuple[SnapshotInfo, bytes]:
    """Another node's snapshot, and its data."""
    other = await open_memory(Disk(), "node-2", TrioNodeClock(), "bb")
    info = await make(other.snapshots, 50, state(50, MANY))
    reader = await other.snapshots.reader(info)
    data = await reader.read(0, info.data_bytes)
    await other.close()
    return info, data


async def test_a_staged_snapshot_resumes_after_a_restart(backend: Backend, tmp_path: Path) -> None:
    info, data = await source(tmp_path)
    store = await backend.open()
    assert await store.stage(info) == 0
    assert await store.add_staged(data[:1000]) == 1000
    store = await backend.open()
    assert not store.available
    assert await store.stage(info) == 1000
    assert await store.add_staged(data[1000:]) == len(data)
    await store.adopt(info)
    assert store.available == (info,)
    assert await store.stage(info) == len(data)
    assert await contents(store, info) == state(50, MANY)
    store = await backend.open()
    assert store.available == (info,)


async def test_another_snapshot_begins_again(backend: Backend, tmp_path: Path) -> None:
    info, data = await source(tmp_path)
    store = await backend.open()
    await store.stage(info)
    await store.add_staged(data[:1000])
    other = await make(await _memory(), 51)
    assert await store.stage(other) == 0
    assert await store.stage(info) == 0


async def _memory() -> SnapshotStore:
    return (await open_memory(Disk(), "node-2", TrioNodeClock(), "bb")).snapshots


@pytest.mark.parametrize("spoilt", ["cut", "longer", "other"])
async def test_an_incomplete_snapshot_is_not_adopted(
    backend: Backend, tmp_path: Path, spoilt: str
) -> None:
    info, data = await source(tmp_path)
    store = await backend.open()
    await store.stage(info)
    wrong = {"cut": data[:-1], "longer": data + b"x", "other": b"x" + data[1:]}[spoilt]
    await store.add_staged(wrong)
    with pytest.raises(DataDamaged):
        await store.adopt(info)
    assert not store.available
    assert await store.stage(info) == 0
    await store.add_staged(data)
    await store.adopt(info)
    assert store.available == (info,)
