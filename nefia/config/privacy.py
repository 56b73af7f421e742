"""Keeps nefia.yaml from other users, since it holds the passwords of `env`."""

import grp
import os
import stat
from contextlib import suppress
from pathlib import Path

from nefia.api.remarks.config_file import ConfigNotPrivate
from nefia.base.atomic_files import write_atomically
from nefia.base.places import state_dir_pointer
from nefia.config.schema.top_level import Config

OWNER_ONLY = 0o600
OWNER_AND_GROUP = 0o640
POINTER_MODE = 0o644


def keep_private(config: Config) -> ConfigNotPrivate | None:
    """Let only its owner and `admin_group` read the file. Return a warning if all still can.

    A file that only its owner can read stays so. Blocks.
    """
    if config.path is None or not os.path.isfile(config.path):
        return None
    try:
        # The pointer goes first. Without it, a service of another user would lose its daemon.
        _write_pointer(config.path, config.state_dir)
        _close(config.path, config.admin_group)
    except OSError as error:
        with suppress(OSError):
            if config.services and config.path.stat().st_mode & stat.S_IROTH:
                return ConfigNotPrivate(str(config.path.absolute()), error.strerror or "")
    return None


def _write_pointer(path: Path, state_dir: Path) -> None:
    pointer = state_dir_pointer(path)
    content = os.fsencode(state_dir.absolute())
    with suppress(FileNotFoundError):
        if pointer.read_bytes() == content:
            return
    write_atomically(pointer, content, POINTER_MODE)


def _close(path: Path, admin_group: str | None) -> None:
    found = path.stat()
    if not found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    if admin_group is None:
        path.chmod(OWNER_ONLY)
        return
    try:
        group_id = grp.getgrnam(admin_group).gr_gid
    except KeyError:  # The group was deleted after the start.
        path.chmod(OWNER_ONLY)
        return
    if found.st_gid != group_id or stat.S_IMODE(found.st_mode) != OWNER_AND_GROUP:
        os.chown(path, -1, group_id)
        path.chmod(OWNER_AND_GROUP)
