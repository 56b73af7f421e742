"""Remembers across a restart up to which entry the log was committed (`node.monitors.losses`).

The *mark* is the index and term of that entry. With it, a restarted node can warn if a leader
overwrites committed entries. Raft does not need the mark, so the file is only a hint: no change
waits for its sync, and a missing or corrupt one at most costs a warning. It is overwritten in
place, which a full disk allows.
"""

import os
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from nefia.storage import files
from nefia.storage.interface import NO_MARK, Identity, Mark
from nefia.storage.wal.format import BLOCK_BYTES

FILE_NAME = "committed"
WRITE_SECONDS = 0.05
"""The shortest time between two writes."""
SYNC_SECONDS = 5.0
"""A write is durable after this long. More frequent syncs would wear the disk."""

_LINE = re.compile(rb"nefia committed 1 (\d{20}) (\d{20}) [0-9a-f]{8}\n")
_MAX_BYTES = 512


def _encode(mark: Mark, identity: Identity) -> bytes:
    """Return the file's line.

    `recover` may give up committed entries, and gives the cluster a new *lineage* id. The checksum
    covers that id, so an earlier mark becomes invalid.
    """
    text = b"nefia committed 1 %020d %020d" % mark
    whose = f"{identity.instance_id} {identity.lineage}".encode()
    return b"%s %08x\n" % (text, crc32(whose + text))


def read_mark(data_dir: Path, identity: Identity) -> Mark:
    """Return the mark of this data directory and lineage, or `NO_MARK`."""
    with suppress(OSError), open(files.open_regular(data_dir / FILE_NAME), "rb") as file:
        if found := _LINE.match(file.read(_MAX_BYTES)):
            mark = Mark(int(found[1]), int(found[2]))
            if found[0] == _encode(mark, identity):
                return mark
    return NO_MARK


class MarkWriter:
    """Writes the newest mark to the page cache, which outlives a killed daemon, and syncs it later.

    Even that write waits for a frozen file system or a stalled journal, so a thread makes it. The
    thread keeps its own time, because waking the event loop would cost far more than the write.
    Errors are ignored: the log's next write reports a disk that has failed.
    """

    def __init__(self, data_dir: Path, identity: Callable[[], Identity]) -> None:
        self._path = data_dir / FILE_NAME
        self._identity = identity
        self._mark = NO_MARK
        self._changed = threading.Event()
        self._is_closed = False
        # It is a daemon thread, so that a dead disk cannot keep the process alive.
        self._thread = threading.Thread(target=self._work, name="commit mark", daemon=True)
        self._thread.start()

    def set(self, mark: Mark) -> None:
        self._mark = mark
        self._wake()

    def close(self) -> None:
        """Write the last mark. It blocks, so do not call it in the event loop."""
        self._is_closed = True
        self._wake()
        self._thread.join()

    def _wake(self) -> None:
        if not self._changed.is_set():  # Under a stream of changes, this saves most of the cost.
            self._changed.set()

    def _work(self) -> None:
        self._changed.wait()
        if self._mark == NO_MARK:
            return  # The file keeps the mark of the last run.
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        with suppress(OSError):
            fd = os.open(self._path, flags, 0o600)
            try:
                while not self._is_closed:
                    self._changed.wait()
                    self._write_until(fd, time.monotonic() + SYNC_SECONDS)
                self._write(fd)
            finally:
                os.close(fd)

    def _write_until(self, fd: int, due: float) -> None:
        """Write each new mark until `due`, and then sync the file."""
        while (seconds := due - time.monotonic()) > 0 and self._changed.wait(seconds):
            self._changed.clear()
            if self._is_closed:
                return
            self._write(fd)
            time.sleep(WRITE_SECONDS)
        with suppress(OSError):
            os.fdatasync(fd)

    def _write(self, fd: int) -> None:
        """Write a whole block, since the kernel might have to read the rest of one."""
        with suppress(OSError):
            os.pwrite(fd, _encode(self._mark, self._identity()).ljust(BLOCK_BYTES, b"\0"), 0)
