"""The lock of the carried Python, and the check of its libraries' end of life."""

from datetime import date

import pytest
from rattler.exceptions import SolverError

from tests import ROOT
from tools import conda_python, end_of_life
from tools.end_of_life import Carried


def test_the_carried_python_is_the_projects_with_the_long_term_openssl():
    locked = {pin.name: pin.version for pin in conda_python.pins("x86_64")}
    assert (ROOT / ".python-version").read_text().strip() == conda_python.VERSION
    assert locked["python"].startswith(f"{conda_python.VERSION}.")
    assert locked["openssl"].startswith(f"{conda_python.OPENSSL}.")


def test_a_library_fails_the_check_from_the_day_after_its_last():
    library = Carried("openssl", "3.6.5", "a lock")
    assert end_of_life.problem(library, date(2026, 11, 1)) is None
    assert "2026-11-01" in end_of_life.problem(library, date(2026, 11, 2))


def test_a_series_without_a_date_fails_the_check():
    assert "no known end" in end_of_life.problem(Carried("openssl", "9.9.0", ""), date(2026, 1, 1))


def test_each_carried_series_has_a_date():
    libraries = list(end_of_life.carried())
    assert len(libraries) == 2 * len(conda_python.ARCHITECTURES) + 1
    assert not [each for each in libraries if end_of_life.problem(each, date.min)]


def test_an_architecture_without_a_solution_keeps_its_lines(tmp_path, monkeypatch):
    lock = tmp_path / "python.txt"
    lock.write_text(conda_python.LOCK.read_text())
    monkeypatch.setattr(conda_python, "LOCK", lock)
    before = conda_python.pins("aarch64")
    newer = conda_python.Pin("x86_64", "python", "3.15.9", "h0_cp315", "00")

    def newest(architecture):
        if architecture == "aarch64":
            raise SolverError("No candidates were found")
        return [newer]

    monkeypatch.setattr(conda_python, "_newest", newest)
    with pytest.raises(SystemExit, match="aarch64 keeps"):
        conda_python.lock()
    assert conda_python.pins("aarch64") == before
    assert conda_python.pins("x86_64") == [newer]
