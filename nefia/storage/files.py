"""File operations for the stores. Each is a function, so that tests can crash between any two."""

import errno
import mmap
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile

from nefia.base import atomic_files, errors

PART_BYTES = 1024 * 1024
UNREADABLE = b"\xff" * mmap.PAGESIZE
"""The placeholder for a page that the disk has lost. No valid file has such a page."""
_ZEROS = bytes(256 * 1024)
_NO_FILE = (errno.ELOOP, errno.ENOTDIR, errno.ENXIO, errno.ENODEV)
"""The errors of open(2) for a path that exists but is neither a file nor a link to one."""
ASIDE_PREFIX = "damaged-"
"""Marks files that were set aside because they are corrupt."""
DISCARDED_PREFIX = "discarded-"
"""Marks files whose checksums hold, but whose content must not be used."""
READ_RETRY_SECONDS = (0.1, 0.9, 4.0)
"""The pauses between attempts of a read that fails with EIO. Only after them are the data lost."""


class Lost(OSError):
    """Raised when the disk works, but cannot read these particular data."""


def make_directory(path: Path) -> None:
    """Create a directory. Anything but a directory that is in its way is set aside."""
    try:
        path.mkdir(mode=0o700)
    except FileExistsError:
        if path.is_dir():
            raise
        _set_aside(path)
        path.mkdir(mode=0o700)


def _set_aside(path: Path) -> None:
    """Rename a foreign object that is in the way. Only the newest of each name is kept."""
    kept = path.with_name(f"{ASIDE_PREFIX}{path.name}")
    remove(kept)
    path.rename(kept)


def open_regular(path: Path, flags: int = 0) -> int:
    """Open a regular file for reading. Raises FileNotFoundError for anything else at `path`.

    Unlike a plain open(2), it never waits for the writer of a pipe.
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
    """Return the whole content of a file. See `open_regular`."""
    with open(open_regular(path), "rb") as file:
        return file.read()


def open_new(path: Path) -> int:
    """Create a file in place of any old one, so that a file whose write failed is never reused."""
    try:
        path.unlink(missing_ok=True)
    except IsADirectoryError:
        _set_aside(path)
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)


def write_new(path: Path, parts: Iterable[bytes]) -> None:
    """Create a file as `open_new` does, and write its content durably."""
    fd = open_new(path)
    try:
        for part in parts:
            append(fd, part)
        sync(fd)
    finally:
        os.close(fd)


def open_end(path: Path) -> int:
    """Open a file for appending, and create it if it does not exist."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def append(fd: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(fd, view) :]


def append_zeros(fd: int, size_bytes: int, *, gently: bool) -> None:
    """Durably append zeros.

    `gently` syncs them in parts, because one large sync delays other writes to the same disk. While
    4 MiB are written, it lowers their median time from 1.6 ms to 0.2 ms.
    """
    for begin in range(0, size_bytes, len(_ZEROS)):
        append(fd, _ZEROS[: size_bytes - begin])
        if gently:
            sync(fd)
    sync(fd)


def read_past_cache(path: Path) -> Iterator[bytes]:
    """Yield a file in parts, bypassing the page cache where the file system allows that.

    After a failed sync, the cache may hold data that the disk has lost. A page that a working disk
    cannot read is replaced by `UNREADABLE`.
    """
    try:
        fd = open_regular(path, os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        fd = open_regular(path)
    buffer = mmap.mmap(-1, PART_BYTES)  # Direct I/O needs a page-aligned buffer.
    try:
        offset = 0
        while count := _read_part(fd, buffer, offset, path.parent):
            yield buffer[:count]
            offset += count
    finally:
        os.close(fd)


def _read_part(fd: int, buffer: mmap.mmap, offset: int, directory: Path) -> int:
    """Return the number of bytes read. Bad sectors are local, so a fully unreadable part raises."""
    with suppress(Lost):
        return read_with_retry(partial(os.preadv, fd, [buffer], offset), directory)
    count = min(PART_BYTES, os.fstat(fd).st_size - offset)
    lost_bytes = 0
    for begin in range(0, count, mmap.PAGESIZE):
        page = memoryview(buffer)[begin : begin + mmap.PAGESIZE]
        try:
            read_with_retry(partial(os.preadv, fd, [page], offset + begin), directory, pauses=(0,))
        except Lost:
            page[:] = UNREADABLE
            lost_bytes += mmap.PAGESIZE
    if lost_bytes == PART_BYTES:
        raise Lost(errno.EIO, os.strerror(errno.EIO))
    return count


def read_with_retry[T](read: Callable[[], T], directory: Path, pauses: Sequence[float] = ()) -> T:
    """Return `read()`, and retry it after EIO. Raises Lost if only these data are unreadable.

    A test write in `directory` shows whether the disk works. If it fails too, its error is raised
    instead, because the data may still be intact.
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


def write_at(fd: int, data: bytes | memoryview | mmap.mmap, offset: int) -> None:
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written


def sync(fd: int) -> None:
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Sync a file whose length has not changed."""
    os.fdatasync(fd)


sync_directory = atomic_files.sync_directory


def rename(old: Path, new: Path) -> None:
    old.rename(new)


def replace(old: Path, new: Path) -> None:
    """Rename a file over `new`. A directory that is in the way is set aside."""
    try:
        rename(old, new)
    except IsADirectoryError:
        _set_aside(new)
        rename(old, new)


def remove(path: Path) -> None:
    """Delete a file or a whole directory, if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def disk_failed(path: Path, error: OSError | MemoryError) -> errors.DiskFailed:
    """Return the error for a failed operation on `path`, which names the true cause."""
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
        return errors.DiskFailed(
            f"No room left on the disk of {path}",
            hint="Free space on that disk, but delete nothing in nefia's data directory.",
            full=True,
        )
    return errors.DiskFailed(f"The disk of {path} failed: {error}", full=False)


def undecodable(what: str, reason: object) -> errors.Undecodable:
    return errors.Undecodable(
        f"{what} matches its checksums, but this nefia cannot load it: {reason}",
        hint="Keep the data directory. Run the release that wrote it, and report this as a bug.",
    )
