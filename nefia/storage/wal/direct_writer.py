"""Appends to the log with one system call, in a thread that does nothing else.

Files are opened with O_DSYNC, so a write that has returned is durable. On ext4 and XFS they also
get O_DIRECT, so that it never waits for room in the page cache.

The kernel's asynchronous I/O cannot replace the thread. io_submit(2) blocks on a frozen file
system, even with RWF_NOWAIT. Without that flag it also waits for the journal and for room in the
disk's queue, and on ext4 before Linux 6.5 for all of a write that is not aligned to a block. An
io_uring write ends only when its submitter runs, so an embedding program that wrote to a file in
the event loop could deadlock with fsfreeze.

An `IoThread` would do, but its jobs cost more CPU time than this write itself.
"""

import mmap
import os
import threading
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

import outcome
import trio

from nefia.storage import files
from nefia.storage.io_thread import Then
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES

_DIRECT_FILE_SYSTEMS = ("ext4", "xfs")


class File(NamedTuple):
    """An open file whose blocks are all allocated, and whose writes are durable."""

    fd: int
    unit: int
    """Writes must start and end at multiples of this many sectors."""

    def write(self, data: bytes, offset: int) -> None:
        """Write in the calling thread. The data are durable when it returns."""
        buffer = mmap.mmap(-1, len(data))  # Direct I/O needs a page-aligned buffer.
        buffer[:] = data
        files.write_at(self.fd, buffer, offset)


def open_file(path: Path) -> File:
    """Open a segment for durable writes. The caller closes `fd`."""
    flags = os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC
    if _file_system(path) in _DIRECT_FILE_SYSTEMS:
        with suppress(OSError):
            fd = os.open(path, flags | os.O_DIRECT)
            return File(fd, _unit(fd))
    return File(os.open(path, flags), 1)


def _unit(fd: int) -> int:
    """Find the unit of direct I/O. A disk with larger sectors refuses a read of 512 bytes."""
    try:
        os.preadv(fd, [mmap.mmap(-1, SECTOR_BYTES)], SECTOR_BYTES)
    except OSError:
        return BLOCK_BYTES // SECTOR_BYTES
    return 1


class DirectWriter:
    """Makes one write at a time for one event loop."""

    def __init__(self, max_bytes: int) -> None:
        """Raises OSError if the process lacks memory or descriptors."""
        # Direct I/O needs a page-aligned buffer, and a new one for each write is slow.
        self._buffer = memoryview(mmap.mmap(-1, max_bytes))
        self._ended = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._writes: SimpleQueue[tuple[int, memoryview, int] | None] = SimpleQueue()
        self._result: outcome.Outcome[None]
        self._then: Then[None] | None = None
        # It is a daemon thread, so that a dead disk cannot keep the process alive.
        self._thread = threading.Thread(target=self._work, name="log appender", daemon=True)
        self._thread.start()

    def begin(self, file: File, data: bytes, offset: int, then: Then[None]) -> bool:
        """Begin a write of `data`. `run` calls `then` with its result.

        Returns False, and does nothing, if the data do not fit into the buffer.
        """
        assert self._then is None, "one at a time"
        if len(data) > len(self._buffer):
            return False
        self._buffer[: len(data)] = data
        self._writes.put((file.fd, self._buffer[: len(data)], offset))
        self._then = then
        return True

    async def run(self) -> None:
        """Report the end of each write until cancelled. `then` must not raise."""
        while True:
            await trio.lowlevel.wait_readable(self._ended)
            os.eventfd_read(self._ended)
            then, self._then = self._then, None
            assert then is not None
            then(self._result)

    def close(self) -> None:
        """End the thread. It blocks for a write in flight, so do not call it in the event loop."""
        self._writes.put(None)
        self._thread.join()
        os.close(self._ended)

    def _work(self) -> None:
        while (write := self._writes.get()) is not None:
            self._result = outcome.capture(files.write_at, *write)
            os.eventfd_write(self._ended, 1)


def _file_system(path: Path) -> str:
    """Return the file system's type as in proc(5); empty if it is unknown or unsuitable."""
    device = path.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    # A mount point may contain any raw byte except line feeds and blanks.
    mounts = Path("/proc/self/mountinfo").read_bytes().decode("ascii", "replace")
    return _type_of(number, mounts)


def _type_of(device: str, mounts: str) -> str:
    for line in mounts.split("\n"):
        mount, _, source = line.partition(" - ")
        if mount.split(" ")[2:3] == [device]:
            kind, *_, options = source.split(" ")
            # In that mode ext4 has no direct I/O.
            return "" if "data=journal" in options.split(",") else kind
    return ""
