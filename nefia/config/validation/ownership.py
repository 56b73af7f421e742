"""Whether root alone decides what root runs: owners and modes of the files that say it (SPEC 1).

A file is as safe as the way to it: whoever may write into a directory above it can put another in
its place. So every directory and link that a look-up passes is looked at too, as sshd does.
"""

from __future__ import annotations

import errno
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path

from nefia.config.schema.services import WireguardConfig
from nefia.config.schema.top_level import Config, ServiceConfig
from nefia.config.validation.programs import run_by

ROOT = 0
OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
MAX_LINKS = 40
"""As the kernel follows them."""


def why_others_decide(path: Path, *, is_made_by_us: bool = False) -> str | None:
    """Who but root can change what is at `path`, and the command that ends that; None if nobody.

    What does not exist yet is judged by the way to it. Anybody can put it into a directory such as
    /tmp, which matters unless the daemon makes it, and looks then whose it is.
    """
    if not path.is_absolute():
        return f"{path} is another file wherever the daemon is started; write it in full, from / on"
    directory = Path("/"), 0
    try:
        for place, found, is_end in _way_to(path):
            if why := _why_changeable(place, found, is_end=is_end):
                return why
            if stat.S_ISDIR(found.st_mode):
                directory = place, found.st_mode
    except FileNotFoundError:
        where, mode = directory
        if mode & OTHERS_WRITE and not is_made_by_us:
            return f"{path} is not there, and others may put it into {where}; keep it elsewhere"
    except OSError:
        pass  # whoever needs it says so
    return None


def _way_to(path: Path) -> Iterator[tuple[Path, os.stat_result, bool]]:
    """Every directory and link that leads to `path`, and last, with True, what is there.

    Raises OSError where the way ends before.
    """
    place, links = Path("/"), 0
    yield place, place.lstat(), False
    names = [*reversed(path.parts[1:])]
    while names:
        name = names.pop()
        if name == "..":
            place = place.parent
            continue
        found = (place / name).lstat()
        is_link = stat.S_ISLNK(found.st_mode)
        yield place / name, found, not (names or is_link)
        if not is_link:
            place /= name
            continue
        links += 1
        if links > MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
        target = Path(os.readlink(place / name))
        place = Path("/") if target.is_absolute() else place
        names += [part for part in reversed(target.parts) if part != "/"]


def _why_changeable(place: Path, found: os.stat_result, *, is_end: bool) -> str | None:
    if found.st_uid != ROOT:
        whose = f"{place} belongs to the user {_name(found.st_uid)}"
        if stat.S_ISDIR(found.st_mode) and not is_end:  # somebody's home should stay so
            return f"{whose}, who can replace what is in it; keep this in a directory of root's"
        return f"{whose}; chown root {place}"
    mode = stat.S_IMODE(found.st_mode)
    # In a directory such as /tmp nobody can replace what is another's.
    is_sticky = stat.S_ISDIR(found.st_mode) and mode & stat.S_ISVTX and not is_end
    if not mode & OTHERS_WRITE or stat.S_ISLNK(found.st_mode) or is_sticky:
        return None
    return f"{place} may be written by others (mode {mode:04o}); chmod go-w {place}"


def _name(uid: int) -> str:
    import pwd

    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


MADE_BY_THE_DAEMON = ("state_dir", "cluster.data_dir")


def deciding(config: Config) -> Iterator[tuple[str, Path]]:
    """By its key, each file and directory that decides what root runs; the key of the file: ""."""
    if config.path is not None:
        yield "", config.path.absolute()
    yield "state_dir", config.state_dir.absolute()
    yield "cluster.data_dir", config.data_dir.absolute()
    if config.cluster.tls_enabled and config.cluster.tls_ca_file:
        # Who adds an authority can be a member, and a leader has the others run rules and services.
        yield "cluster.tls_ca_file", config.cluster.tls_ca_file.absolute()
    for number, service in enumerate(config.services):
        if isinstance(service, WireguardConfig):
            yield f"services[{number}].config", service.config
        for name, path in _run_as_root(service):
            yield f"services[{number}].{name}", path


def _run_as_root(service: ServiceConfig) -> Iterator[tuple[str, Path]]:
    """Not what it runs as another user: that can do no more than that user."""
    if getattr(service, "user", None) not in (None, "root"):
        return
    for name, word in run_by(service):
        found = word if "/" in word else shutil.which(word)
        if found:  # what is missing may come later, from a directory of the PATH
            yield name, Path(found)
