"""A `SnapshotStore` for simulation, on the same in-memory disk as the log."""

from io import BytesIO
from random import Random

from nefia.base.errors import DataDamaged, out_of_memory
from nefia.storage.files import undecodable
from nefia.storage.snapshot.format import (
    KindSize,
    Sealer,
    SnapshotInfo,
    SnapshotOrigin,
    corrupt,
    data_hasher,
    gone,
    read_records,
)
from nefia.storage.snapshot.interface import Build
lazy from tests.storage.memory_store import MemoryStore


def is_sound(info: SnapshotInfo, data: bytes) -> bool:
    hasher = data_hasher()
    hasher.update(data)
    return hasher.digest() == info.data_checksum


class SnapshotArea:
    """The snapshots on a disk, which survive a crash."""

    def __init__(self) -> None:
        self.snapshots: dict[str, tuple[SnapshotInfo, bytes]] = {}
        self.staged: tuple[SnapshotInfo, bytearray] | None = None

    def crash(self, random: Random) -> None:
        """The end of a snapshot in transit may not have reached the disk."""
        if self.staged is not None:
            data = self.staged[1]
            del data[random.randint(0, len(data)) :]

    def corrupt(self, random: Random) -> None:
        """Corrupt one byte of the newest snapshot."""
        info, data = max(self.snapshots.values(), key=lambda each: each[0].order)
        corrupted = bytearray(data)
        corrupted[random.randrange(len(corrupted))] ^= 0xFF
        self.snapshots[info.id] = info, bytes(corrupted)


class MemorySnapshots:
    """A `SnapshotStore`. Each step takes as long as a write, and suffers the disk's faults."""

    def __init__(self, store: MemoryStore, snapshot_area: SnapshotArea) -> None:
        self._store = store
        self._area = snapshot_area

    @property
    def available(self) -> tuple[SnapshotInfo, ...]:
        infos = [info for info, _ in self._area.snapshots.values()]
        return tuple(sorted(infos, key=lambda info: info.order, reverse=True))

    async def create(self, described: SnapshotOrigin) -> _MemoryWriter:
        await self.step()
        return _MemoryWriter(self, self._area, described)

    async def step(self, syncs: int = 0) -> None:
        await self._store.step(syncs)

    async def reader(self, info: SnapshotInfo) -> _MemoryReader:
        await self.step()
        return _MemoryReader(self, self._data(info))

    async def restore[T](self, info: SnapshotInfo, build: Build[T]) -> T:
        await self.step()
        data, where = self._data(info), f"the snapshot {info.id}"
        try:
            return build(read_records(BytesIO(data), info, where))
        except MemoryError:
            raise out_of_memory() from None
        except DataDamaged as error:
            if is_sound(info, data):
                raise undecodable(where, error.message) from error
            raise

    def _data(self, info: SnapshotInfo) -> bytes:
        if info.id not in self._area.snapshots:
            raise gone(info)
        return self._area.snapshots[info.id][1]

    async def set_aside(self, info: SnapshotInfo) -> None:
        await self.step()
        self._area.snapshots.pop(info.id, None)

    discard = set_aside

    async def reinstate(self) -> bool:
        """Corruption on this disk is permanent, so there is nothing to reinstate."""
        await self.step()
        return False

    async def prune(self, retain: int) -> None:
        await self.step()
        for info in self.available[retain:]:
            del self._area.snapshots[info.id]

    async def stage(self, info: SnapshotInfo) -> int:
        await self.step()
        if self._adopted(info):
            self._area.staged = None
            return info.data_bytes
        staged = self._area.staged
        if staged is None or staged[0] != info:
            self._area.staged = staged = info, bytearray()
        return len(staged[1])

    async def add_staged(self, data: bytes) -> int:
        await self.step()
        assert self._area.staged is not None
        self._area.staged[1].extend(data)
        return len(self._area.staged[1])

    async def adopt(self, info: SnapshotInfo) -> None:
        await self.step(syncs=2)  # The file and its directory.
        if self._adopted(info):
            return
        assert self._area.staged is not None
        staged, data = self._area.staged
        assert staged == info
        self._area.staged = None
        if not is_sound(info, bytes(data)):
            raise corrupt(f"the snapshot {info.id} from another node", "it has a bad checksum")
        self._area.snapshots[info.id] = info, bytes(data)

    def _adopted(self, info: SnapshotInfo) -> bool:
        return info.id in self._area.snapshots and self._area.snapshots[info.id][0] == info


class _MemoryWriter:
    def __init__(
        self, store: MemorySnapshots, snapshot_area: SnapshotArea, described: SnapshotOrigin
    ) -> None:
        self._store = store
        self._area = snapshot_area
        self._described = described
        self._sealer = Sealer()
        self._data = bytearray()

    async def add(self, records: bytes) -> None:
        await self._store.step()
        self._data += self._sealer.seal(records)

    async def finish(self, kinds: tuple[KindSize, ...]) -> SnapshotInfo:
        await self._store.step(syncs=2)
        info = self._sealer.info(self._described, kinds)
        self._area.snapshots[info.id] = info, bytes(self._data)
        return info

    async def abandon(self) -> None:
        await self._store.step()


class _MemoryReader:
    def __init__(self, store: MemorySnapshots, data: bytes) -> None:
        self._store = store
        self._data = data

    async def read(self, offset: int, size_bytes: int) -> bytes:
        await self._store.step()
        return self._data[offset : offset + size_bytes]

    def close(self) -> None:
        pass
