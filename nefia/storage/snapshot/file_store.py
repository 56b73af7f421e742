"""The snapshots of a real node, in `<data-dir>/snapshots/<term>-<index>/`.

A directory with such a name is complete and durable: it is written under another name, synced and
renamed, and the rename is synced too. Names that start with a dot are unfinished or half deleted.
They are removed when the store is opened, except `.incoming`, from which an interrupted transfer
resumes.

A corrupt snapshot is renamed to `damaged-<term>-<index>`, and a valid one that must not be used to
`discarded-<term>-<index>`. One that the disk fails to read keeps its name, since that may pass.
"""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import structlog

from nefia.base import errors
from nefia.storage import files
from nefia.storage.io_thread import IoThread
from nefia.storage.snapshot.format import (
    KindSize,
    Sealer,
    SnapshotInfo,
    SnapshotOrigin,
    corrupt,
    data_hasher,
    encode_metadata,
    gone,
    read_metadata,
    read_records,
)
from nefia.storage.snapshot.interface import (
    MAX_SET_ASIDE,
    Build,
    SnapshotReader,
    SnapshotWriter,
    collector_off,
)

SNAPSHOTS_DIRECTORY = "snapshots"
DATA_FILE = "data"
METADATA_FILE = "metadata.json"
NEW_PREFIX, OLD_PREFIX, DAMAGED_PREFIX = ".new-", ".old-", files.ASIDE_PREFIX
INCOMING = ".incoming"

SYNC_BYTES = 8 * 1024 * 1024
"""Data are synced in steps of this size. One sync at the end would delay the writes of the log,
which shares the disk."""
READ_BUFFER_BYTES = 1024 * 1024

_ID = re.compile(r"[0-9]+-[0-9]+")
_UNUSABLE = (FileNotFoundError, errors.DataDamaged, errors.NewerFormat, errors.Undecodable)
_log = structlog.get_logger("nefia.storage")


class _Descriptor:
    """A file descriptor that is closed exactly once, because its number may be reused.

    It is also closed when it is garbage collected, since its caller may have been cancelled.
    """

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def close(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)

    def __del__(self) -> None:
        self.close()


