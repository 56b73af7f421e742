"""Steps on files that a crash may come between, each by a function: tests cut at every one."""

from __future__ import annotations

import errno
import mmap
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import TypeVar

from nefia.base import errors

PART_BYTES = 1024 * 1024
UNREADABLE = b"\xff" * mmap.PAGESIZE
"""In place of what a disk has lost. No file of ours holds so many of these bytes."""
_ZEROS = bytes(256 * 1024)
_NO_FILE = (errno.ELOOP, errno.ENOTDIR, errno.ENXIO, errno.ENODEV)
"""Of open(2), where there is something, but neither a file nor a link to one."""
ASIDE_PREFIX = "damaged-"
DISCARDED_PREFIX = "discarded-"
"""Names files whose checksums hold, but whose content must not be used."""
READ_RETRY_SECONDS = (0.1, 0.9, 4.0)
"""The pauses between attempts to read what fails with EIO. Only then does it count as lost."""

T = TypeVar("T")


class Lost(OSError):
    """The disk works, but does not give this back."""


def make_directory(path: Path) -> None:
    """What stands there and is no directory is set aside."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        if path.is_dir():
            raise
        _set_aside(path)
        path.mkdir(mode=0o700)


def _set_aside(path: Path) -> None:
    """What is not ours stands in the way: keep it under another name, the last one of each."""
    kept = path.with_name(f"{ASIDE_PREFIX}{path.name}")
    remove(kept)
    path.rename(kept)


def open_regular(path: Path, flags: int = 0) -> int:
    """To read a file. Whatever else stands there, such as a directory, is as good as no file.

    Raises FileNotFoundError then. It never waits, as open(2) does for the writer of a pipe.
    """
    missing = FileNotFoundError(errno.ENOENT, "No regular file", str(path))
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | flags)
    except OSError as error:
        if error.errno in _NO_FILE:
            raise missing from error
        raise
    try:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            raise missing
    except OSError:
        os.close(fd)
        raise
    return fd


def read_regular(path: Path) -> bytes:
    """All of it. See `open_regular`."""
    with open(open_regular(path), "rb") as file:
        return file.read()


def open_new(path: Path) -> int:
    """Never one that was there: what has failed to be written once is not tried again."""
    try:
        path.unlink(missing_ok=True)
    except IsADirectoryError:
        _set_aside(path)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)


def open_end(path: Path) -> int:
    """To add to a file that may be there already."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def append(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def append_zeros(fd: int, size_bytes: int, *, gently: bool) -> None:
    """Durable when it returns.

    `gently`: in parts, since one sync of all holds up others on the same disk. While 4 MiB were
    written, half of their writes took 1.6 ms and more, and 0.2 ms so (measured).
    """
    for begin in range(0, size_bytes, len(_ZEROS)):
        append(fd, _ZEROS[: size_bytes - begin])
        if gently:
            sync(fd)
    sync(fd)


def read_past_cache(path: Path) -> Iterator[bytes]:
    """A file in parts, from the disk itself where the file system allows that.

    After a failed sync the kernel's cache holds what the disk has lost. What cannot be read of a
    disk that works is given out as `UNREADABLE`.
    """
    try:
        fd = open_regular(path, os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fd = open_regular(path)
    buffer = mmap.mmap(-1, PART_BYTES)  # the kernel wants whole pages
    try:
        offset = 0
        while count := _read_part(fd, buffer, offset, path.parent):
            yield buffer[:count]
            offset += count
    finally:
        os.close(fd)


def _read_part(fd: int, buffer: mmap.mmap, offset: int, directory: Path) -> int:
    """How many bytes there were. Bad sectors are local: a wholly unreadable part raises Lost."""
    with suppress(Lost):
        return read_surely(partial(os.preadv, fd, [buffer], offset), directory)
    count = min(PART_BYTES, os.fstat(fd).st_size - offset)
    lost_bytes = 0
    for begin in range(0, count, mmap.PAGESIZE):
        page = memoryview(buffer)[begin : begin + mmap.PAGESIZE]
        try:
            read_surely(partial(os.preadv, fd, [page], offset + begin), directory, pauses=(0,))
        except Lost:
            page[:] = UNREADABLE
            lost_bytes += mmap.PAGESIZE
    if lost_bytes == PART_BYTES:
        raise Lost(errno.EIO, os.strerror(errno.EIO))
    return count


def read_surely(read: Callable[[], T], directory: Path, pauses: Sequence[float] = ()) -> T:
    """What `read` returns. Raises Lost if the disk of `directory` works, but for that place.

    If it fails altogether, what it says instead is raised: nothing is lost yet then.
    """
    for seconds in (0, *(pauses or READ_RETRY_SECONDS)):
        if seconds:
            time.sleep(seconds)
        try:
            return read()
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        with TemporaryFile(dir=directory, buffering=0) as file:
            append(file.fileno(), UNREADABLE)
            os.fsync(file.fileno())
    raise Lost(errno.EIO, os.strerror(errno.EIO))


def write_at(fd: int, data: bytes | mmap.mmap, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written


def sync(fd: int) -> None:
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """For a file whose length stays as it is."""
    os.fdatasync(fd)


def sync_directory(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def rename(old: Path, new: Path) -> None:
    old.rename(new)


def replace(old: Path, new: Path) -> None:
    """`rename` a file of ours. A directory that stands in its place is set aside."""
    try:
        rename(old, new)
    except IsADirectoryError:
        _set_aside(new)
        rename(old, new)


def remove(path: Path) -> None:
    """A file or a whole directory; nothing if there is none."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def disk_failed(path: Path, error: OSError | MemoryError) -> errors.DiskFailed:
    """The error for an operation on `path` that the environment refused, with its true cause."""
    if lack := errors.lack_of_resources(error):
        return lack
    assert isinstance(error, OSError)
    if isinstance(error, PermissionError):
        return errors.DiskFailed(
            f"Cannot use {error.filename or path}: {error.strerror}",
            hint="Check the owner and the mode of the data directory and its files.",
            full=False,
        )
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return errors.DiskFailed(f"No room left on the disk of {path}", full=True)
    return errors.DiskFailed(f"The disk of {path} failed: {error}", full=False)


def undecodable(what: str, reason: object) -> errors.Undecodable:
    return errors.Undecodable(
        f"{what} matches its checksums, but this nefia cannot load it: {reason}",
        hint="Keep the data directory. Run the release that wrote it, and report this as a bug.",
    )
