"""Refuses a unit that does not say where its data is.

A unit is not confined, and its file rarely tells whether it has data: Debian's PostgreSQL names
neither a user nor a state directory. So every unit needs one of the three keys. The guesses here
decide nothing, and only help the operator to write that key.
"""

import os
import pwd
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from nefia.config import units
from nefia.config.packages import package_of
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.data import no_data_key
from nefia.config.validation.findings import Finding, services_of_kind

STATE = Path("/var/lib")
"""Where packages and `StateDirectory=` keep lasting data."""
DATA_PLACES = ("/var/spool", "/var/mail", "/var/www", "/srv", "/opt", "/mnt", "/data")
"""With `STATE`, the places below which a directory that a unit names may be its data."""
OWN_KEYS = ("StateDirectory", "ReadWritePaths", "WorkingDirectory")
"""The properties that `own_directories` reads."""


def check_declared(config: Config) -> Iterator[Finding]:
    for number, service in services_of_kind(config, SystemdConfig):
        if not service.has_data_key:
            yield no_data_key(number, service, likely_directories(service.unit))


def own_directories(unit: str, shown: units.Shown) -> Iterator[Path]:
    """Yield the directories that a unit names for itself, or that bear its name or its package's.

    Some may not exist. Blocks.
    """
    names = _name_of(unit), *package_of(unit).directory_names, *units.words(shown["StateDirectory"])
    yield from (STATE / each for each in names)
    yield from _paths(f"{shown['ReadWritePaths']} {shown['WorkingDirectory']}")


def outermost(directories: Iterable[Path]) -> list[str]:
    found = {*directories}
    return sorted(str(each) for each in found if found.isdisjoint(each.parents))


def likely_directories(unit: str) -> list[str]:
    """Return the directories that look like a unit's data, but none inside another. Blocks."""
    found: list[Path] = []
    for shown in units.show(unit, *OWN_KEYS, "User", "RequiresMountsFor"):
        # systemd makes these at the first start.
        found += [STATE / name for name in units.words(shown["StateDirectory"])]
        named = *own_directories(unit, shown), *_guesses(unit, shown)
        found += [each for each in named if _may_be_data(each) and os.path.isdir(each)]
    return outermost(found)


def _guesses(unit: str, shown: units.Shown) -> Iterator[Path]:
    """Yield the directories that may also be another unit's: pgbouncer runs as postgres."""
    yield from _paths(shown["RequiresMountsFor"])
    yield STATE / re.split(r"[-_.]", _name_of(unit))[0]
    if user := shown["User"]:
        yield STATE / user
        with suppress(KeyError):
            yield Path(pwd.getpwnam(user).pw_dir)


def _name_of(unit: str) -> str:
    return unit.removesuffix(".service").partition("@")[0]


def _paths(value: str) -> Iterator[Path]:
    return (Path(each.lstrip("!+-")) for each in units.words(value))


def _may_be_data(path: Path) -> bool:
    return STATE in path.parents or any(map(path.is_relative_to, DATA_PLACES))
