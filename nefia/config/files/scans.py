"""Takes one `stat` of each entry of a tree. That tells which files need to be read again.

Any change of a file's content, owners, mode or ACL sets its ctime, and so does a new or a lost name
in a directory. So whatever was learned of an entry holds for as long as its *stamp* is the same.

One step of a push asks several questions about the same trees. Within `one_look`, they share one
scan. A large tree takes a tenth of a second, and several threads ask about it while a service is
down for a push. So its last scan also serves later callers, until inotify reports a change.
"""

import os
import stat
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from itertools import count
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from nefia.config.files.places import is_hidden, opened
from nefia.config.files.sets import BYTECODE, MAX_DEPTH, MAX_ENTRIES, SMALL_ENTRIES
from nefia.config.files.watches import LOCAL_FILE_SYSTEMS, Watch
from nefia.config.schema.systemd import DROP_IN_NAME
from nefia.linux import mounts

SETTLED_SECONDS = 2.0
"""A file that is younger may change again without another ctime, since that clock is coarse.
Some file systems count whole seconds, and one write to a large file takes a while."""
SMALL_SETTLED_SECONDS = 0.03
"""The same for a small file whose ctime has fractions. The kernel's tick is at most 10 ms."""
SMALL_FILE_BYTES = 64 * 1024
WATCHED_SECONDS = 4.0
"""How long a large tree's scan is used again. It is below the period of the search for drift."""
MAX_WATCHED = 16

Stamp: TypeAlias = tuple[int, int, int]
"""An entry's device, inode and ctime."""


class Status(Struct, frozen=True, gc=False):
    """What a scan has seen of one entry."""

    mode: int
    size: int
    stamp: Stamp | None
    """None if the entry's next change might not show."""


_numbers = count()


class Scan:
    """The entries at and below the real path `top`, apart from the real paths in `left_out`.

    It follows no symlink. It is empty if `top` is missing. Raises OSError for a directory above
    `top`. An error further down is noted in `unreadable`, and the scan goes on.
    """

    def __init__(
        self, top: str, left_out: frozenset[str] = frozenset(), watch: Watch | None = None
    ) -> None:
        self.number = next(_numbers)
        """Tells it from other scans. It takes the place of the stamps while a file is too young to
        have one."""
        self.statuses: dict[str, Status] = {}
        """By real path. Each directory is followed by its entries, in the order of their names."""
        self.beyond_limits = ""
        """The first path that is too deep or one too many. The scan has ended there."""
        self.unreadable: dict[str, OSError] = {}
        self.untidy: list[str] = []
        """The directories in which an installation has left hidden names."""
        self._left_out = left_out
        self._watch = watch
        self._now = time.clock_gettime(time.CLOCK_REALTIME)
        above, name = os.path.split(top)
        with suppress(FileNotFoundError), opened(above) as parent:
            self._add(parent, top, name, depth=0)

    def _add(self, parent: int, path: str, name: str, depth: int) -> None:
        """This runs for each of 20,000 entries, so it does without pathlib."""
        if depth > MAX_DEPTH or len(self.statuses) >= MAX_ENTRIES:
            self.beyond_limits = path
            return
        try:
            found = os.lstat(name, dir_fd=parent)
            self.statuses[path] = Status(found.st_mode, found.st_size, stamp_of(found, self._now))
            if stat.S_ISDIR(found.st_mode):
                self._enter(parent, path, name, depth)
        except FileNotFoundError:
            self.statuses.pop(path, None)
        except OSError as error:
            self.unreadable[path] = error

    def _enter(self, parent: int, path: str, name: str, depth: int) -> None:
        with opened(name, parent) as directory:
            if self._watch:
                self._watch.add(directory)
            for inner in sorted(os.listdir(directory)):
                if self.beyond_limits:
                    return
                if inner[0] == "." and is_hidden(inner):
                    self.untidy.append(path)
                # Each node writes a unit's start gate, and its bytecode, for itself.
                elif inner != DROP_IN_NAME and inner != BYTECODE:
                    below = f"{path}/{inner}"
                    if below not in self._left_out:
                        self._add(directory, below, inner, depth + 1)


def stamp_of(found: os.stat_result, now: float) -> Stamp | None:
    """Return a value that changes with the entry, or None if its next change might not show."""
    age = now - found.st_ctime
    if age < SETTLED_SECONDS:
        is_precise = found.st_ctime_ns % 10**9 != 0 and found.st_size <= SMALL_FILE_BYTES
        if not is_precise or age < SMALL_SETTLED_SECONDS:
            return None
    return found.st_dev, found.st_ino, found.st_ctime_ns


class _Kept(NamedTuple):
    scan: Scan
    watch: Watch
    top: tuple[int, int]
    """The device and the inode, since a directory above the top may be replaced."""
    until: float


class _LargeTree:
    """A directory whose last scan is kept."""

    def __init__(self, top: str) -> None:
        self._top = top
        self._lock = threading.Lock()
        self._kept: _Kept | None = None

    def scan(self) -> Scan:
        with self._lock:
            found = os.lstat(self._top)
            top = found.st_dev, found.st_ino
            self.expire()
            if (kept := self._kept) and kept.top == top and not kept.watch.has_seen_change():
                return kept.scan
            self._kept = None
            until = time.clock_gettime(time.CLOCK_MONOTONIC) + WATCHED_SECONDS
            watch = Watch()
            new = Scan(self._top, watch=watch)
            if stat.S_ISDIR(found.st_mode) and not new.unreadable:
                self._kept = _Kept(new, watch, top, until)
            return new

    def expire(self) -> None:
        if (kept := self._kept) and time.clock_gettime(time.CLOCK_MONOTONIC) >= kept.until:
            self._kept = None


_large_trees: dict[str, _LargeTree] = {}
os.register_at_fork(after_in_child=_large_trees.clear)  # The child may change its mounts.


def free_old_scans() -> None:
    for each in [*_large_trees.values()]:
        each.expire()


def _present_scan(top: str, left_out: frozenset[str]) -> Scan:
    if not left_out and (large := _large_trees.get(top)):
        with suppress(FileNotFoundError):
            return large.scan()
    found = Scan(top, left_out)
    is_large = not left_out and len(found.statuses) > SMALL_ENTRIES
    if is_large and mounts.mount_of(top).kind in LOCAL_FILE_SYSTEMS:
        if len(_large_trees) >= MAX_WATCHED:
            _large_trees.clear()
        _large_trees.setdefault(top, _LargeTree(top))
    return found


_looks: ContextVar[dict[tuple[str, frozenset[str]], Scan] | None] = ContextVar(
    "looks", default=None
)
"""The scans that the current `one_look` has made."""


def scan(top: str, left_out: frozenset[str] = frozenset()) -> Scan:
    """Return a `Scan`, which must not be changed. Raises OSError."""
    looks = _looks.get()
    if looks is None:
        return _present_scan(top, left_out)
    if (top, left_out) not in looks:
        looks[top, left_out] = _present_scan(top, left_out)
    return looks[top, left_out]


def look_again() -> None:
    """Have the current `one_look` forget its scans, since files may have changed during a wait."""
    if looks := _looks.get():
        looks.clear()


@contextmanager
def one_look() -> Iterator[None]:
    """Let this block scan each tree only once. It must write none of their files.

    A step would see a change between two of its questions only by chance, and the next step sees
    that change in any case.
    """
    outer = _looks.get()
    with _looks.set({} if outer is None else outer):
        yield
