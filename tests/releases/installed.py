"""A release, installed from git history into a virtual environment of its own."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from tests import ROOT

ENVIRONMENTS = ROOT / ".nox" / "releases"


def export(commit: str, directory: Path) -> Path:
    """Write a commit's files into the directory, and return the directory."""
    directory.mkdir(exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)
    return directory


def install(commit: str) -> Path:
    """Return the `bin` directory of the release's environment, which is built on first use."""
    environment = ENVIRONMENTS / commit
    if not (environment / "bin" / "nefia").exists():
        uv = (sys.executable, "-m", "uv", "--quiet")
        with tempfile.TemporaryDirectory() as source:
            export(commit, Path(source))
            subprocess.run([*uv, "venv", "--clear", "-p", sys.executable, environment], check=True)
            pip = (*uv, "pip", "install", "--compile-bytecode")
            with_extras = f"{source}[alerts,backup,openid]"
            subprocess.run([*pip, "-p", environment, with_extras], check=True)
    return environment / "bin"


def program_of(release, name):
    """Return the command for a release's program, which must not import the checkout.

    e82f0cb starts its guard with `python -m`, which would search the working directory first.
    """
    return ["env", "-u", "PYTHONPATH", "PYTHONSAFEPATH=1", str(install(release) / name)]
