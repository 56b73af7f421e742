"""Finds the data of a project that a failover would leave behind.

Each machine has volumes of its own. A database in one of them would go on from an old or an empty
copy on the next leader, and nothing would look wrong. So the operator has to declare each such
place, in `data`, `shared_data` or `accept_local_data`.
"""

import json
import os
from collections.abc import Iterator
from pathlib import PurePath
from typing import NamedTuple

from nefia.base.errors import InvalidConfiguration
from nefia.base.text import listed
from nefia.config.compose import engine
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.keys import is_engine_socket
from nefia.config.compose.project import Part, Project, Volume, recent_project
from nefia.config.schema.compose import ComposeConfig

SHARED_OR_VOLATILE = frozenset({"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "tmpfs"})
"""The file systems with which Docker's driver `local` keeps nothing on the machine's disk."""


class LocalData(NamedTuple):
    """A volume or a writable bind mount, whose content stays on its machine."""

    name: str
    """What declares it."""
    description: str


def undeclared(service: ComposeConfig, project: Project) -> list[LocalData]:
    """Raises DockerFailed. An image that is missing hides its own volumes until it is pulled."""
    found = [each for name in project.parts for each in _of_part(project, name)]
    by_name = {each.name: each for each in found}
    return [each for each in by_name.values() if not _is_declared(service, each.name)]


def likely_places(service: ComposeConfig) -> list[str]:
    """Return the names of the `undeclared` places, or none if they cannot be found out. Blocks."""
    try:
        return [each.name for each in undeclared(service, recent_project(service))]
    except ProjectInvalid, DockerFailed:
        return []


def _is_declared(service: ComposeConfig, name: str) -> bool:
    return any(_covers(declared, name) for declared in service.declared.places)


def _covers(declared: str, name: str) -> bool:
    """A directory also covers the mounts below it."""
    if os.path.isabs(declared):
        return PurePath(name).is_relative_to(os.path.normpath(declared))
    return os.path.normpath(declared) == name


def refusal(service: ComposeConfig, found: list[LocalData]) -> str:
    """Return the sentence that refuses `undeclared` data."""
    accepted = [*service.declared.accept_local_data, *(each.name for each in found)]
    return (
        f"{service.name} keeps data in {listed([each.description for each in found])}. That data "
        "does not move: after a failover, it would be old or missing. Keep it in a database or on "
        "a network volume outside these machines, or name it in the service: under data: to run "
        "only on one machine, or under shared_data: if all machines mount it. If it may be lost, "
        "as a cache may, give the service "
        f"accept_local_data: {json.dumps(accepted, ensure_ascii=False)}"
    )


def _of_part(project: Project, name: str) -> Iterator[LocalData]:
    part = project.parts[name]
    for mount in part.volumes:
        source = mount.source
        if mount.type == "bind" and not mount.read_only and not is_engine_socket(source):
            yield LocalData(os.path.normpath(source), f"the bind mount {source} of {name}")
        elif mount.type == "volume" and not source:
            target = os.path.normpath(mount.target)
            yield LocalData(f"{name}:{target}", f"the volume of {name} at {target}")
        elif mount.type == "volume" and _is_local(_as_used(project.volumes.get(source, Volume()))):
            yield LocalData(source, f"the volume {source} of {name}")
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


def _as_used(volume: Volume) -> Volume:
    """Only Docker knows the options of an external volume. Raises DockerFailed."""
    existing = engine.volume(volume.name) if volume.external else None
    if existing is None:
        return volume
    return Volume(volume.name, existing.driver, existing.options or {}, external=True)


def _is_local(volume: Volume) -> bool:
    return volume.driver == "local" and volume.driver_opts.get("type") not in SHARED_OR_VOLATILE


def changed_volumes(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Name each volume that exists with other options than the file's. Raises DockerFailed.

    Compose would use it as it is. After a move to a new file server, each machine that has led
    before would go on with the old one. The options are never shown, since CIFS has its password
    there.
    """
    for key, volume in project.volumes.items():
        existing = None if volume.external else engine.volume(volume.name)
        if existing is None:
            continue
        has_driver = existing.driver.removesuffix(":latest") == volume.driver.removesuffix(
            ":latest"
        )
        # A plugin's volume has no options here if another machine has made it.
        are_known = existing.driver == "local" or existing.options
        has_options = not are_known or (existing.options or {}) == volume.driver_opts
        if not (has_driver and has_options):
            yield (
                f"the volume {key} of {service.name} exists on this machine as {volume.name}, with "
                f"another driver or other options than in {service.file}, and Docker would go on "
                "using those; give the volume a new name in that file, so that each machine makes "
                "it again"
            )


def wrong_names(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Yield why a name in `data` or `shared_data` has no directory. Raises DockerFailed."""
    for name in (*service.declared.data, *service.declared.shared_data):
        try:
            if not os.path.isabs(name):
                _volume_named(service, project, name)
        except InvalidConfiguration as error:
            yield error.message


def _volume_named(service: ComposeConfig, project: Project, name: str) -> Volume | None:
    """Return the volume with a directory to verify, if one is needed. Raises InvalidConfiguration.

    A share that Docker mounts needs none, since a container does not start without it.
    """
    if name not in project.volumes:
        raise InvalidConfiguration(
            f"{service.name} declares the data {name}, but no container mounts a volume of that "
            f"name; use a key of volumes: in {service.file}, which an anonymous volume has to get "
            "first, or the absolute path of a bind mount"
        )
    volume = _as_used(project.volumes[name])
    if not _is_local(volume):
        if name in service.declared.data:
            raise InvalidConfiguration(
                f"the volume {name} of {service.name} is not on the disk of one machine; take it "
                "out of data:"
            )
        return None
    if "device" in volume.driver_opts and not volume.bound_path:
        raise InvalidConfiguration(
            f"Docker mounts the volume {name} of {service.name} only while it is in use, so nefia "
            "cannot verify its data; mount the device on the machine, and use a bind mount"
        )
    return volume


def directory_of(service: ComposeConfig, name: str, creates: bool) -> str | None:
    """Return the directory of a name in a key for data. Raises InvalidConfiguration.

    The directory of a volume that this machine lacks does not exist, unless this `creates` it.
    None means that there is nothing to verify.
    """
    if os.path.isabs(name):
        return os.path.normpath(name)
    try:
        project = recent_project(service)
        try:
            volume = _volume_named(service, project, name)
        except InvalidConfiguration:
            if name in service.declared.accept_local_data:
                return None  # No other service can have declared such a volume as its data.
            raise
        if volume is None:
            return None
        if volume.bound_path:
            return volume.bound_path
        if creates and not volume.external and engine.volume(volume.name) is None:
            # Compose warns of a volume without its labels.
            labels = {"com.docker.compose.project": project.name, "com.docker.compose.volume": name}
            settings = {"Name": volume.name, "DriverOpts": volume.driver_opts}
            engine.post("/volumes/create", settings | {"Labels": volume.labels | labels})
        return os.path.join(engine.info().root, "volumes", volume.name, "_data")
    except (ProjectInvalid, DockerFailed) as error:
        message = f"the volume {name} of {service.name} cannot be found: {error}"
        raise InvalidConfiguration(message) from None
