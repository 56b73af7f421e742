"""A program in a home directory, which the installed units hide, gets an error that says so."""

import pytest

from nefia.config.schema.services import CommandConfig
from nefia.config.validation import hidden_homes
from nefia.config.validation.service_programs import missing_programs


@pytest.fixture
def home(tmp_path, monkeypatch):
    directory = tmp_path / "home"
    directory.mkdir()
    monkeypatch.setattr(hidden_homes, "HOMES", (str(directory),))
    yield directory
    directory.chmod(0o700)


def services_in(home):
    return [
        CommandConfig(name="a", run=("sleep", "9"), directory=f"{home}/ada"),
        CommandConfig(name="b", run=(f"{home}/ada/app",)),
        CommandConfig(name="c", run=("app",), env=(("PATH", f"{home}/ada:/usr/bin"),)),
        CommandConfig(name="d", run=("sh", f"{home}/ada/app")),
    ]


def test_the_daemon_blames_its_sandbox_only_if_that_hides_the_path(home):
    assert ["ProtectHome" in each for each in missing_programs(services_in(home))] == [False] * 4
    home.chmod(0)
    assert ["ProtectHome" in each for each in missing_programs(services_in(home))] == [True] * 4


@pytest.mark.parametrize(("setting", "notes"), [("yes", 3), ("read-only", 0)])
def test_config_check_asks_systemd(home, tmp_path, monkeypatch, setting, notes):
    for program in (home / "ada/app", tmp_path / "bin/systemctl"):
        program.parent.mkdir()
        program.write_text(f"#!/bin/sh\necho {setting}\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    found = [note for each in services_in(home)[:3] for note in hidden_homes.notes_on_homes(each)]
    assert len(found) == notes
