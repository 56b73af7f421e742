"""Says why a project cannot run on this machine.

A *mistake* is in the project or in how Docker is set up, and `config check` refuses it. A *lack*,
such as an image that is yet to be pulled, is only noted there. A push is refused for either, and
either makes the node ineligible.
"""

import base64
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from attrs import evolve, frozen

from nefia.base.text import format_size, listed
from nefia.config.compose import engine, health, keys, local_data, resolved
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.lacks import lacks_of
from nefia.config.compose.named_files import defining_files
from nefia.config.compose.project import Project, read_project, recent_project
from nefia.config.schema.compose import SOCKET, ComposeConfig, dot_env
from nefia.config.validation.root_only import why_not_root_only

MAX_PROJECT_BYTES = 120 * 1024
"""The guard gets a project in one message. The rest of that is for what a start adds."""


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
    found = judge(service, project)
    mistakes = (*found.mistakes, *_too_large(service, project))
    if is_fresh and not mistakes:  # It asks Compose again, which is too slow for a repeated check.
        mistakes = tuple(resolved.why_misread(service, project))
    return evolve(found, mistakes=mistakes)


def judge(service: ComposeConfig, project: Project) -> Obstacles:
    mistakes = [
        *_files_of_others(service),
        *_own_cgroups(service, project),
        *_unset_variables(service, project),
        *_external_contents(service, project),
        *keys.unsupported(service, project),
        *keys.unfenced(service, project),
    ]
    try:
        lacks = [*lacks_of(service, project)]
        mistakes += _unsuitable_docker(service)
        mistakes += health.late_checks(service, project)
        mistakes += local_data.changed_volumes(service, project)
        mistakes += local_data.wrong_names(service, project)
        if undeclared := local_data.undeclared(service, project):
            mistakes.append(local_data.refusal(service, undeclared))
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


def _files_of_others(service: ComposeConfig) -> Iterator[str]:
    """Whoever defines a part can mount any file of the machine into it."""
    for path in defining_files(service):
        if why := why_not_root_only(Path(path)):
            yield f"another user can choose what {service.name} runs as root, since {why}"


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
    info = engine.info()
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


def _external_contents(service: ComposeConfig, project: Project) -> Iterator[str]:
    for content in project.contents:
        if content.external:
            yield (
                f"the secret or config {content.name} in {service.file} is external, which only "
                "Swarm supports; give it a file:"
            )


def _too_large(service: ComposeConfig, project: Project) -> Iterator[str]:
    compressed = base64.b64encode(zlib.compress(msgspec.json.encode(project.model)))
    rest = msgspec.json.encode([service, project.secrets, project.variables])
    if (size := len(compressed) + len(rest)) > MAX_PROJECT_BYTES:
        yield (
            f"the project of {service.name} takes {format_size(size)} with its variables and "
            f"secrets, and nefia can start at most {format_size(MAX_PROJECT_BYTES)}; mount long "
            "values as files, or split the project"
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
