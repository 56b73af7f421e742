"""Asks dpkg where the package of a unit keeps its configuration. Every function blocks.

Debian's knot.service does not name /etc/knot/knot.conf, but its package does. A machine without
dpkg, and a unit that no package has brought, have an empty answer.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path, PurePath

from attrs import frozen

DATABASE = Path("/var/lib/dpkg")
UCF_HASHES = Path("/var/lib/ucf/hashfile")
"""ucf notes there what it has installed, as dpkg does for a conffile: ucf(1)."""
ETC = PurePath("/etc")
UNIT_DIRECTORIES = ("/lib/systemd/system", "/usr/lib/systemd/system")
ASK_SECONDS = 20.0
MAX_REMEMBERED = 256


@frozen
class Package:
    names: frozenset[str] = frozenset()
    """Its own name, that of its source, and those of its units."""
    configuration: tuple[str, ...] = ()
    """Its own directories and files in /etc. Some may not exist."""
    installed: tuple[tuple[str, str], ...] = ()
    """The path and the MD5 sum of each file that any package has put there."""

    @property
    def directory_names(self) -> set[str]:
        """The names that its other directories may have. bind9 has /etc/bind and /var/lib/bind."""
        paths = map(PurePath, self.configuration)
        return {*self.names, *(each.name for each in paths if each.parent == ETC)}


def package_of(unit: str) -> Package:
    try:
        return _package_of(unit, (DATABASE / "status").stat().st_mtime_ns)
    except OSError, subprocess.SubprocessError:
        return Package()


@lru_cache(MAX_REMEMBERED)
def _package_of(unit: str, _stamp: int) -> Package:
    file = re.sub(r"@.*\.", "@.", unit)  # An instance has its template's file.
    script = f"{ETC}/init.d/{unit.removesuffix('.service')}"
    places = [*(f"{each}/{file}" for each in UNIT_DIRECTORIES), script]
    name = min((it for owners in _owners_of(places).values() for it in owners), default="")
    if not name:
        return Package()
    sources, sums = _sources_and_sums()
    listed = [PurePath(it) for it in _ask("--listfiles", name) if it.startswith("/")]
    unit_names = (it.stem.removesuffix("@") for it in listed if it.suffix == ".service")
    names = frozenset({name, sources.get(name, name), *unit_names})

    conffiles = [it for it in listed if str(it) in sums and _is_for_itself(it)]
    own = {*map(str, conffiles)}
    # MariaDB shares /etc/mysql with another package, and memcached.conf is made at installation.
    own |= {f"{ETC}/{it}{end}" for it in names - {"systemd"} for end in ("", ".conf", ".d")}
    # Many packages put a file into /etc/default, but only those of OpenLDAP into /etc/ldap.
    tops = {f"{ETC}/{it.relative_to(ETC).parts[0]}" for it in conffiles}
    for top, owners in _owners_of(sorted(tops)).items():
        if all(sources.get(each) == sources.get(name) for each in owners):
            own.add(top)
    configuration = tuple(sorted(it for it in own if not _is_below(it, own - {it})))
    installed = sorted(it for it in sums.items() if _is_below(it[0], {*configuration}))
    return Package(names, configuration, tuple(installed))


def _is_for_itself(conffile: PurePath) -> bool:
    """One in /etc/logrotate.d, /etc/cron.daily or /etc/network/if-up.d is for another program."""
    return conffile.is_relative_to(ETC) and "." not in "".join(conffile.relative_to(ETC).parts[:-1])


def _is_below(path: str, tops: set[str]) -> bool:
    return path in tops or not tops.isdisjoint(map(str, PurePath(path).parents))


def _owners_of(paths: list[str]) -> dict[str, list[str]]:
    """Return the packages that have each of these paths, without their architectures."""
    found = {}
    for line in _ask("--search", *paths) if paths else ():
        owners, _, path = line.partition(": ")
        if path in paths and not owners.startswith(("diversion ", "local diversion ")):
            found[path] = [each.partition(":")[0] for each in owners.split(", ")]
    return found


def _sources_and_sums() -> tuple[dict[str, str], dict[str, str]]:
    """Return the source of each package, and the MD5 sum of each conffile as it was installed."""
    sources = {}
    sums = dict(_sums_of_ucf())
    for line in _ask("--show", r"--showformat=${Package} ${source:Package}\n${Conffiles}\n"):
        if conffile := re.fullmatch(r" (/.*/.*) ([0-9a-f]{32})( obsolete)?", line):
            sums[conffile[1]] = conffile[2]
        elif package := re.fullmatch(r"(\S+) (\S+)", line):
            sources[package[1]] = package[2]
    return sources, sums


def _sums_of_ucf() -> Iterator[tuple[str, str]]:
    with suppress(OSError):
        for line in os.fsdecode(UCF_HASHES.read_bytes()).splitlines():
            md5, _, path = line.partition("  ")
            yield path, md5


def _ask(*arguments: str) -> list[str]:
    """Raises OSError and SubprocessError. The exit code 1 only says that a path is unknown."""
    argv = ("dpkg-query", f"--admindir={DATABASE}", *arguments)
    environment = os.environ | {"LC_ALL": "C"}
    done = subprocess.run(argv, capture_output=True, timeout=ASK_SECONDS, env=environment)
    if done.returncode != 1:
        done.check_returncode()
    return os.fsdecode(done.stdout).splitlines()
