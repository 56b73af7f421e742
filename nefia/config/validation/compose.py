"""The checks of `kind: compose`. Those that ask Docker import `config.compose` only when needed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress

from nefia.base.container import is_container
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind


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


def obstacles(service: ComposeConfig, config: Config) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the project's mistakes, and what this machine lacks for it. Blocks."""
    from nefia.config.compose.checks import namesakes, obstacles_of

    found = obstacles_of(service)
    return (*found.mistakes, *namesakes(service, config.services)), found.lacks


def advice(config: Config) -> Iterator[str]:
    from nefia.config.compose.advice import notes_on
    from nefia.config.compose.project import ProjectInvalid, recent_project

    for _, service in services_of_kind(config, ComposeConfig) if config.cluster.may_lead else ():
        with suppress(ProjectInvalid):  # That is among its obstacles.
            yield from notes_on(service, recent_project(service))


def images(service: ComposeConfig) -> Iterator[tuple[str, object]]:
    from nefia.config.compose.checks import image_digests

    return image_digests(service)