class _DataFile(_Descriptor):
    """A data file that is being written. `size_bytes` includes its earlier content."""

    def __init__(self, fd: int) -> None:
        super().__init__(fd)
        self.size_bytes = os.fstat(fd).st_size
        self._unsynced_bytes = 0

    def append(self, data: bytes) -> None:
        files.append(self.fd, data)
        self.size_bytes += len(data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= SYNC_BYTES:
            self.sync()

    def sync(self) -> None:
        files.sync(self.fd)
        self._unsynced_bytes = 0


class SnapshotDirectory:
    """The blocking operations on the snapshot directory, for one thread.

    The data directory's lock excludes other processes. Raises DataDamaged, NewerFormat and OSError.
    """

    def __init__(self, path: Path) -> None:
        """Create the directory if necessary, and remove the leftovers of a crash."""
        self._path = path
        self._incoming: tuple[SnapshotInfo, _DataFile] | None = None
        self.available: tuple[SnapshotInfo, ...] = ()
        """The complete snapshots. The tuple is replaced, never changed, so any thread may read
        it.
        """
        self._unreadable: set[Path] = set()
        """The snapshots that failed with a read error. They keep their names."""
        if not path.is_dir():
            files.make_directory(path)
            files.sync_directory(path.parent)
        for each in path.iterdir():
            if each.name.startswith((NEW_PREFIX, OLD_PREFIX)):
                files.remove(each)
        for each in sorted(path.iterdir()):
            if _ID.fullmatch(each.name):
                self._find(each)

    def close(self) -> None:
        self._drop_incoming()

    def _find(self, path: Path) -> None:
        try:
            info = self._described_in(path)
            if info.id != path.name or _size_of(path / DATA_FILE) != info.data_bytes:
                raise corrupt(str(path), "its data do not match its metadata")
        except (FileNotFoundError, errors.DataDamaged) as error:
            self._set_aside(path, str(error))
        else:
            self._add(info)

    def _add(self, info: SnapshotInfo) -> None:
        others = [each for each in self.available if each.id != info.id]
        self.available = tuple(sorted([*others, info], key=lambda each: each.order, reverse=True))

    def place_of(self, info: SnapshotInfo) -> Path:
        return self._path / info.id

    # Creating a snapshot.

    def begin(self, snapshot_id: str) -> tuple[Path, _DataFile]:
        path = self._path / f"{NEW_PREFIX}{snapshot_id}"
        files.remove(path)
        files.make_directory(path)
        return path, _DataFile(files.open_new(path / DATA_FILE))

    def complete(self, path: Path, info: SnapshotInfo) -> None:
        """Turn the directory `path`, which holds the synced data of `info`, into a snapshot."""
        _write_metadata(path, info)
        files.sync_directory(path)
        self._unreadable.discard(self.place_of(info))
        if os.path.lexists(self.place_of(info)):
            self._rename_aside(self.place_of(info), files.DISCARDED_PREFIX)
        files.rename(path, self.place_of(info))
        files.sync_directory(self._path)
        self._add(info)

    def prune(self, retain: int) -> None:
        for info in self.available[retain:]:
            old = self._path / f"{OLD_PREFIX}{info.id}"
            self.available = tuple([each for each in self.available if each.id != info.id])
            files.remove(old)
            files.rename(self.place_of(info), old)  # A half-deleted one must not keep its name.
            files.remove(old)
        self._prune_aside(DAMAGED_PREFIX)
        self._prune_aside(files.DISCARDED_PREFIX)

    # Snapshots that were set aside.

    def set_aside(self, info: SnapshotInfo) -> None:
        if self._forget(info):
            self._set_aside(self.place_of(info), "its data are corrupt")

    def discard(self, info: SnapshotInfo) -> None:
        if self._forget(info):
            kept = self._rename_aside(self.place_of(info), files.DISCARDED_PREFIX)
            _log.warning("snapshot_discarded", snapshot=info.id, kept_as=str(kept))
            self._prune_aside(files.DISCARDED_PREFIX)

    def _named_with(self, prefix: str) -> list[Path]:
        """Return the directories whose names are `prefix` and an id, the newest first."""
        named = [each for each in self._path.iterdir() if each.name.startswith(prefix)]
        named = [each for each in named if _ID.fullmatch(each.name.removeprefix(prefix))]
        return sorted(named, key=_index_of, reverse=True)

    def _prune_aside(self, prefix: str) -> None:
        for path in self._named_with(prefix)[MAX_SET_ASIDE:]:
            files.remove(path)

    def _forget(self, info: SnapshotInfo) -> bool:
        """Remove `info` from `available`. Returns False if it was not there."""
        before, self.available = (
            self.available,
            tuple([each for each in self.available if each != info]),
        )
        return self.available != before

    def _set_aside(self, path: Path, reason: str) -> None:
        kept = path if path in self._unreadable else self._rename_aside(path, DAMAGED_PREFIX)
        _log.error("snapshot_damaged", snapshot=path.name, kept_as=str(kept), reason=reason)

    def _rename_aside(self, path: Path, prefix: str) -> Path:
        kept = path.with_name(f"{prefix}{path.name}")
        files.remove(kept)  # It was an earlier copy of the same snapshot.
        files.rename(path, kept)
        return kept

    def valid_among(self, prefix: str) -> list[SnapshotInfo]:
        """Return the set-aside snapshots with this `prefix` that match their checksums."""
        valid = []
        for path in self._named_with(prefix):
            snapshot_id = path.name.removeprefix(prefix)
            if any(each.id == snapshot_id for each in self.available):
                continue
            with suppress(files.Lost, *_UNUSABLE):
                info = self._described_in(path)
                if info.id == snapshot_id and _matches_checksum(path / DATA_FILE, info):
                    valid.append(info)
        return valid

    def reinstate(self) -> bool:
        before = self.available
        for prefix in ("", DAMAGED_PREFIX):
            for info in self.valid_among(prefix):
                self.take_back(prefix, info)
        return self.available != before

    def take_back(self, prefix: str, info: SnapshotInfo) -> None:
        """Put a snapshot that `valid_among(prefix)` returned back into use."""
        place = self.place_of(info)
        self._unreadable.discard(place)
        if prefix:
            files.remove(place)  # Any copy there is unreadable.
            files.rename(place.with_name(f"{prefix}{info.id}"), place)
            files.sync_directory(self._path)
        self._add(info)
        _log.info("snapshot_reinstated", snapshot=info.id)

    def discard_beyond(self, index: int) -> None:
        self.available = tuple([each for each in self.available if each.place.index <= index])
        for prefix in (DAMAGED_PREFIX, ""):
            for path in self._named_with(prefix):
                if _index_of(path) > index:
                    kept = path.with_name(files.DISCARDED_PREFIX + path.name.removeprefix(prefix))
                    files.remove(kept)  # It was an earlier copy of the same snapshot.
                    files.rename(path, kept)
        files.sync_directory(self._path)

    # Reading a snapshot.

    def open_data(self, info: SnapshotInfo) -> _Descriptor:
        path = self.place_of(info) / DATA_FILE
        try:
            return _Descriptor(files.open_regular(path))
        except FileNotFoundError:
            raise gone(info) from None

    def restore[T](self, info: SnapshotInfo, build: Build[T]) -> T:
        where = self.place_of(info) / DATA_FILE

        def read() -> T:
            data = self.open_data(info)
            with open(data.fd, "rb", READ_BUFFER_BYTES, closefd=False) as file, collector_off():
                try:
                    return build(read_records(file, info, str(where)))
                except errors.DataDamaged as error:
                    # Only the checksum decides that data are corrupt, never a decoder.
                    os.posix_fadvise(data.fd, 0, 0, os.POSIX_FADV_DONTNEED)
                    if _matches_checksum(where, info):
                        reason = error.message.removeprefix(f"{where} is corrupt: ")
                        raise files.undecodable(str(where), reason) from error
                    raise

        return self.read(read, where)

    def read[T](self, read: Callable[[], T], path: Path) -> T:
        """Return `read()`. Raises DataDamaged if the disk works but has lost these data."""
        try:
            return files.read_with_retry(read, path.parent)
        except files.Lost as error:
            self._unreadable.add(path.parent)
            raise corrupt(str(path), "the disk cannot read all of it") from error

    def _described_in(self, path: Path) -> SnapshotInfo:
        def read() -> SnapshotInfo:
            with open(files.open_regular(path / METADATA_FILE), "rb") as file:
                try:
                    return read_metadata(file, str(path))
                except errors.DataDamaged as error:
                    if error.details.get("checksum_holds"):
                        raise files.undecodable(str(path), error.__cause__) from error
                    raise

        return self.read(read, path / METADATA_FILE)

    # Receiving a snapshot.

    def stage(self, info: SnapshotInfo) -> int:
        if any(each == info for each in self.available):
            self._drop_incoming()
            return info.data_bytes
        path = self._path / INCOMING
        if self._incoming is None or self._incoming[0] != info:
            self._drop_incoming()
            if not self._is_staged(path, info):
                files.remove(path)
                files.make_directory(path)
                _write_metadata(path, info)
                files.sync_directory(path)
            self._incoming = info, _DataFile(files.open_end(path / DATA_FILE))
        return self._incoming[1].size_bytes

    def _is_staged(self, path: Path, info: SnapshotInfo) -> bool:
        data = path / DATA_FILE
        with suppress(*_UNUSABLE):
            return self._described_in(path) == info and (
                data.is_file() or not os.path.lexists(data)
            )
        return False

    def add_staged(self, data: bytes) -> int:
        with self._receiving() as file:
            file.append(data)
            return file.size_bytes

    def adopt(self, info: SnapshotInfo) -> None:
        if any(each == info for each in self.available):
            return
        with self._receiving() as file:
            assert self._incoming is not None
            assert self._incoming[0] == info, "something else is staged"
            file.sync()
        self._drop_incoming()
        path = self._path / INCOMING
        if not _matches_checksum(path / DATA_FILE, info):
            files.remove(path)
            raise corrupt(f"the snapshot {info.id} from another node", "it has a bad checksum")
        self.complete(path, info)

    @contextmanager
    def _receiving(self) -> Iterator[_DataFile]:
        """Yield the staged file. After an error its content is unknown, so it is deleted."""
        assert self._incoming is not None, "nothing is staged"
        try:
            yield self._incoming[1]
        except OSError:
            self._drop_incoming()
            with suppress(OSError):
                files.remove(self._path / INCOMING)
            raise

    def _drop_incoming(self) -> None:
        """Close the staged file, but keep its content."""
        if self._incoming is not None:
            self._incoming[1].close()
            self._incoming = None


def _index_of(path: Path) -> int:
    return int(path.name.rpartition("-")[2])


def _size_of(data: Path) -> int:
    fd = files.open_regular(data)
    try:
        return os.fstat(fd).st_size
    finally:
        os.close(fd)


def _matches_checksum(data: Path, info: SnapshotInfo) -> bool:
    """Check the data on the disk itself. After a failed sync, the cache proves nothing."""
    hasher, size_bytes = data_hasher(), 0
    for part in files.read_past_cache(data):
        hasher.update(part)
        size_bytes += len(part)
    return size_bytes == info.data_bytes and hasher.digest() == info.data_checksum


def _write_metadata(path: Path, info: SnapshotInfo) -> None:
    files.write_new(path / METADATA_FILE, [encode_metadata(info)])


class FileSnapshots:
    """A `SnapshotStore` that does its work in one thread, one job at a time."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._thread = IoThread("snapshots")
        self._opened: SnapshotDirectory | None = None

    async def open(self) -> None:
        """Call this first. Raises NewerFormat and OSError."""
        self._opened = await self._thread.run(partial(SnapshotDirectory, self._path))

    @property
    def _directory(self) -> SnapshotDirectory:
        assert self._opened is not None, "not opened yet"
        return self._opened

    async def do[T](self, job: Callable[[], T]) -> T:
        """Run `job` in the thread and return its result. OSError becomes DiskFailed."""
        try:
            return await self._thread.run(job)
        except (OSError, MemoryError) as error:
            raise files.disk_failed(self._path, error) from error

    @property
    def available(self) -> tuple[SnapshotInfo, ...]:
        return self._directory.available

    async def create(self, described: SnapshotOrigin) -> SnapshotWriter:
        snapshot_id = f"{described.place.term}-{described.place.index}"
        path, file = await self.do(partial(self._directory.begin, snapshot_id))
        return _FileWriter(self, self._directory, described, path, file)

    async def reader(self, info: SnapshotInfo) -> SnapshotReader:
        data = await self.do(partial(self._directory.open_data, info))
        return _FileReader(self, self._directory, info, data)

    async def restore[T](self, info: SnapshotInfo, build: Build[T]) -> T:
        return await self.do(lambda: self._directory.restore(info, build))

    async def set_aside(self, info: SnapshotInfo) -> None:
        await self.do(partial(self._directory.set_aside, info))

    async def discard(self, info: SnapshotInfo) -> None:
        await self.do(partial(self._directory.discard, info))

    async def reinstate(self) -> bool:
        return await self.do(self._directory.reinstate)

    async def discarded(self) -> list[SnapshotInfo]:
        """Return the discarded snapshots that match their checksums."""
        return await self.do(partial(self._directory.valid_among, files.DISCARDED_PREFIX))

    async def reinstate_discarded(self, info: SnapshotInfo) -> None:
        """Put a discarded snapshot back into use. Only `recover` does, when no other is left."""
        await self.do(partial(self._directory.take_back, files.DISCARDED_PREFIX, info))

    async def discard_beyond(self, index: int) -> None:
        """Discard all snapshots after `index`, even unreadable ones. Only `recover` does."""
        await self.do(partial(self._directory.discard_beyond, index))

    async def prune(self, retain: int) -> None:
        await self.do(partial(self._directory.prune, retain))

    async def stage(self, info: SnapshotInfo) -> int:
        return await self.do(partial(self._directory.stage, info))

    async def add_staged(self, data: bytes) -> int:
        return await self.do(partial(self._directory.add_staged, data))

    async def adopt(self, info: SnapshotInfo) -> None:
        await self.do(partial(self._directory.adopt, info))

    async def close(self) -> None:
        """Stop the thread after its queued jobs. A cancelled caller does not wait for them."""
        try:
            if self._opened is not None:
                await self._thread.run(self._opened.close)
        finally:
            self._thread.stop()

    def wait_until_closed(self) -> None:
        """Block until nothing is written here any more, however long the disk hangs."""
        self._thread.join()


class _FileWriter:
    def __init__(
        self,
        store: FileSnapshots,
        directory: SnapshotDirectory,
        described: SnapshotOrigin,
        path: Path,
        file: _DataFile,
    ) -> None:
        self._store = store
        self._directory = directory
        self._described = described
        self._path = path
        self._file = file
        self._sealer = Sealer()

    async def add(self, records: bytes) -> None:
        await self._store.do(lambda: self._file.append(self._sealer.seal(records)))

    async def finish(self, kinds: tuple[KindSize, ...]) -> SnapshotInfo:
        return await self._store.do(partial(self._finish, kinds))

    def _finish(self, kinds: tuple[KindSize, ...]) -> SnapshotInfo:
        self._file.sync()
        self._file.close()
        info = self._sealer.info(self._described, kinds)
        self._directory.complete(self._path, info)
        return info

    async def abandon(self) -> None:
        await self._store.do(self._abandon)

    def _abandon(self) -> None:
        self._file.close()
        files.remove(self._path)


class _FileReader:
    def __init__(
        self,
        store: FileSnapshots,
        directory: SnapshotDirectory,
        info: SnapshotInfo,
        data: _Descriptor,
    ) -> None:
        self._store = store
        self._directory = directory
        self._path = directory.place_of(info) / DATA_FILE
        self._data = data

    async def read(self, offset: int, size_bytes: int) -> bytes:
        read = partial(os.pread, self._data.fd, size_bytes, offset)
        return await self._store.do(partial(self._directory.read, read, self._path))

    def close(self) -> None:
        self._data.close()
