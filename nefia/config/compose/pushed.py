"""Checks the projects of a push on one server, before their files are installed.

Like a service's `validate`, the check runs as a process of its own, which sees the new files at
their real paths. So it also finds the files that a project includes, pushed or not.
"""

import os
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from nefia.base.errors import InvalidConfiguration
from nefia.base.system import module_command
from nefia.config.compose.checks import obstacles_of
from nefia.config.files.changes import Change
from nefia.config.files.sets import FileSet
from nefia.config.files.validator import run_in_view
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.service_base import ServiceBase

REFUSED = 3
CHECK_SECONDS = 20.0
REQUEST = "NEFIA_PROJECT_CHECK"
"""The variable with the service. It has secrets, which any user could read in an argument."""


def check_projects(
    pushed: Sequence[ServiceBase],
    present: Sequence[ServiceBase],
    sets: Sequence[FileSet],
    changes: Sequence[Change],
) -> None:
    """Raise InvalidConfiguration if a project that the push changes could not run here.

    An obstacle of any other project is an old one, and must not block a push that repairs something
    else.
    """
    for service in (each for each in pushed if isinstance(each, ComposeConfig)):
        tops = [path for each in sets if each.service == service.name for path in each.paths]
        tops.append(os.path.dirname(service.file))
        if service in present and not any(_concerns(tops, change) for change in changes):
            continue
        _check(service, changes)


def _concerns(tops: Iterable[str], change: Change) -> bool:
    changed = Path(change.path)
    reals = [Path(os.path.realpath(top)) for top in tops]
    return any(changed.is_relative_to(real) or real.is_relative_to(changed) for real in reals)


def _check(service: ComposeConfig, changes: Sequence[Change]) -> None:
    env = {REQUEST: msgspec.json.encode(service).decode()}
    command = tuple(module_command(__name__))
    code, output = run_in_view(command, env, changes, seconds=CHECK_SECONDS)
    said = output.decode(errors="replace").strip()
    if code == REFUSED:
        raise InvalidConfiguration(said)
    if code != 0:
        why = said.rpartition("\n")[2] or "it took too long"
        raise InvalidConfiguration(f"the project of {service.name} could not be checked: {why}")


def main() -> int:
    service = msgspec.json.decode(os.environ[REQUEST], type=ComposeConfig)
    obstacles = list(obstacles_of(service, is_fresh=False))
    sys.stdout.write("\n".join(obstacles))
    return REFUSED if obstacles else 0


if __name__ == "__main__":
    sys.exit(main())
