"""The two implementations of a `LogStore`, behind one interface."""

from pathlib import Path
from random import Random
from typing import TypeAlias

from nefia.base.clock import TrioNodeClock
from nefia.raft.configuration import Configuration, Member
from nefia.raft.entries import Entry, SnapshotMeta
from nefia.storage.file_store import FileStore, open_store
from nefia.storage.interface import LogStore, Stored
from nefia.storage.wal.format import SECTOR_BYTES
from nefia.storage.wal.log_files import DIRECTORY, LogFiles
from nefia.storage.wal.stable_store import name_of
from tests.storage.memory_store import Disk, MemoryStore, open_memory

AnyStore: TypeAlias = FileStore | MemoryStore
ALL_BYTES = 1 << 30
VOTERS = Configuration((Member("node-1", "a:1", voter=True), Member("node-2", "b:1", voter=True)))


class FileBackend:
    """A data directory."""

    def __init__(self, path: Path) -> None:
        self.path = path / "cluster"

    async def open(self, node_id: str = "node-1") -> AnyStore:
        return await open_store(self.path, node_id)

    def spoil(self, first: int, last: int) -> None:
        """Corrupt the entries `first`..`last`, each of which is a frame."""
        log = LogFiles(self.path / DIRECTORY)._runs.log
        for span in log.spans(first, last):
            with (self.path / DIRECTORY / name_of(span.place.segment)).open("r+b") as file:
                file.seek(span.place.sector * SECTOR_BYTES + 100)
                file.write(b"?")

    def cut(self, last: int) -> None:
        """Zero the log after entry `last`."""
        [span] = LogFiles(self.path / DIRECTORY)._runs.log.spans(last + 1, last + 1)
        path = self.path / DIRECTORY / name_of(span.place.segment)
        data = path.read_bytes()
        begin = span.place.sector * SECTOR_BYTES
        path.write_bytes(data[:begin] + bytes(len(data) - begin))


class MemoryBackend:
    """A disk in memory."""

    def __init__(self) -> None:
        self.disk = Disk()
        self.random = Random(1)

    async def open(self, node_id: str = "node-1") -> AnyStore:
        instance_id = self.random.randbytes(8).hex()
        return await open_memory(self.disk, node_id, TrioNodeClock(), instance_id)

    def spoil(self, first: int, last: int) -> None:
        self.disk.spoil(first, last)

    def cut(self, last: int) -> None:
        self.disk.cut(last)


Backend: TypeAlias = FileBackend | MemoryBackend


def command(index: int, term: int = 1, size_bytes: int = 4) -> Entry:
    return Entry(index, term, index.to_bytes(4, "big").rjust(size_bytes, b"."))


def commands(first: int, last: int, term: int = 1) -> tuple[Entry, ...]:
    return tuple(command(index, term) for index in range(first, last + 1))


def base(index: int, term: int = 1) -> SnapshotMeta:
    return SnapshotMeta(index, term, VOTERS, configuration_index=1)


async def reopened(backend: Backend, store: AnyStore) -> AnyStore:
    await store.close()
    return await backend.open()


async def contents(store: LogStore) -> Stored:
    return await store.load(ALL_BYTES)
