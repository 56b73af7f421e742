"""Finds the programs and scripts without which a service cannot start.

A node that lacks one is not eligible to lead, so this names only what nefia itself starts, and not
what a shell or a tunnel's hook may run. The module `programs` has the opposite bias: it finds
everything that might run.
"""

import os
import re
from collections.abc import Container, Iterable, Iterator
from itertools import dropwhile
from pathlib import PurePath

from nefia.base.secret_files import UnusableFile
from nefia.config.environment import search_path, with_env_file
from nefia.config.kinds import kind_of
from nefia.config.schema.services import ServiceConfig
from nefia.config.validation.programs import INTERPRETERS, SHELL, CommandLine

NEEDED_TO_START = ("migrate", "before_start", "run", "on_promote", "ready", "check")
"""The keys of the commands without which a service never becomes ready."""

_PLAIN_WORD = re.compile(r"[\w./@%+-]+")
_SHELL_FLAGS = re.compile(r"-[eux]+")
_PYTHON_FLAGS = re.compile(r"-[uBEI]+")
_NODE_ENDINGS = (".js", ".mjs", ".cjs", ".ts")


def missing_programs(services: Iterable[ServiceConfig], arriving: Container[str] = ()) -> list[str]:
    """Return a clause for each thing that a start needs, and that this machine lacks. Blocks.

    Those are programs, scripts, working directories and environment files. The paths in `arriving`
    count as present.
    """
    found: list[str] = []
    may_be_mounted = False
    for service in services:
        try:
            found += _missing_for(with_env_file(service), arriving, may_be_mounted)
        except UnusableFile as error:
            # A typing error in a file that somebody is editing must not move the services. It
            # shows as drift, and neither a push nor a reload applies it.
            if not os.access(service.environment_file or "", os.R_OK):
                found.append(str(error))
        may_be_mounted = may_be_mounted or kind_of(service).may_mount
    return list(dict.fromkeys(found))


def _missing_for(
    service: ServiceConfig, arriving: Container[str], may_be_mounted: bool
) -> Iterator[str]:
    """`may_be_mounted` is true if an earlier service may provide the working directory.

    A standby then cannot know what is in that directory, so all of it counts as present.
    """
    directory = service.directory_for("run")

    def is_expected(path: str) -> bool:
        if directory and may_be_mounted and PurePath(path).is_relative_to(directory):
            return True
        return os.path.normpath(path) in arriving

    if directory and not (is_expected(directory) or os.path.isdir(directory)):
        yield f"{directory}, the directory of {service.name}, does not exist"
        return
    for key, line in _needed_lines(service):
        search = search_path(service, key)
        needs = f"which {key} of {service.name} needs"
        if not (search.find(line[0]) or any(map(is_expected, search.candidates(line[0])))):
            exists = "/" in line[0] and os.path.isfile(search.located(line[0]))
            why = " without chmod +x" if exists else ""
            yield f"{line[0]}, {needs}, cannot be run{why}"
        elif script := _script_of(line):
            path = search.located(search.script(line[0], script))
            if not (is_expected(path) or os.path.exists(path)):
                yield f"{path}, {needs}, does not exist"


def _needed_lines(service: ServiceConfig) -> Iterator[tuple[str, CommandLine]]:
    for key in NEEDED_TO_START:
        if line := getattr(service, key, ()):
            yield key, line


def _script_of(line: CommandLine) -> str | None:
    """Return the file that an interpreter is to run. An option may change what follows it."""
    program, *arguments = line
    name = os.path.basename(program)
    if not any(interpreter.fullmatch(name) for interpreter in INTERPRETERS):
        return None
    if SHELL.fullmatch(name):
        arguments = [*dropwhile(_SHELL_FLAGS.fullmatch, arguments)]
    elif name.startswith("python"):
        arguments = [*dropwhile(_PYTHON_FLAGS.fullmatch, arguments)]
    script = arguments[0] if arguments else ""
    if not _PLAIN_WORD.fullmatch(script) or script.startswith(("-", "+")):
        return None
    if name == "node" and not script.endswith(_NODE_ENDINGS):
        return None  # `node dist/main` adds the ending by itself.
    return script
