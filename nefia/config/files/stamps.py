"""Spares the reading of `files:` that have not changed, which a push repeats at each step.

Any change of a file's content, owners, mode or ACL sets its ctime, and so does a new or a lost name
in a directory. So one `stat` of each entry tells whether an earlier result still holds.

Small results are `remembered` for a long time, since a daemon looks for drift every few seconds.
Large ones, such as a whole tree, are kept only `briefly`: for the steps of one push.
"""

import os
import stat
import time
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from pathlib import Path
from typing import cast

from nefia.config.files.sets import BYTECODE, MAX_ENTRIES, Entry

SETTLED_SECONDS = 2.0
"""A file that is younger may change again without another ctime, since that clock is coarse.
Some file systems count whole seconds, and one write to a large file takes a while."""
SMALL_SETTLED_SECONDS = 0.03
"""The same for a small file whose ctime has fractions. The kernel's tick is at most 10 ms."""
SMALL_FILE_BYTES = 64 * 1024
BRIEF_SECONDS = 60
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
_looks: ContextVar[dict[tuple[str, ...], int | None] | None] = ContextVar("looks", default=None)
"""The stamps that the current `one_look` has taken, by their paths."""
_brief: dict[int, dict[Hashable, tuple[Hashable, object]]] = {}
"""The results of `briefly` by their keys, each after its stamp, under the number of this minute."""


def briefly[T](key: Hashable, stamp: Hashable, compute: Callable[[], T]) -> T:
    """Return `compute()`, from a recent call with this key if that had the same stamp.

    A stamp of None matches no other. The result may be large, and must not be changed.
    """
    results = _brief_results()
    known = results.get(key)
    if known is not None and known[0] == stamp:
        return cast(T, known[1])
    result = compute()
    if stamp is not None:
        results[key] = stamp, result
    return result


def _brief_results() -> dict[Hashable, tuple[Hashable, object]]:
    """Return the results of this minute, and free the older ones."""
    minute = int(time.clock_gettime(time.CLOCK_MONOTONIC) // BRIEF_SECONDS)
    if minute not in _brief:
        _brief.clear()
    return _brief.setdefault(minute, {})


def stamp_of_entry(found: os.stat_result) -> tuple[int, ...] | None:
    """Return a value that changes with the file, or None if the next change might not show."""
    if _is_settled(found, time.clock_gettime(time.CLOCK_REALTIME)):
        return found.st_dev, found.st_ino, found.st_ctime_ns
    return None


def _is_settled(found: os.stat_result, now: float) -> bool:
    age = now - found.st_ctime
    if age >= SETTLED_SECONDS:
        return True
    is_precise = found.st_ctime_ns % 10**9 != 0 and found.st_size <= SMALL_FILE_BYTES
    return is_precise and age >= SMALL_SETTLED_SECONDS


def described_once(real: str, found: os.stat_result, describe: Callable[[], Entry]) -> Entry:
    """Return `describe()`, from an earlier call if the file that `found` is of has not changed.

    A push looks at the disk about ten times, and most of an application stays as it was.
    """
    stamp = stamp_of_entry(found)
    if (known := _described.get(real)) and known[0] == stamp:
        return known[1]
    entry = describe()
    if stamp is not None:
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
    _brief_results()  # An idle daemon comes by here, and so frees what its last push has needed.
    stamp = stamp_of_trees(paths)
    if stamp is None:
        return read(*arguments)
    return cast(T, _result(read, arguments, stamp))


@lru_cache(MAX_REMEMBERED)
def _result(read: Callable[..., object], arguments: tuple[Hashable, ...], _stamp: int) -> object:
    return read(*arguments)


@contextmanager
def one_look() -> Iterator[None]:
    """Let this block take the stamp of each tree only once. It must write none of their files.

    One step of a push asks several questions about the same trees. It would see a change between
    two of them only by chance, and the next step sees that change in any case.
    """
    outer = _looks.get()
    with _looks.set({} if outer is None else outer):
        yield


def stamp_of_trees(paths: Iterable[str]) -> int | None:
    """Return a value that changes with anything at or below these paths.

    Return None if the next change might not show, or if there are too many entries to tell.
    """
    looks = _looks.get()
    if looks is None:
        return _take_stamp(paths)
    key = tuple(paths)
    if key not in looks:
        looks[key] = _take_stamp(key)
    return looks[key]


def _take_stamp(paths: Iterable[str]) -> int | None:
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
                if count >= MAX_ENTRIES or not _is_settled(found, now):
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
            for entry in entries:
                if entry.name != BYTECODE:
                    yield entry.stat(follow_symlinks=False)
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(entry.path)
