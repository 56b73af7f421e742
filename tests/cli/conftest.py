"""Fixtures for all tests of the command line."""

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests from reading this machine's or this user's configuration."""
    for name in ("NEFIA_CONFIG", "NEFIA_STATE_DIR", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "no-config"))
    monkeypatch.setenv("NEFIA_STATE_DIR", str(tmp_path))
