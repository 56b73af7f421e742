"""The offer at the end of `nefia setup`, which must not fail a finished set-up."""

from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from nefia.cli import alerts

SETUP = SimpleNamespace(load=lambda: None)


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "alerts.json"
    monkeypatch.setattr("nefia.cli.alerts.channels_file", lambda _: path)
    return path


def test_a_corrupt_file_is_a_warning(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.touch(0o600)
    file.write_text("{")
    alerts.offer(SETUP, may_ask=False)
    assert f"{file} is corrupt" in capsys.readouterr().err


@pytest.mark.usefixtures("file")
def test_an_interruption_declines(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(_prompt: str) -> str:
        raise KeyboardInterrupt

    monkeypatch.setattr(click.termui, "visible_prompt_func", interrupted)
    alerts.offer(SETUP, may_ask=True)
    assert alerts.LATER in capsys.readouterr().err
