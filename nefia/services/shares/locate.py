"""Finds the mounted file systems behind a service's `shared_data`."""

import os
from contextlib import suppress

from nefia.config import ServiceConfig
from nefia.config.data_places import places_of
from nefia.guard.ipc import Share
from nefia.linux import mounts
from nefia.services.data.directories import is_on_own_disk


def shares_of(service: ServiceConfig) -> tuple[Share, ...]:
    """Blocks. Raises OSError and InvalidConfiguration."""
    paths = (each.path for each in places_of([service]) if each.is_shared)
    return tuple(dict.fromkeys(filter(None, map(share_at, paths))))


def share_at(path: str) -> Share | None:
    """Return None for the machine's own disk, which no other machine mounts. Blocks.

    Raises OSError.
    """
    mount = mounts.mount_of(path)
    if mount.kind not in mounts.NFS_TYPES and is_on_own_disk(path):
        return None
    # A server that squashes root may refuse either directory.
    return Share(mount.point, next(filter(_can_open, (mount.point, path)), ""))


def _can_open(directory: str) -> bool:
    with suppress(PermissionError):
        os.close(os.open(directory, os.O_RDONLY))
        return True
    return False
