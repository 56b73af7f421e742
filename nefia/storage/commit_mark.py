"""Remembers across a restart up to which entry the log was committed (`node.monitors.losses`).

Raft does not need that, so the file is only a hint: no change waits for its sync, and a missing or
corrupt one at most costs a warning. It is overwritten in place, which a full disk allows.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from zlib import crc32

import trio

from nefia.base.clock import NodeClock, sleep
from nefia.storage import files
from nefia.storage.interface import NO_MARK, Identity, Mark
from nefia.storage.io_thread import IoThread
from nefia.storage.wal.direct_writer import writes_without_waiting
from nefia.storage.wal.format import BLOCK_BYTES

FILE_NAME = "committed"
WRITE_SECONDS = 0.02
"""The shortest time between two writes in a thread."""
SYNC_SECONDS = 5.0
"""A write is durable after this long. More frequent syncs would wear the disk."""

_LINE = re.compile(rb"nefia committed 1 (\d{20}) (\d{20}) [0-9a-f]{8}\n")
_MAX_BYTES = 512


def _encode(mark: Mark, identity: Identity) -> bytes:
    """The checksum covers the lineage, because `recover` may give up committed entries."""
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

    Where the log's appends need no thread, `set` needs none either. A change is then marked before
    it is acknowledged. Elsewhere a write may block, and is left to a thread of its own.
    """

    def __init__(self, data_dir: Path, identity: Callable[[], Identity], clock: NodeClock) -> None:
        self._path = data_dir / FILE_NAME
        self._identity = identity
        self._clock = clock
        self._mark = NO_MARK
        self._changed = trio.Event()
        self._thread: IoThread | None = None
        self._fd: int | None = None
        self._is_direct = False
        """True while `set` writes the file itself."""

    def set(self, mark: Mark) -> None:
        self._mark = mark
        self._changed.set()
        if self._is_direct:
            self._write()

    async def run(self) -> None:
        thread = self._thread = IoThread("commit mark")
        await self._changed.wait()  # Until then, the file keeps the mark of the last run.
        self._is_direct = await thread.run(self._open)
        self.set(self._mark)
        while True:
            await self._changed.wait()
            with self._clock.deadline_scope(self._clock.now() + SYNC_SECONDS):
                while not self._is_direct:
                    await self._changed.wait()
                    self._changed = trio.Event()
                    await thread.run(self._write)
                    await sleep(self._clock, WRITE_SECONDS)
                await trio.sleep_forever()
            self._changed = trio.Event()
            await thread.run(partial(self._sync, writes=not self._is_direct))

    async def close(self) -> None:
        self._is_direct = False
        if self._thread is not None:
            closing = self._thread.begin(self._close)
            self._thread.stop()
            await closing.wait()

    # These ignore errors. The log's next write reports a disk that has failed.

    def _open(self) -> bool:
        """Open the file and allocate its block. Return True if further writes will not wait."""
        with suppress(OSError):
            flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
            self._fd = os.open(self._path, flags, 0o600)
            return self._write() and writes_without_waiting(self._path)
        return False

    def _write(self) -> bool:
        """Write a whole block, since the kernel might have to read the rest of one."""
        with suppress(OSError):
            if self._fd is not None:
                line = _encode(self._mark, self._identity())
                return os.pwrite(self._fd, line.ljust(BLOCK_BYTES, b"\0"), 0) == BLOCK_BYTES
        return False

    def _sync(self, *, writes: bool) -> None:
        if writes:
            self._write()
        with suppress(OSError):
            if self._fd is not None:
                os.fdatasync(self._fd)

    def _close(self) -> None:
        self._write()
        with suppress(OSError):
            if self._fd is not None:
                os.close(self._fd)
