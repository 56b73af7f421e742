"""Finds the commands and hooks that start containers, which nothing fences.

The search is best effort. It reads the command and the shell scripts that it names by their full
path, and cannot see what other programs do, or what a variable holds.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from nefia.api.remarks.containers import ContainersNotFenced
from nefia.base.scripts import head_of
from nefia.config.schema.service_base import Origin
from nefia.config.schema.services import ProgramBase
from nefia.config.schema.top_level import Config
from nefia.config.validation.findings import Finding, services_of_kind

STARTING_KEYS = ("run", "on_promote")
MAX_SCRIPT_BYTES = 256 * 1024

_OPTIONS = r"(?:[ \t]+-[^\s;&|]+(?:[ \t]+[^-\s;&|][^\s;&|]*)?){0,20}"
_STARTS_CONTAINERS = re.compile(
    rf"(?<![\w.-])(?:docker|podman|nerdctl)(?:-compose|{_OPTIONS}[ \t]+(?:compose|container))?"
    rf"{_OPTIONS}[ \t]+(?:run|start|restart|up)(?![\w./-])"
)
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_ABSOLUTE_PATH = re.compile(r"""(?<![\w/.])/[^\s;&|()'"<>`]+""")
_SHELL_SCRIPT = re.compile(rb"#!.*\b(?:ba|da)?sh\b")
_NOT_READ = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/proc/", "/sys/")
"""The distribution's scripts have many branches that never run."""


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


def named_scripts(line: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each shell script that a line names by its full path."""
    for path in dict.fromkeys(_ABSOLUTE_PATH.findall(line)):
        if os.path.isfile(path) and not path.startswith(_NOT_READ):
            content = head_of(Path(path), MAX_SCRIPT_BYTES)
            if _SHELL_SCRIPT.match(content):
                yield path, content.decode(errors="replace")


def _unaccepted_lines(service: ProgramBase) -> Iterator[tuple[str, str]]:
    if not service.accept_unfenced:
        yield from ((key, " ".join(getattr(service, key, ()))) for key in STARTING_KEYS)


def starts_containers(script: str) -> bool:
    commands = _COMMENT.sub("", script).replace("\\\n", " ")
    return _STARTS_CONTAINERS.search(commands) is not None
