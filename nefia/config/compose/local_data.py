"""Finds the data of a project that a failover would leave behind.

Each machine has volumes of its own. A database in one of them would go on from an old or an empty
copy on the next leader, and nothing would look wrong. So the operator has to accept each such
place.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import NamedTuple

from nefia.config.compose import engine
from nefia.config.compose.project import Part, Project, Volume

SHARED_OR_VOLATILE = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs"})
"""The file systems with which Docker's driver `local` keeps nothing on the machine's disk."""


class LocalData(NamedTuple):
    """A place that a container can write to, and that stays on its machine."""

    name: str
    """What accepts it in `accept_local_data`."""
    description: str


def local_data(project: Project) -> list[LocalData]:
    """Raises DockerFailed. An image that is missing hides its own volumes until it is pulled."""
    found = (each for name in project.parts for each in _of_part(project, name))
    return list({each.name: each for each in found}.values())


def _of_part(project: Project, name: str) -> Iterator[LocalData]:
    part = project.parts[name]
    for mount in part.volumes:
        if mount.read_only:
            continue
        if mount.type == "bind":
            yield LocalData(mount.source, f"the bind mount {mount.source} of {name}")
        elif mount.type == "volume" and not mount.source:
            yield LocalData(f"{name}:{mount.target}", f"the volume of {name} at {mount.target}")
        elif mount.type == "volume" and _is_local(project.volumes.get(mount.source, Volume())):
            yield LocalData(mount.source, f"the volume {mount.source} of {name}")
    image = project.image_of(name)
    found = engine.image(image)
    declared = found.config.volumes if found and found.config else None
    for target in sorted({*map(os.path.normpath, declared or ())} - _targets_of(part)):
        yield LocalData(f"{name}:{target}", f"the volume that {image} declares at {target}")


def _targets_of(part: Part) -> set[str]:
    """Return the paths in the container at which the file mounts something."""
    in_memory = [part.tmpfs] if isinstance(part.tmpfs, str) else part.tmpfs
    targets = [each.partition(":")[0] for each in in_memory]
    targets += [mount.target for mount in part.volumes]
    return set(map(os.path.normpath, targets))


def _is_local(volume: Volume) -> bool:
    """Compose uses a volume that exists as it is, whatever the file says of it."""
    driver = volume.driver
    options = volume.driver_opts
    if volume.name and (existing := engine.get(engine.ExistingVolume, f"/volumes/{volume.name}")):
        driver = existing.driver
        options = existing.options or {}
    return driver in ("", "local") and options.get("type") not in SHARED_OR_VOLATILE
