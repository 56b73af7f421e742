"""Finds the files that a unit has saved in its state directories. Every function blocks.

mosquitto opens its database only to save it, so no look at its open files would find that.
"""

import os
import stat
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

from nefia.config import units
from nefia.config.compared import OF_INSTALLER, real_paths
from nefia.config.data_places import is_token_file
from nefia.config.packages import package_of
from nefia.config.schema.systemd import DROP_IN_NAME, SystemdConfig
from nefia.config.validation.unit_data import OWN_KEYS, STATE, outermost, own_directories

LASTING = (STATE, Path("/var/spool"))
"""Elsewhere, as in /srv and /opt, a changed file may just as well be somebody's deployment."""
MAX_ENTRIES = 5000
"""The most that are looked at below one directory, from the top down."""


class Save(NamedTuple):
    at: float
    """The time of day of the file's last write."""
    path: str


def undeclared_directories(unit: str, allowed: Sequence[str]) -> list[str]:
    """Return the unit's own directories for lasting data that are not in `allowed`."""
    name, is_instance, _ = unit.removesuffix(".service").partition("@")
    if is_instance and _has_siblings(unit, name):
        return []
    own = (
        it for shown in units.show_recent(unit, *OWN_KEYS) for it in own_directories(unit, shown)
    )
    lasting = outermost(each for each in own if any(top in each.parents for top in LASTING))
    tops = real_paths(allowed)
    return [each for each in lasting if os.path.isdir(each) and not _is_among(each, tops)]


def _has_siblings(unit: str, name: str) -> bool:
    """The instances of a template share its directories, so a file there may be another's."""
    shown = units.show_recent(f"{name}@*.service", "Id", "ActiveState")
    return any(each["Id"] != unit and each["ActiveState"] == "active" for each in shown)


def last_save(directory: str, allowed: Sequence[str]) -> Save | None:
    """Return the file below `directory` that was written last."""
    return max(_saves(directory, real_paths(allowed)), default=None)


def is_after_last_change(save: Save, config: SystemdConfig, code: Iterable[str]) -> bool:
    """Return whether the unit has since got no other settings, nor saved in its `data` or share.

    What it has saved elsewhere before that may be from a former life. A newer file shows where it
    saves today, also if that was before the push, or before the daemon's start.
    """
    settings = {*code, *config.all_files, *package_of(config.unit).configuration}
    declared = *config.declared.data, *config.declared.shared_data
    # The settings are usually newer, which spares the walk through a share.
    times = chain(
        (at for path in settings if os.path.isabs(path) for at in _changes(path)),
        (each.at for directory in declared for each in _saves(directory, frozenset())),
    )
    first = next(times, None)
    if first is None:
        return False  # Nothing shows when the unit's present life began.
    return all(at <= save.at for at in chain([first], times))


def _changes(top: str) -> Iterator[float]:
    """nefia writes its own drop-in at each push, which changes that directory's time too."""
    below = islice(_entries(top, frozenset()), MAX_ENTRIES)
    for path in (top, *(each.path for each in below if each.name != DROP_IN_NAME)):
        with suppress(OSError):
            if not stat.S_ISDIR((file := os.lstat(path)).st_mode):
                yield file.st_ctime


def _saves(directory: str, allowed: frozenset[str]) -> Iterator[Save]:
    """Yield each file with content."""
    for entry in islice(_entries(os.path.realpath(directory), allowed), MAX_ENTRIES):
        with suppress(OSError):
            file = entry.stat(follow_symlinks=False)
            if stat.S_ISREG(file.st_mode) and file.st_size > 0 and not is_token_file(entry.name):
                # A copy may bring any mtime along, and `chown` sets only the ctime.
                yield Save(min(file.st_mtime, file.st_ctime), entry.path)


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
