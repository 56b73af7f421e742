"""A release, installed from git history into a virtual environment of its own."""

import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path

from tests import ROOT

ENVIRONMENTS = ROOT / ".nox" / "releases"
CHECKOUT = "checkout"
"""Stands for the working tree where a commit is expected. It is then installed like a release."""


def export(commit: str, directory: Path) -> Path:
    """Write a commit's files into the directory, and return the directory."""
    directory.mkdir(exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory


@cache
def install(commit: str) -> Path:
    """Return the `bin` directory of the release's environment, which is built on first use.

    The environment of `CHECKOUT` is built again by each process that uses it.
    """
    environment = ENVIRONMENTS / commit
    if commit == CHECKOUT:
        _build(environment, ROOT)
    elif not (environment / "bin" / "nefia").exists():
        with tempfile.TemporaryDirectory() as directory:
            _build(environment, export(commit, Path(directory)))
    return environment / "bin"


def _build(environment: Path, source: Path) -> None:
    uv = (sys.executable, "-m", "uv", "--quiet")
    subprocess.run([*uv, "venv", "--clear", "-p", sys.executable, environment], check=True)
    pip = (*uv, "pip", "install", "--compile-bytecode", "--reinstall-package", "nefia")
    subprocess.run([*pip, "-p", environment, f"{source}[alerts,backup,openid]"], check=True)


def program_of(release, name):
    """Return the command for a release's program, which must not import the checkout.

    e82f0cb starts its guard with `python -m`, which would search the working directory first.
    """
    return ["env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1", str(install(release) / name)]
