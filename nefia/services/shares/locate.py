"""Finds the mounted file systems behind a service's `shared_data`, and says what each needs."""

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from attrs import frozen

import nefia
from nefia.config import Config, ServiceConfig
from nefia.config.data_places import places_of
from nefia.guard.ipc import Share
from nefia.linux import mounts
from nefia.linux.mounts import NFS_TYPES, Mount

SMB_TYPES = ("cifs", "smb3")
OF_SYSTEM = ("/", "/usr", "/etc", sys.executable, nefia.__file__)
"""If a gate held these up, nefia could never open or remove it again."""


@frozen
class Found:
    """A share, and whether its client would deliver an old leader's writes after a cut."""

    share: Share
    needs_gate: bool = False
    """It would, and nothing in its mount keeps the share fence from preventing that."""
    why_exposed: str = ""
    """It would, and the share fence cannot prevent that for this reason."""


def own_paths(config: Config) -> list[Path]:
    """Return the places of nefia's configuration and state."""
    return [each for each in (config.path, config.state_dir, config.data_dir) if each]


def shares_of(service: ServiceConfig, own: Iterable[Path]) -> list[Found]:
    """`own` is from `own_paths`. Blocks. Raises OSError and InvalidConfiguration."""
    paths = (each.path for each in places_of([service]) if each.is_shared)
    return [*dict.fromkeys(found for each in paths if (found := share_at(each, own)))]


def share_at(path: str, own: Iterable[Path]) -> Found | None:
    """Return None for the machine's own disk, which no other machine mounts. Blocks.

    Raises OSError.
    """
    mount = mounts.mount_of(path)
    if mount.kind not in NFS_TYPES and mounts.is_on_own_disk(path):
        return None
    # A server that squashes root may refuse either directory.
    share = Share(mount.point, next(filter(_can_open, (mount.point, path)), ""))
    if mount.kind in SMB_TYPES:
        return Found(share, why_exposed="the kernel cannot discard the pending writes of CIFS")
    if mount.kind not in NFS_TYPES:
        return Found(share)
    reason = _why_no_gate(mount, own)
    return Found(share, needs_gate=not reason, why_exposed=reason)


def _can_open(directory: str) -> bool:
    with suppress(PermissionError):
        os.close(os.open(directory, os.O_RDONLY))
        return True
    return False


def _why_no_gate(mount: Mount, own: Iterable[Path]) -> str:
    if (transport := mount.option("proto")) not in ("tcp", "tcp6"):
        return f"it is mounted with proto={transport}, and only TCP can be fenced"
    for path in (*OF_SYSTEM, *map(str, own)):
        with suppress(FileNotFoundError):
            other = mounts.mount_of(path)
            if other.kind in NFS_TYPES and other.option("addr") == mount.option("addr"):
                return f"its server also has {path}, which nefia needs during a cut"
    return ""
