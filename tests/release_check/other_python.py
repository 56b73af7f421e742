"""Run pytest on another Python, in a fresh environment. Further arguments are pytest's.

python -m tests.release_check.other_python 3.13 [--lowest | --newest] tests/base
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile

from tests import DEVELOPMENT_LOCK
from tests.release_check.not_tested import not_tested

UV = (sys.executable, "-m", "uv", "--quiet")
LOCKED = ("--constraints", DEVELOPMENT_LOCK)
LOWEST = "--resolution=lowest-direct --only-binary=:all: --all-extras -r pyproject.toml"


def find(version: str) -> str:
    """Return the interpreter's path, or "". pyenv runs only a version that is named."""
    argv = ("env", f"PYENV_VERSION={version}", f"python{version}", "-c")
    script = "import sys; print(sys.executable)"
    return subprocess.run([*argv, script], stdout=subprocess.PIPE, text=True).stdout.strip()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("version")
    parser.add_argument("--lowest", action="store_true", help="the oldest allowed dependencies")
    parser.add_argument("--newest", action="store_true", help="the newest, instead of the locked")
    options, arguments = parser.parse_known_args()
    if not (python := find(options.version)):
        return not_tested(f"needs python{options.version}, on the PATH or in pyenv")
    with tempfile.TemporaryDirectory(prefix="nefia-python-") as venv:
        subprocess.run([*UV, "venv", "--python", python, venv], check=True)
        os.chmod(venv, 0o755)  # Some tests run nefia as another user.
        install = (*UV, "pip", "install", "--python", venv)
        if options.lowest:
            subprocess.run([*install, *LOWEST.split()], check=True)
        lock = () if options.lowest or options.newest else LOCKED
        # Some tests install an earlier release with uv.
        subprocess.run([*install, *lock, "uv", "--editable", ".", "--group", "test"], check=True)
        os.environ["PATH"] = f"{venv}/bin:{os.environ['PATH']}"
        return subprocess.run([f"{venv}/bin/python", "-m", "pytest", *arguments]).returncode


if __name__ == "__main__":
    sys.exit(main())
