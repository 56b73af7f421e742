"""Says why a project cannot run on this machine.

A *mistake* is in the project or in how Docker is set up, and `config check` refuses it. A *lack*,
such as an image that is yet to be pulled, is only noted there. A push is refused for either, and
either makes the node ineligible.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from attrs import frozen

from nefia.base.text import listed
from nefia.config.compose import engine
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.local_data import local_data
from nefia.config.compose.project import Project, ProjectInvalid, read_project, recent_project
from nefia.config.schema.compose import SOCKET, ComposeConfig, dot_env
from nefia.config.validation.hidden_homes import HIDDEN_FROM_DAEMON

INFO_SECONDS = 60
"""For how long Docker's settings are remembered. To tell them, it starts several programs."""
WHERE_STATE_BELONGS = (
    "Keep state in a database or on a network volume outside these machines, and mount what is "
    "only read with :ro"
)


@frozen
class Obstacles:
    """What keeps one project from running here. Each is a sentence without its full stop."""

    mistakes: tuple[str, ...] = ()
    lacks: tuple[str, ...] = ()

    def __iter__(self) -> Iterator[str]:
        return iter((*self.mistakes, *self.lacks))


def obstacles_of(service: ComposeConfig, *, is_fresh: bool = True) -> Obstacles:
    """Read the project, and judge it. Unless it `is_fresh`, an earlier reading may be used."""
    try:
        project = read_project(service) if is_fresh else recent_project(service)
    except ProjectInvalid as error:
        return Obstacles(mistakes=(f"{service.name} cannot run: {error}",))
    return judge(service, project)


def judge(service: ComposeConfig, project: Project) -> Obstacles:
    mistakes = [*_own_cgroups(service, project), *_unset_variables(service, project)]
    try:
        lacks = [*_missing_images(service, project), *_missing_paths(service, project)]
        mistakes += _unsuitable_docker(service)
        mistakes += _unaccepted_data(service, project)
    except DockerFailed as error:
        lacks = [f"{service.name} cannot run: {error}"]
    return Obstacles(tuple(mistakes), tuple(lacks))


def namesakes(service: ComposeConfig, services: Sequence[object]) -> Iterator[str]:
    """Name each earlier service whose project has the same name. For Compose, the two are one."""
    for other in services[: services.index(service)]:
        with suppress(ProjectInvalid):
            name = recent_project(service).name
            if isinstance(other, ComposeConfig) and recent_project(other).name == name:
                yield (
                    f"the projects of {other.name} and {service.name} are both named {name}, so "
                    f"each would stop the other; give {service.file} a name: of its own"
                )


def _own_cgroups(service: ComposeConfig, project: Project) -> Iterator[str]:
    for name, part in project.parts.items():
        if part.cgroup_parent:
            yield (
                f"{name} in {service.file} has a cgroup_parent, but nefia has to set that to fence "
                "it; take the key out"
            )


def _unset_variables(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Compose puts in empty text, which may become a password or the path of a volume."""
    if project.unset:
        yield (
            f"{service.file} uses {listed(project.unset)} without a value; set that in "
            f"{dot_env(service.file)}, with a line such as {project.unset[0]}= if it is to be empty"
        )


def _unsuitable_docker(service: ComposeConfig) -> Iterator[str]:
    info = _info(period=int(time.monotonic() / INFO_SECONDS))
    cannot = f"nefia could not fence {service.name}"
    if any("rootless" in each for each in info.security_options or ()):
        yield f"{cannot} under rootless Docker; run Docker as root"
    elif info.buildah_version:
        yield f"{cannot}, since {SOCKET} is Podman's; run a Quadlet as kind: systemd"
    elif info.cgroup_version != "2":
        yield f"{cannot} without cgroup v2; boot with systemd.unified_cgroup_hierarchy=1"
    elif (driver := info.cgroup_driver) != "systemd":
        yield (
            f"{cannot} under Docker's cgroup driver {driver}; put "
            '"exec-opts": ["native.cgroupdriver=systemd"] into /etc/docker/daemon.json, and '
            "restart Docker"
        )


@lru_cache(1)
def _info(period: int) -> engine.Info:
    return engine.get(engine.Info, "/info") or engine.Info()


def _missing_images(service: ComposeConfig, project: Project) -> Iterator[str]:
    builders = {project.image_of(name): name for name, part in project.parts.items() if part.build}
    for image in project.images:
        if engine.image(image) is None:
            builder = builders.get(image)
            remedy = project.command("build", builder) if builder else f"docker pull {image}"
            yield f"{service.name} needs the image {image}, which this machine lacks; run {remedy}"


def _missing_paths(service: ComposeConfig, project: Project) -> Iterator[str]:
    """Docker would mount an empty directory in place of each, and report no error."""
    for path in project.paths_read:
        is_hidden = any(map(Path(path).is_relative_to, HIDDEN_FROM_DAEMON))
        if not is_hidden and not os.path.exists(path):
            yield (
                f"{service.name} mounts {path}, which this machine lacks; put it on each server, "
                "or list it under the service's files:"
            )


def _unaccepted_data(service: ComposeConfig, project: Project) -> Iterator[str]:
    accepted = {os.path.normpath(each) for each in service.accept_local_data}
    found = [each for each in local_data(project) if each.name not in accepted]
    if found:
        names = [*service.accept_local_data, *(each.name for each in found)]
        yield (
            f"{service.name} writes to {listed([each.description for each in found])}. That data "
            "does not move: after a failover, it would be old or missing. "
            f"{WHERE_STATE_BELONGS}. If it may be lost, as a cache may, give the service "
            f"accept_local_data: {json.dumps(names)}"
        )


def image_digests(service: ComposeConfig) -> Iterator[tuple[str, object]]:
    """Yield each image that is here, named with its architecture, and what tells it from another.

    An image's ID would not do, since Docker's two image stores give one image different IDs.
    """
    with suppress(ProjectInvalid, DockerFailed):
        project = recent_project(service)
        for image in project.images:
            if found := engine.image(image):
                layers = (found.root_fs or {}).get("Layers")
                yield f"{image} for {found.architecture}", (found.created, layers)
