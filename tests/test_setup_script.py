"""How scripts/setup and scripts/install get a Python, on machines with several or with none."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests import ROOT

TOO_OLD = "exit 1"
WITHOUT_VENV = 'case "$3" in *ensurepip*) exit 1; esac'
FIT = '[ "$2" = -c ] && echo "$0" || { echo "chosen: ${0##*/}" >&2; exit 1; }'
"""It passes the script's checks, and then stops it before anything is installed."""
DEBIANS = f'case "$3" in *"(3, 15)"*) exit 1; esac; {FIT}'
"""It is too old for nefia, and new enough to fetch another."""
FETCHING = "Fetching Python 3.15"


def said_by_setup(directory: Path, pythons: dict[str, str], **variables: str) -> str:
    for tool in ("cat", "cmp", "dirname", "mkdir", "rm", "rmdir"):
        (directory / tool).symlink_to(shutil.which(tool))
    for name, text in pythons.items():
        python = directory / name
        python.parent.mkdir(parents=True, exist_ok=True)
        python.write_text(f"#!/bin/sh\n{text}\n")
        python.chmod(0o755)
    environment = {"PATH": str(directory), "VENV": str(directory / "venv"), **variables}
    done = subprocess.run([ROOT / "scripts/setup"], env=environment, capture_output=True, text=True)
    assert done.returncode == 1
    return done.stderr


@pytest.mark.parametrize(
    ("pythons", "said"),
    [
        ({"python3": FIT}, "chosen: python3\n"),
        ({"python3": FIT, "python3.15": FIT}, "chosen: python3.15\n"),
        ({"python3": FIT, "python3.15": TOO_OLD}, "chosen: python3\n"),
        ({"python3": DEBIANS}, FETCHING),
        ({"python3": DEBIANS, "python3.15": WITHOUT_VENV}, FETCHING),
        ({"python3": TOO_OLD, "python3.12": DEBIANS}, "chosen: python3.12\n"),
        ({"python3": TOO_OLD}, "Python 3.10 or newer"),
        ({}, "Python 3.10 or newer"),
        ({"python3": WITHOUT_VENV}, "apt-get install python3-venv"),
        ({"python3": FIT, "venv/bin/python": TOO_OLD}, "Remove that directory"),
        ({"venv/bin/nefia": "", "venv/bin/python": TOO_OLD}, "Remove that directory"),
    ],
)
def test_it_finds_a_python_or_says_what_to_do(
    tmp_path: Path, pythons: dict[str, str], said: str
) -> None:
    assert said in said_by_setup(tmp_path, pythons)


def test_it_takes_no_other_python_than_the_named_one(tmp_path: Path) -> None:
    said = said_by_setup(tmp_path, {"python3": FIT, "python3.9": TOO_OLD}, PYTHON="python3.9")
    assert "python3.9 is not" in said


def test_a_failed_download_leaves_nothing(tmp_path: Path) -> None:
    half_done = f'[ "$3" != venv ] || mkdir -p "$4/bin"; {DEBIANS}'
    assert "could not be fetched" in said_by_setup(tmp_path, {"python3": half_done})
    assert not (tmp_path / "venv").exists()


@pytest.mark.parametrize("files", [(), ("python/bin/python3",)])
def test_a_failed_download_removes_nothing_that_was_there(tmp_path: Path, files) -> None:
    (tmp_path / "venv").mkdir()
    others = {f"venv/{name}": "" for name in files}
    assert "could not be fetched" in said_by_setup(tmp_path, {"python3": DEBIANS, **others})
    assert all((tmp_path / name).exists() for name in ("venv", *others))


def test_a_refusal_admits_what_apt_has_installed(tmp_path: Path) -> None:
    said = said_by_setup(tmp_path, {"apt-get": "exit 0", "id": "echo 0"})
    assert "Python 3.10 or newer" in said
    assert "Nothing was changed, except for the packages that apt has installed." in said


@pytest.mark.parametrize(
    ("python", "is_lasting"),
    [
        ("/usr/bin/python3.15", True),
        ("/opt/python/bin/python3.15", True),
        ("/data/local/bin/python3.15", True),
        ("/data/local/lib/nefia/version-1/bin/python3.15", False),
        ("/opt/another clone/.venv/bin/python3.15", False),
        ("/opt/environment/nefia-python/bin/python3.15", False),
        ("/root/python/bin/python3.15", False),
    ],
)
def test_an_installation_relies_only_on_a_python_that_stays(
    tmp_path: Path, python: str, is_lasting: bool
) -> None:
    (tmp_path / "local").symlink_to("/data/local")
    script = '. scripts/python.sh && if is_lasting "$@"; then echo True; else echo False; fi'
    argv = ["sh", "-euc", script, "-", python, tmp_path / "local/lib/nefia"]
    assert subprocess.check_output(argv, cwd=ROOT, text=True) == f"{is_lasting}\n"
