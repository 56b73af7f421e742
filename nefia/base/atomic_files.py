"""Replaces a file so that a reader, or a machine that has lost power, finds it whole.

Two parts have their own versions of these steps. `storage.files` sets aside a file that is in the
way. The guard locks a file before the rename, and must never wait for a sync.
"""

import os
from pathlib import Path


def write_atomically(
    path: Path, content: bytes, mode: int, owner_of: Path | None = None, gid: int | None = None
) -> None:
    """Write a file that is at no time more readable than `mode` allows. Raises OSError.

    If root writes it, it gets the user and group of the file `owner_of`. With `gid`, it gets that
    group, whoever writes it.
    """
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with os.fdopen(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        if owner_of is not None and os.geteuid() == 0:
            found = owner_of.stat()
            os.fchown(file.fileno(), found.st_uid, found.st_gid)
        if gid is not None:
            os.fchown(file.fileno(), -1, gid)
        os.fchmod(file.fileno(), mode)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
