"""Finds the commands and hooks that start containers, which nothing fences.

The search is best effort. It reads the command and the shell scripts that it names by their full
path, and cannot see what other programs do, or what a variable holds.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from nefia.api.remarks.containers import ContainersNotFenced
from nefia.config.schema.service_base import Origin
from nefia.config.schema.services import ProgramBase
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind
from nefia.config.validation.hook_sandbox import named_scripts

STARTING_KEYS = ("run", "on_promote")

_OPTIONS = r"(?:[ \t]+-[^\s;&|]+(?:[ \t]+[^-\s;&|][^\s;&|]*)?){0,20}"
_STARTS_CONTAINERS = re.compile(
    rf"(?<![\w.-])(?:docker|podman|nerdctl)(?:-compose|{_OPTIONS}[ \t]+(?:compose|container))?"
    rf"{_OPTIONS}[ \t]+(?:run|start|restart|up)(?![\w./-])"
)
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)


def check_containers(config: Config) -> Iterator[Finding]:
    """Refuse a command that itself starts containers.

    Its scripts are not read here. An edit of one must not keep the daemon from starting.
    """
    for number, service in services_of_kind(config, ProgramBase):
        if service.origin is Origin.CARRIED_OVER:
            continue
        for key, line in _unaccepted_lines(service):
            if starts_containers(line):
                refusal = str(ContainersNotFenced(service.name, key))
                yield Finding((f"services[{number}].{key}",), refusal)


def unfenced_containers(service: ProgramBase) -> Iterator[ContainersNotFenced]:
    """Yield a fault for each command that starts containers, or whose script does. Blocks."""
    for key, line in _unaccepted_lines(service):
        scripts = [line, *(text for _, text in named_scripts(line))]
        if any(map(starts_containers, scripts)):
            yield ContainersNotFenced(service.name, key)


def _unaccepted_lines(service: ProgramBase) -> Iterator[tuple[str, str]]:
    if not service.accept_unfenced:
        yield from ((key, " ".join(getattr(service, key, ()))) for key in STARTING_KEYS)


def starts_containers(script: str) -> bool:
    commands = _COMMENT.sub("", script).replace("\\\n", " ")
    return _STARTS_CONTAINERS.search(commands) is not None
