"""The checks of `kind: compose`. Those that ask Docker import `config.compose` only when needed."""

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from nefia.base.container import is_container
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.data import no_data_key
from nefia.config.validation.findings import Finding, services_of_kind
lazy from nefia.config.compose import builds, named_files
lazy from nefia.config.compose.checks import image_digests, namesakes, obstacles_of
lazy from nefia.config.compose.command import ProjectInvalid
lazy from nefia.config.compose.local_data import directory_of, likely_places
lazy from nefia.config.compose.project import recent_project
lazy from nefia.config.compose.stop_time import needed_seconds, notes_on

_CONTAINERS_FORGET = "A container's own files are wiped at each start, so its data needs a volume"


def check_host(config: Config) -> Iterator[Finding]:
    for number, _ in services_of_kind(config, ComposeConfig):
        keys = (f"services[{number}].kind",)
        if is_container():
            yield Finding(
                keys,
                "nefia runs in a container, from where it cannot fence other containers; install "
                "nefia on the machine itself",
            )
        elif os.geteuid() != 0:
            yield Finding(keys, "needs a daemon that runs as root, since it fences through systemd")


def check_declared(config: Config) -> Iterator[Finding]:
    """Refuse a project without a key for data. Its containers may store data in no volume."""
    for number, service in services_of_kind(config, ComposeConfig):
        if not service.has_data_key:
            yield no_data_key(number, service, likely_places(service), _CONTAINERS_FORGET)


def obstacles(service: ComposeConfig, config: Config) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the project's mistakes, and what this machine lacks for it. Blocks."""
    found = obstacles_of(service)
    return (*found.mistakes, *namesakes(service, config.services)), found.lacks


def advice(config: Config) -> Iterator[str]:
    for _, service in services_of_kind(config, ComposeConfig) if config.cluster.may_lead else ():
        with suppress(ProjectInvalid):  # That is among its obstacles.
            yield from notes_on(service, recent_project(service))


def own_stop_limit(service: ComposeConfig) -> float:
    with suppress(ProjectInvalid):  # That is among its obstacles.
        return needed_seconds(recent_project(service))
    return 0.0


def images(service: ComposeConfig) -> Iterator[tuple[str, object]]:
    return image_digests(service)


def unbuilt(service: ComposeConfig, changed: Collection[str]) -> Iterator[str]:
    return builds.unbuilt(service, changed)


def with_named_files(service: ComposeConfig, may_copy: Callable[[str], bool]) -> ComposeConfig:
    return named_files.with_named_files(service, may_copy)


def compared_files(service: ComposeConfig) -> Iterator[str]:
    """Yield the bind mounts that are read-only, and the directories that images are built from."""
    with suppress(ProjectInvalid):
        project = recent_project(service)
        yield from (each.source for each in project.binds if each.read_only)
        contexts = (part.build.context for part in project.parts.values() if part.build)
        yield from filter(os.path.isabs, contexts)  # The others are URLs.


def data_directory(service: ComposeConfig, name: str, creates: bool) -> str | None:
    return directory_of(service, name, creates)
