"""A frozen daemon is named long before a command gives up."""

import socket

import pytest

from nefia.api.sockets import SOCKET_NAME
from nefia.cli import silence
from tests.cli.fake_daemon import ask, run
from tests.diagnosis.statuses import BOTH, status


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("command", ["status", "why", "cluster members"])
def test_the_reader_is_told_while_the_command_waits(command, tmp_path, monkeypatch):
    monkeypatch.setattr(silence, "SILENT_SECONDS", 0.0)
    with socket.socket(socket.AF_UNIX) as frozen:
        frozen.bind(str(tmp_path / SOCKET_NAME))
        frozen.listen()
        result = run(*command.split(), "--state-dir", str(tmp_path), "--timeout", "300ms")
    told, _, error = result.stderr.partition("error: timeout")
    assert "The daemon has not answered" in told
    assert "run nefia status on another node" in told
    assert "no answer within 0.3 s" in error
    assert "on another node. If it calls this node unreachable, r" in error


def test_a_daemon_that_answers_is_not_called_frozen(tmp_path):
    result, _ = ask(tmp_path, "status", status(BOTH), "status")
    assert "has not answered" not in result.stderr
