"""Runs tests whose processes are of another architecture. pytest itself stays on this Python."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.release_check import not_tested

PYTEST = """
import sys, pytest
from tests import fork_server
sys.executable = sys.argv[1]
fork_server.PROGRAMS.clear()
sys.exit(pytest.main(["-p", "tests.release_check.plugin", "--quiet", sys.argv[2]]))
"""


def assert_tests_pass(file: Path, python: Path) -> None:
    """Each process that the file's tests start with `sys.executable` runs `python`."""
    argv = (sys.executable, "-c", PYTEST, python, file)
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True)
    if done.returncode == not_tested.STATUS:
        pytest.skip(done.stdout.rpartition(not_tested.PREFIX)[2].splitlines()[0])
    assert done.returncode == 0, done.stdout + done.stderr
