"""Refuses a unit that does not say where its data is.

A unit is not confined, and its file rarely tells whether it has data: Debian's PostgreSQL names
neither a user nor a state directory. So every unit needs one of the three keys. The guesses here
decide nothing, and only help the operator to write that key.
"""

import os
import pwd
import re
from collections.abc import Iterator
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
_PATH_KEYS = ("WorkingDirectory", "ReadWritePaths", "RequiresMountsFor")


def check_declared(config: Config) -> Iterator[Finding]:
    for number, service in services_of_kind(config, SystemdConfig):
        if not service.has_data_key:
            yield no_data_key(number, service, likely_directories(service.unit))


def likely_directories(unit: str) -> list[str]:
    """Return the directories that look like a unit's data, but none inside another. Blocks."""
    found: set[Path] = set()
    for shown in units.show(unit, "User", "StateDirectory", *_PATH_KEYS):
        # systemd makes these at the first start.
        found |= {STATE / name for name in units.words(shown["StateDirectory"])}
        found |= {it for it in _named_by(unit, shown) if _may_be_data(it) and os.path.isdir(it)}
    return sorted(str(each) for each in found if found.isdisjoint(each.parents))


def _named_by(unit: str, shown: units.Shown) -> Iterator[Path]:
    """Yield the paths that a unit names, or that bear its name, its package's or its user's."""
    for key in _PATH_KEYS:
        yield from (Path(each.lstrip("!+-")) for each in units.words(shown[key]))
    name = unit.removesuffix(".service").partition("@")[0]
    yield STATE / name
    yield STATE / re.split(r"[-_.]", name)[0]
    yield from (STATE / each for each in package_of(unit).directory_names)
    if user := shown["User"]:
        yield STATE / user
        with suppress(KeyError):
            yield Path(pwd.getpwnam(user).pw_dir)


def _may_be_data(path: Path) -> bool:
    return STATE in path.parents or any(map(path.is_relative_to, DATA_PLACES))
