"""Checks the projects of a push on one server, before their files are installed.

Like a service's `validate`, the check runs as a process of its own, which sees the new files at
their real paths. So it also finds the files that a project includes, pushed or not.

    python -m nefia.config.compose.pushed NAME FILE [ACCEPTED...]
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from nefia.base.errors import InvalidConfiguration
from nefia.base.system import module_command
from nefia.config.compose.checks import obstacles_of
from nefia.config.files.changes import Change
from nefia.config.files.validator import run_in_view
from nefia.config.parsing.services_block import same
from nefia.config.schema.compose import ComposeConfig, sections_of_projects

REFUSED = 3
CHECK_SECONDS = 20.0


def check_projects(pushed: list[Any], present: list[Any], changes: Sequence[Change]) -> None:
    """Raise InvalidConfiguration if a project that the push changes could not run here.

    `pushed` and `present` are services as plain values. An obstacle of any other project is an old
    one, and must not block a push that repairs something else.
    """
    before = list(sections_of_projects(present))
    for section in sections_of_projects(pushed):
        is_known = any(same(section, each) for each in before)
        if not is_known or any(_concerns(section, change) for change in changes):
            _check(section, changes)


def _concerns(section: dict[str, Any], change: Change) -> bool:
    tops = [os.path.dirname(section["file"]), *section.get("files", ())]
    changed = Path(change.path)
    reals = [Path(os.path.realpath(top)) for top in tops]
    return any(changed.is_relative_to(real) or real.is_relative_to(changed) for real in reals)


def _check(section: dict[str, Any], changes: Sequence[Change]) -> None:
    name = str(section["name"])
    arguments = [name, section["file"], *map(str, section.get("accept_local_data", ()))]
    env = {str(key): str(value) for key, value in section.get("env", {}).items()}
    command = (*module_command("nefia.config.compose.pushed"), *arguments)
    code, output = run_in_view(command, env, changes, seconds=CHECK_SECONDS)
    said = output.decode(errors="replace").strip()
    if code == REFUSED:
        raise InvalidConfiguration(said)
    if code != 0:
        why = said.rpartition("\n")[2] or "it took too long"
        raise InvalidConfiguration(f"the project of {name} could not be checked: {why}")


def main(name: str, file: str, *accepted: str) -> int:
    """The service's `env` is in this process's own, where no other user can read it."""
    env = tuple(os.environ.items())
    service = ComposeConfig(name=name, file=file, accept_local_data=accepted, env=env)
    obstacles = list(obstacles_of(service))
    sys.stdout.write("\n".join(obstacles))
    return REFUSED if obstacles else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
