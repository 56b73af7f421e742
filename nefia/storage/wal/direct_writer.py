"""Asynchronous durable writes with Linux's io_submit(2), without a thread.

Passing a write to a thread and learning of its end takes as long as the write itself: two threads
are woken, and each waits for the other to release the GIL. Without that, a single change takes a
fifth less wall-clock and CPU time.

Files are opened with O_DIRECT and O_DSYNC, so a completed write is durable and never waits for room
in the page cache. Only file systems that do not block the submitter of such a write are used. They
still block it if they are frozen, or if their journal waits for a disk that hangs
(docs/guarantees.md).

It uses ctypes because Python has no such call and no library fits: caio takes no aligned buffers,
and importing it costs 30 ms at every start. The price is that a killed process with an AIO context
exits about 30 ms later, because exit_aio waits for a grace period.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import struct
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

import outcome
import trio

from nefia.storage import files
from nefia.storage.io_thread import Then
from nefia.storage.wal.format import BLOCK_BYTES, SECTOR_BYTES

_IOCB = struct.Struct("=16xHhIQQq8xII")
"""struct iocb of linux/aio_abi.h: opcode, priority, fd, buffer, bytes, offset, flags, eventfd.

The leading bytes matter only with several requests in flight.
"""
_PWRITE = 1
_TELL_EVENTFD = 1
_EVENT = struct.Struct("=16xq8x")
"""struct io_event: the result of the write, or a negative errno."""

_X86_64 = (206, 207, 209, 208)
_GENERIC = (0, 1, 2, 4)
_CALLS = {"x86_64": _X86_64, "aarch64": _GENERIC, "riscv64": _GENERIC, "loongarch64": _GENERIC}
"""The numbers of io_setup, io_destroy, io_submit and io_getevents, which libc does not wrap."""

_FILE_SYSTEMS = ("ext4", "xfs")

_quick = ctypes.PyDLL(None, use_errno=True).syscall
_waiting = ctypes.CDLL(None, use_errno=True).syscall
"""The same call, but it releases the GIL."""
_ONE = ctypes.c_long(1)


class File(NamedTuple):
    """An open file whose blocks are all allocated, and whose writes are durable."""

    fd: int
    unit: int
    """Writes must start and end at multiples of this many sectors."""
    direct: bool
    """True if writes bypass the page cache."""

    def write(self, data: bytes, offset: int) -> None:
        """Write in the calling thread. The data are durable when it returns."""
        buffer = mmap.mmap(-1, len(data))  # Direct I/O needs a page-aligned buffer.
        buffer[:] = data
        files.write_at(self.fd, buffer, offset)


def open_file(path: Path) -> File:
    """Open a segment for durable writes. The caller closes `fd`."""
    flags = os.O_RDWR | os.O_DSYNC | os.O_CLOEXEC
    if writes_without_waiting(path):
        with suppress(OSError):
            fd = os.open(path, flags | os.O_DIRECT)
            return File(fd, _unit(fd), direct=True)
    return File(os.open(path, flags), 1, direct=False)


def writes_without_waiting(path: Path) -> bool:
    """Return True if the event loop may submit writes to allocated blocks of this file."""
    return _file_system(path) in _FILE_SYSTEMS


def _unit(fd: int) -> int:
    """Find the unit of direct I/O. A disk with larger sectors refuses a read of 512 bytes."""
    try:
        os.preadv(fd, [mmap.mmap(-1, SECTOR_BYTES)], SECTOR_BYTES)
    except OSError:
        return BLOCK_BYTES // SECTOR_BYTES
    return 1


class DirectWriter:
    """Submits writes to `direct` files, one at a time, for one event loop."""

    def __init__(self, max_bytes: int) -> None:
        """Raises OSError if the kernel or a sandbox does not allow asynchronous I/O."""
        calls = _CALLS.get(platform.machine())
        if calls is None or sys.maxsize < 2**32:
            raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))
        setup, self._destroy, self._submit, self._get_events = calls
        with ExitStack() as opened:
            self._ended = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            opened.callback(os.close, self._ended)
            self._buffer = mmap.mmap(-1, max_bytes)
            self._context = ctypes.c_ulong()
            if _waiting(setup, 1, ctypes.byref(self._context)) < 0:
                raise _last_error()
            opened.callback(_waiting, self._destroy, self._context)
            self._opened = opened.pop_all()
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._block = ctypes.create_string_buffer(_IOCB.size)
        self._blocks = (ctypes.c_void_p * 1)(ctypes.addressof(self._block))
        self._event = ctypes.create_string_buffer(_EVENT.size)
        self._size_bytes = 0
        self._then: Then[None] | None = None

    def begin(self, file: File, data: bytes, offset: int, then: Then[None]) -> bool:
        """Submit a write of `data`. `run` calls `then` with its result.

        Returns False if it cannot be submitted, so that the caller must use a thread.
        """
        assert self._then is None, "one at a time"
        if not file.direct or len(data) > len(self._buffer):
            return False
        self._size_bytes = len(data)
        self._buffer[: len(data)] = data
        to = (file.fd, self._address, len(data), offset)
        _IOCB.pack_into(self._block, 0, _PWRITE, 0, *to, _TELL_EVENTFD, self._ended)
        if _quick(self._submit, self._context, _ONE, self._blocks) < 0:
            return False
        self._then = then
        return True

    async def run(self) -> None:
        """Report the end of each write until cancelled. `then` must not raise."""
        while True:
            await trio.lowlevel.wait_readable(self._ended)
            os.eventfd_read(self._ended)
            self._get_event()
            then, self._then = self._then, None
            assert then is not None
            then(outcome.capture(self._result))

    def _get_event(self) -> None:
        """Fetch the completion event. After an interruption by a signal, it is still there."""
        while _quick(self._get_events, self._context, _ONE, _ONE, self._event, None) < 0:
            error = _last_error()
            if error.errno != errno.EINTR:
                raise error

    def _result(self) -> None:
        (result,) = _EVENT.unpack(self._event)
        if result < 0:
            raise OSError(-result, os.strerror(-result))
        if result < self._size_bytes:
            raise OSError(errno.EIO, f"{result} of {self._size_bytes} bytes were written")

    def close(self) -> None:
        """Release the context. It blocks for a write in flight, and about 30 ms for the kernel."""
        self._opened.close()


def _last_error() -> OSError:
    number = ctypes.get_errno()
    return OSError(number, os.strerror(number))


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
            # In that mode ext4 writes through its journal, which blocks the submitter.
            return "" if "data=journal" in options.split(",") else kind
    return ""
