"""Tells whether only root can change a path.

Anyone who can write to a parent directory can replace a file. So, as sshd does, the check covers
every directory and symlink on the path.
"""

import errno
import os
import shlex
import stat
from collections.abc import Iterator
from pathlib import Path
lazy import pwd

ROOT = 0
OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
MAX_LINKS = 40
"""The number of symlinks that the kernel follows in one lookup."""


def why_not_root_only(path: Path, *, is_made_by_us: bool = False) -> str | None:
    """Return how a user other than root can change `path`, with the remedy, or None.

    For a missing file, only its parent directories count. Anyone can create it in a directory such
    as /tmp. That is an error unless `is_made_by_us`: the daemon then creates it and checks its
    owner.
    """
    if not path.is_absolute():
        return f"{path} depends on the daemon's working directory; write an absolute path"
    last_directory = Path("/")
    is_directory_shared = False
    try:
        for place, found, is_end in _walk(path):
            if why := _why_changeable(place, found, is_end=is_end):
                return why
            if stat.S_ISDIR(found.st_mode):
                last_directory = place
                is_directory_shared = bool(found.st_mode & OTHERS_WRITE)
    except FileNotFoundError:
        if is_directory_shared and not is_made_by_us:
            return (
                f"{path} does not exist, and other users could create it in {last_directory}; "
                "keep it elsewhere"
            )
    except OSError:
        pass  # The code that opens the file reports this.
    return None


def _walk(path: Path) -> Iterator[tuple[Path, os.stat_result, bool]]:
    """Yield each directory and symlink on the way to `path`, then the target, marked True.

    Raises OSError if a component is missing.
    """
    place = Path("/")
    links = 0
    yield place, place.lstat(), False
    names = [*reversed(path.parts[1:])]
    while names:
        name = names.pop()
        if name == "..":
            place = place.parent
            continue
        found = (place / name).lstat()
        is_link = stat.S_ISLNK(found.st_mode)
        is_end = not names and not is_link
        yield place / name, found, is_end
        if not is_link:
            place /= name
            continue
        links += 1
        if links > MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        target = Path(os.readlink(place / name))
        place = Path("/") if target.is_absolute() else place
        names += [part for part in reversed(target.parts) if part != "/"]


def _why_changeable(place: Path, found: os.stat_result, *, is_end: bool) -> str | None:
    if found.st_uid != ROOT:
        whose = f"{place} belongs to the user {_name(found.st_uid)}"
        # Do not suggest a chown of somebody's home directory.
        if stat.S_ISDIR(found.st_mode) and not is_end:
            return f"{whose}, who can replace its content; use a directory that root owns"
        # Without -h, the owner of a symlink's target would change instead.
        option = "-h " if stat.S_ISLNK(found.st_mode) else ""
        return f"{whose}; chown {option}root {shlex.quote(str(place))}"
    mode = stat.S_IMODE(found.st_mode)
    if not mode & OTHERS_WRITE:
        return None
    if stat.S_ISLNK(found.st_mode):
        return None  # The kernel ignores the mode of a symlink.
    if stat.S_ISDIR(found.st_mode) and mode & stat.S_ISVTX and not is_end:
        return None  # In a sticky directory such as /tmp, users cannot replace each other's files.
    cure = f"chmod go-w {shlex.quote(str(place))}"
    return f"{place} may be written by others (mode {mode:04o}); {cure}"


def _name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
