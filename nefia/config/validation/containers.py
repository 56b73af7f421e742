"""Finds the commands and hooks that start containers or systemd units, which nothing fences.

The search is best effort. It reads the command and the shell scripts that it names, and cannot
see what other programs do, or what a variable holds.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from nefia.api.remarks.containers import ContainersNotFenced, UnitNotFenced
from nefia.api.remarks.remark import KeyMissing
from nefia.base.scripts import head_of
from nefia.base.search_path import SearchPath
from nefia.config.environment import search_path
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
_STARTS_UNIT = re.compile(r"(?<![\w.-])systemctl(?:[ \t]+-\S+)*[ \t]+start(?![\w./-])")
_DETACHED_SYSTEMD_RUN = re.compile(r"(?<![\w.-])systemd-run[ \t](?!.*(?:--wait|--pipe))")
_COMMENT = re.compile(r"^[ \t]*#.*", re.MULTILINE)
_WORD = re.compile(r"""[^\s;&|()'"<>`=]+""")
_SHELL_SCRIPT = re.compile(rb"#!.*\b(?:ba|da)?sh\b")
_NOT_READ = ("/bin/", "/sbin/", "/usr/bin/", "/usr/sbin/", "/proc/", "/sys/")
"""The distribution's scripts have many branches that never run."""


def check_containers(config: Config) -> Iterator[Finding]:
    """Refuse a command that itself starts containers or a unit.

    Its scripts are a fact of the machine, since an edit must not keep the daemon from starting.
    """
    for number, service in services_of_kind(config, ProgramBase):
        if service.origin is Origin.CARRIED_OVER:
            continue
        for key, line in _unaccepted_lines(service):
            for fault in _faults(service, key, line):
                yield Finding((f"services[{number}].{key}",), str(fault))


def in_new_services(config: Config) -> Iterator[KeyMissing]:
    """Yield the faults for which commands refuse this machine's scripts. Blocks."""
    for _, service in services_of_kind(config, ProgramBase) if config.cluster.may_lead else ():
        if service.origin is not Origin.CARRIED_OVER:
            yield from unfenced_containers(service)


def unfenced_containers(service: ProgramBase) -> Iterator[KeyMissing]:
    """Yield a fault for each command that starts such things, or whose script does. Blocks."""
    for key, line in _unaccepted_lines(service):
        scripts = [line, *_named_scripts(line, search_path(service, key))]
        yield from _faults(service, key, "\n".join(scripts))


def _named_scripts(line: str, search: SearchPath) -> Iterator[str]:
    """Yield the text of each shell script that a line names, also in its directory or its PATH."""
    words = _WORD.findall(line)
    paths = [*map(search.located, words), *filter(None, map(search.find, words[:1]))]
    for path in dict.fromkeys(paths):
        if os.path.isabs(path) and not path.startswith(_NOT_READ):
            content = head_of(Path(path), MAX_SCRIPT_BYTES)
            if _SHELL_SCRIPT.match(content):
                yield content.decode(errors="replace")


def _unaccepted_lines(service: ProgramBase) -> Iterator[tuple[str, str]]:
    for key in () if service.accept_unfenced else STARTING_KEYS:
        if argv := getattr(service, key, ()):
            yield key, " ".join(argv)


def _faults(service: ProgramBase, key: str, script: str) -> Iterator[KeyMissing]:
    commands = _COMMENT.sub("", script).replace("\\\n", " ")
    if _STARTS_CONTAINERS.search(commands):
        yield ContainersNotFenced(service.name, key)
    # An `on_demote` is no fence: it may run late, and an enabled unit starts at a standby's boot.
    leaves_unit = _STARTS_UNIT.search(commands)
    # For `run`, systemd-run is refused even if the service ran before.
    leaves_transient_unit = key == "on_promote" and _DETACHED_SYSTEMD_RUN.search(commands)
    if leaves_unit or leaves_transient_unit:
        yield UnitNotFenced(service.name, key)
