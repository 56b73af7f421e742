"""Spares the reading of `files:` that have not changed, which a daemon repeats every few seconds.

Any change of a file's content, owners, mode or ACL sets its ctime, and so does a new or a lost name
in a directory. So one `stat` of each entry tells whether an earlier result still holds.
"""

import os
import stat
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import cast

from nefia.config.files.sets import BYTECODE, MAX_ENTRIES, Entry

SETTLED_SECONDS = 2.0
"""A file that is younger may change again without another ctime, since that clock is coarse."""
KEPT_SECONDS = 900
"""How long a result is trusted at most. It also depends on the names of users and groups, which
may come from elsewhere than `ACCOUNTS`."""
ACCOUNTS = ("/etc/passwd", "/etc/group")
VERIFIED_SECONDS = 60
"""A disk that corrupts a file sets no ctime, so a verification is soon repeated."""
MAX_REMEMBERED = 256

_described: dict[str, tuple[tuple[int, ...], Entry]] = {}
"""The last description of each file that is not held in memory, after its stamp, by real path."""
_verified: set[Hashable] = set()


def described_once(real: str, found: os.stat_result, describe: Callable[[], Entry]) -> Entry:
    """Return `describe()`, from an earlier call if the file that `found` is of has not changed.

    A push looks at the disk about ten times, and most of an application stays as it was.
    """
    stamp = found.st_dev, found.st_ino, found.st_ctime_ns
    if (known := _described.get(real)) and known[0] == stamp:
        return known[1]
    is_settled = found.st_ctime <= time.clock_gettime(time.CLOCK_REALTIME) - SETTLED_SECONDS
    entry = describe()
    if is_settled:
        if real not in _described and len(_described) >= MAX_ENTRIES:
            _described.clear()
        _described[real] = stamp, entry
    return entry


def is_verified(path: Path) -> bool:
    """Return whether the file is unchanged since a recent `note_verified`."""
    return _stamp_of_file(path) in _verified


def note_verified(path: Path) -> None:
    if len(_verified) >= MAX_REMEMBERED:
        _verified.clear()
    if stamp := _stamp_of_file(path):
        _verified.add(stamp)


def _stamp_of_file(path: Path) -> tuple[Hashable, ...] | None:
    try:
        found = path.stat()
    except OSError:
        return None
    period = time.clock_gettime(time.CLOCK_REALTIME) // VERIFIED_SECONDS
    return path, found.st_dev, found.st_ino, found.st_ctime_ns, found.st_size, period


def remembered[T](paths: Iterable[str], read: Callable[..., T], *arguments: Hashable) -> T:
    """Return `read(*arguments)`, from an earlier call if nothing at or below `paths` has changed.

    The result must be small, and must not be changed. Blocks.
    """
    stamp = _stamp_of(paths)
    if stamp is None:
        return read(*arguments)
    return cast(T, _result(read, arguments, stamp))


@lru_cache(MAX_REMEMBERED)
def _result(read: Callable[..., object], arguments: tuple[Hashable, ...], _stamp: int) -> object:
    return read(*arguments)


def _stamp_of(paths: Iterable[str]) -> int | None:
    """Return None if the next change might not show, or if there are too many entries to tell."""
    now = time.clock_gettime(time.CLOCK_REALTIME)
    facts: list[object] = [now // KEPT_SECONDS]
    try:
        facts += [os.stat(each).st_ctime_ns for each in ACCOUNTS if os.path.exists(each)]
        for real in (Path(os.path.realpath(path)) for path in paths):
            facts.append(real)
            if not os.path.lexists(real):
                continue
            facts += [(it.st_mode, it.st_uid, it.st_gid) for it in map(os.stat, real.parents)]
            for count, found in enumerate(_statuses(real)):
                if count >= MAX_ENTRIES or found.st_ctime > now - SETTLED_SECONDS:
                    return None
                facts.append(hash((found.st_dev, found.st_ino, found.st_ctime_ns)))
    except OSError:
        return None
    return hash(tuple(facts))


def _statuses(top: Path) -> Iterator[os.stat_result]:
    found = top.lstat()
    yield found
    waiting = [str(top)] if stat.S_ISDIR(found.st_mode) else []
    while waiting:
        with os.scandir(waiting.pop()) as entries:
            for entry in (each for each in entries if each.name != BYTECODE):
                yield entry.stat(follow_symlinks=False)
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)
