"""Spares the reading of `files:` that have not changed, which a daemon repeats every few seconds.

Any change of a file's content, owners, mode or ACL sets its ctime, and so does a new or a lost name
in a directory. So one `stat` of each entry tells whether an earlier result still holds.
"""

import os
import stat
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import cast

from nefia.config.files.sets import BYTECODE, MAX_ENTRIES

SETTLED_SECONDS = 2.0
"""A file that is younger may change again without another ctime, since that clock is coarse."""
KEPT_SECONDS = 60
"""How long a result is trusted at most. It also depends on the names of users and groups."""
MAX_REMEMBERED = 256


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
        for real in (Path(os.path.realpath(path)) for path in paths):
            facts.append(real)
            if not os.path.lexists(real):
                continue
            facts += [(it.st_mode, it.st_uid, it.st_gid) for it in map(os.stat, real.parents)]
            found = [*islice(_statuses(real), MAX_ENTRIES + 1)]
            if len(found) > MAX_ENTRIES or any(it.st_ctime > now - SETTLED_SECONDS for it in found):
                return None
            facts += [(it.st_dev, it.st_ino, it.st_ctime_ns) for it in found]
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
