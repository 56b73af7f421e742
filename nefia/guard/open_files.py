"""Finds the files that a unit's processes hold open for writing, outside some directories.

`services.guarded.unit_writes` says why. The guard does the looking, since /proc shows another
user's files only with CAP_SYS_PTRACE. That would let the daemon read the operator key, through the
root directory of any other process. Everything here may block.
"""

import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import PurePath

from nefia.guard.ipc import OpenFile

MAX_DESCRIPTORS = 50_000
"""A proxy may have a million sockets. Its files are among the first, since it opens them early."""
MAX_DIRECTORIES = 10
"""That many answers with the longest paths still fit into one message."""


def written_outside(pids: Iterable[int], allowed: Sequence[str]) -> list[OpenFile]:
    """Return one such file for each directory. What ends or cannot be read is passed over."""
    found: list[OpenFile] = []
    settled = [*allowed]
    for pid, link in islice(_descriptors(pids), MAX_DESCRIPTORS):
        with suppress(OSError):
            path = os.readlink(link)
            if not path.startswith("/") or _is_below(path, settled):
                continue
            if not _stores_data(link) or _is_output(pid, link):
                continue
            if alias := _alias_of_allowed(pid, path, allowed):
                settled.append(alias)
                continue
            directory = _own_directory(path, os.stat(link).st_uid)
            settled.append(directory if directory != "/" else path)
            found.append(OpenFile(os.fsencode(path), os.fsencode(directory)))
        if len(found) == MAX_DIRECTORIES:
            break
    return found


def _descriptors(pids: Iterable[int]) -> Iterator[tuple[int, str]]:
    for pid in pids:
        with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as links:
            yield from ((pid, each.path) for each in links)


def _is_below(path: str, directories: Iterable[str]) -> bool:
    return any(f"{path}/".startswith(f"{each.rstrip('/')}/") for each in directories)


def _stores_data(link: str) -> bool:
    """Return whether a descriptor can write to a file that would outlast its process.

    That is not so for an empty lock file, for nginx's deleted buffers, or for the files of the
    kernel, such as a message queue. The file systems of the last kind have no blocks.
    """
    if not os.lstat(link).st_mode & stat.S_IWUSR:  # proc_pid_fd(5)
        return False
    file = os.stat(link)
    if not stat.S_ISREG(file.st_mode) or file.st_nlink == 0 or file.st_size == 0:
        return False
    return os.statvfs(link).f_blocks > 0


def _is_output(pid: int, link: str) -> bool:
    """systemd may send a unit's stdout and stderr to any file, which is a log and no data."""
    return _identity(link) in (_identity(f"/proc/{pid}/fd/1"), _identity(f"/proc/{pid}/fd/2"))


def _alias_of_allowed(pid: int, path: str, allowed: Sequence[str]) -> str:
    """Return the beginning of `path` that is an allowed directory by another name, or "".

    A link or a bind mount gives it that name. With BindPaths=, only the unit sees the mount.
    """
    identities = {*filter(None, map(_identity, allowed))}
    for each in map(str, (path, *PurePath(path).parents)):
        if _identity(each) in identities or _identity(f"/proc/{pid}/root{each}") in identities:
            return each
    return ""


def _identity(path: str) -> tuple[int, int] | None:
    with suppress(OSError):
        found = os.stat(path)
        return found.st_dev, found.st_ino
    return None


def _own_directory(path: str, owner: int) -> str:
    """Return the directory to name for a file: the highest one that its owner has too.

    A database holds only some of its files open. An operator who declared just their directory
    would lose the rest. Root has every directory, so for its files this is the nearest one.
    """
    directory = PurePath(path).parent
    with suppress(OSError):
        while owner != 0 and directory.parent.name and os.stat(directory.parent).st_uid == owner:
            directory = directory.parent
    return str(directory)
