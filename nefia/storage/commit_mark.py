"""Remembers across a restart up to which entry the log was committed (`node.monitors.losses`).

Raft does not need that, so the file is only a hint: no change waits for it, and a missing, stale or
corrupt one at most costs a warning. It is overwritten in place, which a full disk allows.
"""

from __future__ import annotations

import math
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

FILE_NAME = "committed"
WRITE_SECONDS = 0.02
"""The shortest time between two writes. They reach the page cache, which a killed daemon keeps."""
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
    """Writes the newest mark in a thread of its own, so that it delays no write of the log."""

    def __init__(self, data_dir: Path, identity: Callable[[], Identity], clock: NodeClock) -> None:
        self._path = data_dir / FILE_NAME
        self._identity = identity
        self._clock = clock
        self._mark = NO_MARK
        self._changed = trio.Event()
        self._thread: IoThread | None = None

    def set(self, mark: Mark) -> None:
        self._mark = mark
        self._changed.set()

    async def run(self) -> None:
        self._thread, sync_at = IoThread("commit mark"), math.inf
        while True:
            with self._clock.deadline_scope(sync_at):
                await self._changed.wait()
            self._changed, now = trio.Event(), self._clock.now()
            is_due = now >= sync_at
            sync_at = math.inf if is_due else min(sync_at, now + SYNC_SECONDS)
            await self._thread.begin(self._writing(sync=is_due)).wait()
            await sleep(self._clock, WRITE_SECONDS)

    async def close(self) -> None:
        if self._thread is not None:
            last = self._thread.begin(self._writing(sync=False))
            self._thread.stop()
            await last.wait()

    def _writing(self, *, sync: bool) -> Callable[[], None]:
        return partial(_write, self._path, self._mark, self._identity(), sync=sync)


def _write(path: Path, mark: Mark, identity: Identity, *, sync: bool) -> None:
    if mark == NO_MARK:
        return  # The file may have that of the last run.
    with suppress(OSError):  # The log's next write reports a disk that has failed.
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        fd = os.open(path, flags, 0o600)
        try:
            os.pwrite(fd, _encode(mark, identity), 0)
            if sync:
                os.fdatasync(fd)
        finally:
            os.close(fd)
