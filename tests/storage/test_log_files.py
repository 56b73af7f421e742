"""The log after power cuts and disk failures, and the files that it keeps."""

import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from nefia.base import errors
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, EntryId, Gap, HardState, SnapshotMeta
from nefia.storage import files
from nefia.storage.interface import Identity, Stored
from nefia.storage.wal import log_files
from nefia.storage.wal.direct_writer import File, open_file
from nefia.storage.wal.format import SECTOR_BYTES, SegmentScan
from nefia.storage.wal.log_files import LogFiles
from nefia.storage.wal.reader import LogReader
from nefia.storage.wal.stable_store import name_of
from tests.storage.corruption import VOTERS, small_segments
from tests.storage.logs import ALL_BYTES
from tests.storage.writes import entries, next_write

pytestmark = pytest.mark.slow

ROUNDS = 40


class PowerCut(BaseException):
    """The process has died."""


class Disk:
    """Intercepts every file operation, and can interrupt or fail one of the next.

    Data whose write has failed, or that a dead process has written, must not be synced again.
    """

    def __init__(self, random: Random, monkeypatch: pytest.MonkeyPatch) -> None:
        self.random = random
        self.left = 0
        """The steps until the fault, or 0 for never."""
        self.error: Callable[[], BaseException] = PowerCut
        self.spent: dict[int, int] = {}
        """The files that must not be written again, as descriptors that keep each inode in use."""
        self._unsynced: set[Path] = set()
        self._cached: list[tuple[int, int, bytes]] = []
        """Data that a failed write has left only in the page cache: inode, offset, and the disk's
        contents."""
        for module, name, is_write in (
            (File, "write", True),
            (files, "write_at", True),
            (files, "append", True),
            (files, "sync", False),
            (files, "sync_data", False),
            (files, "rename", False),
            (files, "sync_directory", False),
            (files, "remove", False),
        ):
            monkeypatch.setattr(module, name, self._step(name, getattr(module, name), is_write))

    def _step(self, name: str, call: Callable[..., None], is_write: bool) -> Callable[..., None]:
        def step(*arguments: object) -> None:
            fd = arguments[0].fd if isinstance(arguments[0], File) else arguments[0]
            inode = 0
            if isinstance(fd, int):
                inode = os.fstat(fd).st_ino
                assert inode not in self.spent, f"{name} on a file that is done with"
                path = Path(os.readlink(f"/proc/self/fd/{fd}"))
                if name == "append":
                    self._unsynced.add(path)
                if name == "sync":
                    self._unsynced.discard(path)
            self.left -= 1
            if self.left == 0:
                if isinstance(fd, int):
                    self.spent[inode] = os.dup(fd)
                    if is_write and name != "append":
                        self._land(fd, bytes(arguments[1]), int(arguments[-1]))  # type: ignore[call-overload]
                raise self.error()
            call(*arguments)

        return step

    def _land(self, fd: int, data: bytes, offset: int) -> None:
        """Let any subset of a write's sectors reach the disk, or all of them reach the cache."""
        share = 0.5
        with open(f"/proc/self/fd/{fd}", "r+b") as file:
            if self.random.random() < 0.3 and self.error is not PowerCut:
                share = 1.0
                file.seek(offset)
                self._cached.append((os.fstat(fd).st_ino, offset, file.read(len(data))))
            for begin in range(0, len(data), SECTOR_BYTES):
                if self.random.random() < share:
                    file.seek(offset + begin)
                    file.write(data[begin : begin + SECTOR_BYTES])

    def drop_cache(self) -> None:
        """Lose the data that was only in the cache."""
        for inode, offset, data in reversed(self._cached):
            with open(f"/proc/self/fd/{self.spent[inode]}", "r+b") as file:
                file.seek(offset)
                file.write(data)
        self._cached.clear()

    def lose_what_was_not_synced(self) -> None:
        for path in self._unsynced:
            if path.exists():
                size = path.stat().st_size
                path.write_bytes(bytes(size // 2) + self.random.randbytes(size // 4))
        self._unsynced.clear()


def may_be(before: Stored, after: Stored, found: Stored) -> bool:
    """A write lands completely or not at all, except that its vote may land without its entries."""
    vote_alone = found.hard_state == after.hard_state and found.tail == before.tail
    return found in (before, after) or (vote_alone and found.snapshot == before.snapshot)


def expected(before: Stored, write: Write) -> Stored:
    """Return the contents of a store that suffers no faults."""
    from tests.storage.memory_store import Disk as MemoryDisk
    from tests.storage.memory_store import stored_on

    disk = MemoryDisk()
    disk.hard_state, disk.base, disk.entries = before.hard_state, before.snapshot, [*before.tail]
    disk.begin(write)
    disk.settle()
    return stored_on(disk, ALL_BYTES)


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    log_files.create(tmp_path / "raft.db", Identity("node-1", "00", ""))
    with small_segments():
        yield tmp_path / "raft.db"


def test_a_first_write_that_needs_more_than_a_segment(path: Path) -> None:
    """A node that has just been added gets such a write. The existing segment stays empty."""
    log = LogFiles(path)
    log.begin()
    log.write(Write(1, HardState(1), entries(Random(1), 1, 60, 1)))
    for _ in range(2):
        before = log.load(ALL_BYTES)
        log.close()
        log = LogFiles(path)
        log.begin()
        assert log.load(ALL_BYTES) == before
    log.close()


def test_room_is_made_ahead_again_after_the_disk_was_full(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = LogFiles(path)
    log.begin()
    index = 0

    def fill(segment: int) -> None:
        nonlocal index
        while not log.wants_spare and len(list(path.glob("*.log"))) <= segment:
            index += 1
            log.write(Write(index, entries=entries(Random(index), index, index, 1)))

    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "planted")

    fill(1)
    with monkeypatch.context() as patched:
        patched.setattr(files, "append_zeros", full)
        log.prepare_spare()
    assert not log.wants_spare
    fill(1)
    fill(2)
    assert log.wants_spare
    log.close()


def test_a_log_that_is_replaced_while_it_is_read_is_not_corrupt(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = LogFiles(path)
    log.begin()
    log.write(Write(1, entries=entries(Random(1), 1, 9, 1)))
    scan = LogReader.scan

    def late(reader: LogReader, number: int, **options: int) -> SegmentScan:
        log.write(Write(2, snapshot=SnapshotMeta(5, 2, VOTERS, 1)))
        return scan(reader, number, **options)

    monkeypatch.setattr(LogReader, "scan", late)
    with pytest.raises(KeyError):
        log.read(7, 9, ALL_BYTES)
    log.close()


def test_a_long_log_is_copied_whole(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy follows a corruption, on a disk with large sectors, so each of its frames ends with
    a nearly empty block."""
    monkeypatch.setattr(log_files, "open_file", lambda path: open_file(path)._replace(unit=8))
    log = LogFiles(path)
    log.begin()
    for index in range(1, 100):
        log.write(Write(index, entries=(Entry(index, 1, bytes(34_481)),)))
    [span] = log._runs.log.spans(2, 2)
    log.close()
    with (path / name_of(span.place.segment)).open("r+b") as file:
        file.seek(span.place.sector * SECTOR_BYTES)
        file.write(b"?")
    log = LogFiles(path)
    log.write(Write(1, HardState(1)))
    log.close()
    assert LogFiles(path).corruption == Gap(
        2, end=EntryId(term=1, index=99), behind=EntryId(term=1, index=3)
    )


@pytest.mark.parametrize("fails", [False, True], ids=["power cut", "failing disk"])
@pytest.mark.parametrize("seed", range(4))
def test_acknowledged_writes_survive(
    path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, fails: bool
) -> None:
    random = Random(seed)
    disk = Disk(random, monkeypatch)
    if fails:
        disk.error = lambda: OSError(errno.EIO, "planted")
    stored = LogFiles(path).load(ALL_BYTES)
    happened = 0
    for round_ in range(ROUNDS):
        disk.left = random.randint(1, 40)
        log, before, after = None, stored, stored
        try:
            log = LogFiles(path)
            log.begin()
            disk.drop_cache()
            for sequence in range(1, 20):
                write = next_write(random, stored, sequence)
                before, after = stored, expected(stored, write)
                log.write(write)
                stored = before = after
                if log.wants_spare:
                    log.prepare_spare()
                if random.random() < 0.2:
                    log.record_end()
        except PowerCut, errors.DiskFailed:
            happened += 1
            if fails and log is not None:
                with pytest.raises(errors.DiskFailed):
                    log.write(Write(99, HardState(99)))
        disk.left = 0
        disk.lose_what_was_not_synced()
        if log is not None:
            log.close()
        found = LogFiles(path).load(ALL_BYTES)
        assert found.corruption is None, (seed, round_)
        assert may_be(before, after, found), (seed, round_)
        stored = found
    assert happened > ROUNDS // 3
