"""Lets root's daemons run the tests' programs, whoever owns those.

Root's daemon refuses a program, or a directory in its PATH, that another user can change. Under
`sudo` that is the whole checkout, and on GitHub's runners /usr/local/bin too. Whoever runs the
tests trusts these already, so the tests give the daemon stand-ins that root owns.
"""

import atexit
import os
import shlex
import shutil
import sys
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

from nefia.config.validation.root_only import why_not_root_only
from tests import ROOT


def command_line(*words: object) -> list[str]:
    """Return a service's command, with stand-ins for this Python and the checkout's scripts.

    Other files stay as they are, since a test may want them to be refused.
    """
    return [_word(str(each)) for each in words]


def search_path(path: str) -> str:
    """Return a PATH that finds the same programs as `path`."""
    return os.pathsep.join(_directory(each) for each in path.split(os.pathsep))


@cache  # All nodes need the same word, or their configurations would differ.
def _word(word: str) -> str:
    path = Path(word)
    if word == sys.executable and _is_refused(path):
        return str(_launcher(path, _new_directory()))
    if path.is_relative_to(ROOT) and os.path.isfile(path) and _is_refused(path):
        copy = Path(shutil.copy(path, _new_directory()))
        copy.chmod(0o755)
        return str(copy)
    return word


def _directory(name: str) -> str:
    if not _is_refused(Path(name)):
        return name
    stand_in = _new_directory()
    for program in Path(name).absolute().glob("*"):
        if shutil.which(program):
            _launcher(program, stand_in)
    return str(stand_in)


def _is_refused(path: Path) -> bool:
    return os.geteuid() == 0 and why_not_root_only(path) is not None


def _launcher(program: Path, directory: Path) -> Path:
    """The daemon would follow a link, and a copy of Python would not find its environment."""
    launcher = directory / program.name
    launcher.write_text(f'#!/bin/sh\nexec {shlex.quote(str(program))} "$@"\n')
    launcher.chmod(0o755)
    return launcher


def _new_directory() -> Path:
    directory = Path(mkdtemp(dir=_home()))
    directory.chmod(0o755)  # Some services run as other users.
    return directory


@cache
def _home() -> str:
    home = mkdtemp(prefix="nefia-programs-")
    os.chmod(home, 0o755)
    atexit.register(shutil.rmtree, home)
    return home
