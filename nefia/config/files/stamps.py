"""Keeps results for as long as the files from which they follow have not changed (`scans`).

Small results are `remembered` for a long time, since a daemon looks for drift every few seconds.
Large ones, such as a decoded version, are kept only in a `Brief`: for the steps of one push.
"""

import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

from nefia.config.files.scans import free_old_scans, one_look, scan

BRIEF_SECONDS = 60
KEPT_SECONDS = 900
"""How long a result is trusted at most. It also depends on the names of users and groups, which
may come from elsewhere than `ACCOUNTS`."""
ACCOUNTS = ("/etc/passwd", "/etc/group")
MAX_REMEMBERED = 1024


class Brief[T]:
    """Keeps the `most` newest results of one kind, each for `BRIEF_SECONDS` after its last use."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._results: OrderedDict[Hashable, tuple[object, T, float]] = OrderedDict()
        """Each result between its stamp and the time of its last use, the least recent first."""
        self._lock = threading.Lock()
        _briefs.append(self)

    def get(self, key: Hashable, stamp: object, compute: Callable[[], T]) -> T:
        """Return `compute()`, from a recent call with this key if that had an equal stamp.

        The result must not be changed.
        """
        known = self._results.get(key)
        result = known[1] if known is not None and known[0] == stamp else compute()
        with self._lock:
            self._results[key] = stamp, result, time.clock_gettime(time.CLOCK_MONOTONIC)
            self._results.move_to_end(key)
            if len(self._results) > self._most:
                self._results.popitem(last=False)
        return result

    def expire(self) -> None:
        oldest = time.clock_gettime(time.CLOCK_MONOTONIC) - BRIEF_SECONDS
        with self._lock:
            while self._results and next(iter(self._results.values()))[2] <= oldest:
                self._results.popitem(last=False)


_briefs: list[Brief[Any]] = []


def remembered[T](paths: Iterable[str], read: Callable[..., T], *arguments: Hashable) -> T:
    """Return `read(*arguments)`, from an earlier call if nothing at or below `paths` has changed.

    The result must be small, and must not be changed. Blocks.
    """
    for each in _briefs:  # An idle daemon comes by here, and so frees what a push has needed.
        each.expire()
    free_old_scans()
    with one_look():
        stamp = stamp_of_trees(paths)
        if stamp is None:
            return read(*arguments)
        # Two threads that work out the same result take far more than twice as long.
        with _lock_for(read, arguments):
            return cast(T, _result(read, arguments, stamp))


@lru_cache(MAX_REMEMBERED)
def _lock_for(_read: Callable[..., object], _arguments: tuple[Hashable, ...]) -> threading.Lock:
    return threading.Lock()


@lru_cache(MAX_REMEMBERED)
def _result(read: Callable[..., object], arguments: tuple[Hashable, ...], _stamp: int) -> object:
    return read(*arguments)


def stamp_of_trees(paths: Iterable[str]) -> int | None:
    """Return a value that changes with anything at or below these paths.

    Return None if a tree cannot be read, or has too many entries to tell.
    """
    facts: list[object] = [time.clock_gettime(time.CLOCK_REALTIME) // KEPT_SECONDS]
    try:
        facts += [os.stat(each).st_ctime_ns for each in ACCOUNTS if os.path.exists(each)]
        for real in map(os.path.realpath, paths):
            facts.append(real)
            if not os.path.lexists(real):
                continue
            facts += [(it.st_mode, it.st_uid, it.st_gid) for it in map(os.stat, Path(real).parents)]
            found = scan(real)
            stamps = [each.stamp for each in found.statuses.values()]
            if found.beyond_limits or found.unreadable:
                return None
            facts += [found.number] if None in stamps else stamps
    except OSError:
        return None
    return hash(tuple(facts))
