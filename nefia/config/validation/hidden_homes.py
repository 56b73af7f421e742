"""Explains that the installed units hide /home and /root, where people often keep a program.

The daemon then finds no such program, although the operator's shell does.
"""

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath

from nefia.config.environment import search_path
from nefia.config.schema.service_base import ServiceBase

HOMES = ("/home", "/root")
HIDDEN_FROM_DAEMON = (*HOMES, "/tmp", "/var/tmp")
"""The directories that ProtectHome= and PrivateTmp= can hide."""
UNITS = ("nefia", "nefia-guard")
ASK_SECONDS = 5.0
_OPENING = (
    "move it to /srv or /opt, or on each node set ProtectHome=read-only with systemctl edit nefia "
    "and systemctl edit nefia-guard, and restart both"
)


def why_hidden(path: str) -> str:
    """Return a clause for a path that this process cannot find, if its sandbox is the cause."""
    with suppress(OSError):
        # systemd mounts an empty directory without any permissions there.
        if (home := _home_of(path)) and stat.S_IMODE(os.stat(home).st_mode) == 0:
            return f", since nefia's units hide {home}; {_OPENING}"
    return ""


def notes_on_homes(service: ServiceBase) -> Iterator[str]:
    """Yield a note if this process finds what a service starts, but the units would not. Blocks."""
    keys = ("migrate", "before_start", "run", "on_promote", "on_demote")
    commands = {key: getattr(service, key, ()) for key in keys}
    programs = [search_path(service, key).find(argv[0]) for key, argv in commands.items() if argv]
    paths = [service.directory_for("run"), *programs, *service.declared.places]
    path = next((each for each in paths if each and _home_of(each)), None)
    if path and _do_units_hide_homes():
        yield f"{service.name} needs {path}, but nefia's units hide {_home_of(path)}; {_OPENING}."


def _home_of(path: str) -> str:
    return next(filter(PurePath(path).is_relative_to, HOMES), "")


def _do_units_hide_homes() -> bool:
    """Ask systemd, since the operator may have opened them. Without systemd nothing is hidden."""
    argv = ("systemctl", "show", "--value", "--property=ProtectHome", *UNITS)
    try:
        shown = subprocess.run(
            argv, capture_output=True, text=True, timeout=ASK_SECONDS, check=True
        )
    except OSError, subprocess.SubprocessError:
        return False
    return "yes" in shown.stdout.split()
