"""Backups: a snapshot saved as one file, with its metadata followed by its data."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from nefia.base.errors import DataDamaged, InvalidArgument, NefiaError, NotFound, Permission
from nefia.state.consistency import checked
from nefia.storage import files
from nefia.storage.snapshot.file_store import DATA_FILE, METADATA_FILE, SNAPSHOTS_DIRECTORY
from nefia.storage.snapshot.format import (
    Records,
    SnapshotInfo,
    encode_metadata,
    read_metadata,
    read_records,
)

COPY_BYTES = 1024 * 1024


def newest_in(data_dir: Path) -> Path:
    """Return the newest snapshot in a data directory. Raises NotFound, Permission, NewerFormat."""
    found: list[tuple[tuple[int, int], Path]] = []
    with _user_errors(data_dir):
        for path in (data_dir / SNAPSHOTS_DIRECTORY).glob("[0-9]*-[0-9]*"):
            try:
                found.append((_metadata_of(path)[0].order, path))
            except DataDamaged:
                continue
    if not found:
        raise NotFound(
            f"there is no snapshot in {data_dir}",
            hint="Take one with nefia cluster snapshot while the daemon runs.",
        )
    return max(found)[1]


def save(source: Path, target: Path) -> SnapshotInfo:
    """Copy the snapshot in the directory `source` to the file `target`, and verify the copy.

    An existing `target` is replaced only after the new file is durable and verified. Raises
    InvalidArgument, NotFound, DataDamaged, NewerFormat, DiskFailed and Permission.
    """
    if target.is_dir():
        raise InvalidArgument(f"{target} is a directory", hint="Give the name of a file in it.")
    if not target.absolute().parent.is_dir():
        raise NotFound(f"there is no directory {target.parent}", hint="Create it first.")
    unfinished = target.with_name(f".{target.name}.new")
    with _user_errors(source), (source / DATA_FILE).open("rb") as data:
        info, _ = _metadata_of(source)
        try:
            with _user_errors(target):
                _write(unfinished, info, data)
            verify(unfinished)
            with _user_errors(target):
                files.rename(unfinished, target)
                files.sync_directory(target.absolute().parent)
        except BaseException:
            files.remove(unfinished)
            raise
    return info


def _write(path: Path, info: SnapshotInfo, data: BinaryIO) -> None:
    files.remove(path)
    fd = files.open_new(path)
    try:
        files.append(fd, encode_metadata(info))
        while part := data.read(COPY_BYTES):
            files.append(fd, part)
        files.sync(fd)
        # Drop it from the cache, so that the verification reads the disk.
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
    finally:
        os.close(fd)


def verify(path: Path) -> SnapshotInfo:
    """Read and check a backup file or a snapshot's directory. Raises the errors of `save`."""
    with opened(path) as (info, records):
        for _ in records:
            pass
    return info


@contextmanager
def opened(path: Path) -> Iterator[tuple[SnapshotInfo, Records]]:
    """Yield a snapshot's description and its records, which are checked as they are read."""
    with _user_errors(path):
        info, begin = _metadata_of(path)
        with (path / DATA_FILE if path.is_dir() else path).open("rb", COPY_BYTES) as file:
            file.seek(0 if path.is_dir() else begin)
            yield info, checked(read_records(file, info, str(path)))


def _metadata_of(path: Path) -> tuple[SnapshotInfo, int]:
    """Return the metadata, and the offset at which they end."""
    with (path / METADATA_FILE if path.is_dir() else path).open("rb") as file:
        return read_metadata(file, str(path)), file.tell()


@contextmanager
def _user_errors(path: Path) -> Iterator[None]:
    """Turn errors of the file system into errors for the user."""
    try:
        yield
    except NefiaError:
        raise
    except FileNotFoundError as error:
        raise NotFound(f"{error.filename}: there is no such file") from error
    except PermissionError as error:
        raise Permission(
            f"{error.filename}: {error.strerror}",
            hint="Run this command as the user that runs the daemon.",
        ) from error
    except OSError as error:
        raise files.disk_failed(path, error) from error
