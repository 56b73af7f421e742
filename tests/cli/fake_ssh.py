"""A session's host, with an `ssh` that runs its line in a local shell."""

import os

import pytest

from nefia.cli import framework
from tests.cli.fake_daemon import FakeDaemon, run

SSH = """#!/bin/sh
printf '%s\\n' "$@" >"$HOME/../arguments"
for line; do :; done
cd && exec "$SHELL" -c "$line"
"""


class Remote:
    def __init__(self, directory, daemon, capfd):
        self.home = directory / "home"
        self.arguments = directory / "arguments"
        self.session = {"id": "0123456789abcdef", "host": "web-1", "cwd": ""}
        self.daemon = daemon
        self._capfd = capfd
        daemon.answers["session_touch"] = lambda request: {"session": self.session}
        daemon.answers["session_update"] = self.update

    def update(self, request):
        self.session["cwd"] = request.params.cwd
        return {"session": self.session}

    def run(self, *words):
        """Return the exit code, stdout and stderr."""
        result = run("session", "exec", "01234567", "--", *words)
        output, errors = self._capfd.readouterr()
        return result.exit_code, output, errors + result.stderr


@pytest.fixture
def remote(tmp_path, monkeypatch, capfd):
    (tmp_path / "home").mkdir()
    (tmp_path / "ssh").write_text(SSH)
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("USER", "not-in-passwd")  # So SHELL stands for the login shell.
    monkeypatch.setenv("SHELL", "/bin/sh")
    monkeypatch.setattr(framework, "RETRY_SECONDS", 0.01)
    with FakeDaemon(tmp_path) as daemon:
        yield Remote(tmp_path, daemon, capfd)
