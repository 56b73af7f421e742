"""Finds the files that a unit has saved in its state directories. Every function blocks.

mosquitto opens its database only to save it, so no look at its open files would find that.
"""

import math
import os
import stat
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from nefia.config import units
from nefia.config.compared import OF_INSTALLER, real_paths
from nefia.config.data_places import is_token_file
from nefia.config.packages import package_of
from nefia.config.schema.systemd import DROP_IN_NAME, SystemdConfig
from nefia.config.validation.unit_data import STATE

LASTING = (STATE, Path("/var/spool"))
"""Elsewhere, as in /srv and /opt, a changed file may just as well be somebody's deployment."""
MAX_ENTRIES = 5000
"""The most that are looked at below one directory, from the top down."""


def state_directories(unit: str, allowed: Sequence[str]) -> list[str]:
    """Return the directories that are the unit's own, and not in `allowed`.

    Its user's home is none of them: pgbouncer runs as postgres, beside a database on every node.
    """
    name, is_instance, _ = unit.removesuffix(".service").partition("@")
    if is_instance and _has_siblings(unit, name):
        return []
    named = {STATE / each for each in (name, *package_of(unit).directory_names)}
    for shown in units.show_recent(unit, "StateDirectory", "ReadWritePaths", "WorkingDirectory"):
        named |= {STATE / each for each in units.words(shown["StateDirectory"])}
        paths = units.words(f"{shown['ReadWritePaths']} {shown['WorkingDirectory']}")
        named |= {Path(each.lstrip("!+-")) for each in paths}
    lasting = {each for each in named if any(top in each.parents for top in LASTING)}
    outermost = sorted(str(each) for each in lasting if lasting.isdisjoint(each.parents))
    tops = real_paths(allowed)
    return [each for each in outermost if os.path.isdir(each) and not _is_among(each, tops)]


def _has_siblings(unit: str, name: str) -> bool:
    """The instances of a template share its directories, so a file there may be another's."""
    shown = units.show_recent(f"{name}@*.service", "Id", "ActiveState")
    return any(each["Id"] != unit and each["ActiveState"] == "active" for each in shown)


def saved_in(
    directories: Iterable[str], allowed: Sequence[str], since: float
) -> dict[bytes, bytes]:
    """Return for each directory a file, if any, that was last written at `since` or later."""
    tops = real_paths(allowed)
    found = {}
    for directory in directories:
        if saved := next((path for path, at in _saves(directory, tops) if at >= since), None):
            found[os.fsencode(directory)] = os.fsencode(saved)
    return found


def last_change(config: SystemdConfig, code: Iterable[str]) -> float:
    """Return when the unit last got other settings here, or last saved in its `data` or share.

    What it has saved elsewhere before that may be from a former life. A newer file shows where it
    saves today, also if that was before the push, or before the daemon's start.
    """
    settings = {*code, *config.all_files, *package_of(config.unit).configuration}
    times = [at for path in settings if os.path.isabs(path) for at in _changes(path)]
    for directory in (*config.declared.data, *config.declared.shared_data):
        times += (at for _, at in _saves(directory, frozenset()))
    return max(times, default=math.inf)


def _changes(top: str) -> Iterator[float]:
    """nefia writes its own drop-in at each push, which changes that directory's time too."""
    below = islice(_entries(top, frozenset()), MAX_ENTRIES)
    for path in (top, *(each.path for each in below if each.name != DROP_IN_NAME)):
        with suppress(OSError):
            if not stat.S_ISDIR((file := os.lstat(path)).st_mode):
                yield file.st_ctime


def _saves(directory: str, allowed: frozenset[str]) -> Iterator[tuple[str, float]]:
    """Yield each file with content, and the time of its last write."""
    for entry in islice(_entries(os.path.realpath(directory), allowed), MAX_ENTRIES):
        with suppress(OSError):
            file = entry.stat(follow_symlinks=False)
            if stat.S_ISREG(file.st_mode) and file.st_size > 0 and not is_token_file(entry.name):
                # A copy may bring any mtime along, and `chown` sets only the ctime.
                yield entry.path, min(file.st_mtime, file.st_ctime)


def _entries(top: str, allowed: frozenset[str]) -> Iterator[os.DirEntry[str]]:
    waiting = deque([top])
    while waiting:
        with suppress(OSError), os.scandir(waiting.popleft()) as entries:
            for entry in entries:
                if entry.path in allowed or entry.name in OF_INSTALLER:
                    continue
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(entry.path)
                yield entry


def _is_among(directory: str, allowed: frozenset[str]) -> bool:
    """A bind mount gives an allowed directory another name."""
    real = Path(os.path.realpath(directory))
    if any(map(real.is_relative_to, allowed)):
        return True
    for each in allowed:
        with suppress(OSError):
            if os.path.samefile(real, each):
                return True
    return False
