"""The stand-ins for programs that root's daemon would refuse."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nefia.config.validation.root_only import why_not_root_only
from tests.lab import trusted

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root's daemon refuses programs")


@pytest.fixture
def program(tmp_path: Path) -> Path:
    """It is in a directory that everybody may write."""
    tmp_path.chmod(0o777)
    path = tmp_path / "say"
    path.write_text('#!/bin/sh\necho "$1"\n')
    path.chmod(0o775)
    return path


def test_a_refused_directory_leaves_the_path_but_its_programs_stay(program: Path) -> None:
    path = trusted.search_path(f"{program.parent}:/usr/bin")
    stand_in, kept = path.split(":")
    assert why_not_root_only(Path(stand_in, "say")) is None
    assert kept == "/usr/bin"
    assert subprocess.check_output(["say", "a b"], env={"PATH": path}) == b"a b\n"


@pytest.mark.parametrize("role", ["python", "script"])
def test_a_service_gets_a_stand_in(
    role: str, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if role == "python":
        monkeypatch.setattr(sys, "executable", str(program))
    else:
        monkeypatch.setattr(trusted, "ROOT", program.parent)
    line = trusted.command_line(program, "a b")
    assert why_not_root_only(Path(line[0])) is None
    assert subprocess.check_output(line) == b"a b\n"
    assert trusted.command_line(program, "a b") == line


def test_a_file_that_a_test_has_made_stays_refused(program: Path) -> None:
    assert trusted.command_line(program) == [str(program)]
