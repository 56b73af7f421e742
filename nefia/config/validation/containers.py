"""Finds the commands and hooks that start containers through Docker.

The search is best effort. It reads the command and the shell scripts that it names by their full
path, and cannot see what other programs do, or what a variable holds.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from nefia.api.remarks.containers import ContainersNotFenced
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.hook_sandbox import named_scripts

STARTING_KEYS = ("run", "on_promote")

_OPTIONS = r"(?:[ \t]+-[^\s;&|]+(?:[ \t]+[^-\s;&|][^\s;&|]*)?){0,20}"
_STARTS_CONTAINERS = re.compile(
    rf"(?<![\w.-])docker(?:-compose|{_OPTIONS}[ \t]+(?:compose|container))?"
    rf"{_OPTIONS}[ \t]+(?:run|start|restart|up)(?![\w./-])"
)
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)


def unfenced_containers(services: Iterable[ServiceConfig]) -> list[ContainersNotFenced]:
    """Return a notice for each service that starts containers. Blocks on the disk."""
    found = []
    for service in services:
        for key in STARTING_KEYS:
            line = " ".join(getattr(service, key, ()))
            scripts = [line, *(text for _, text in named_scripts(line))]
            if any(map(_starts_containers, scripts)):
                found.append(ContainersNotFenced(service.name, key))
    return found


def _starts_containers(script: str) -> bool:
    commands = _COMMENT.sub("", script).replace("\\\n", " ")
    return _STARTS_CONTAINERS.search(commands) is not None
