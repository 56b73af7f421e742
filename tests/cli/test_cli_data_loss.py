"""`nefia data accept --accept-loss` says what will run on the data, while that can be stopped."""

import os

import pytest

from nefia.api.services import ServiceStatus
from tests.cli.answers import STATUS
from tests.cli.fake_daemon import FakeDaemon, run
from tests.diagnosis.statuses import sent


def service(name, *, wanted=True):
    idle = {"state": "stopped", "since_ms": 0, "term": None, "error": None, "failures": 0}
    return sent(ServiceStatus(name=name, kind="command", wanted=wanted, **idle))


@pytest.fixture
def accept(tmp_path, monkeypatch):
    """Runs the command for a share, and returns its result and whether the daemon was asked."""
    monkeypatch.setattr("nefia.base.linux.syncfs", lambda descriptor: None)
    (share := tmp_path / "share").mkdir()
    (config := tmp_path / "nefia.yaml").write_text("services: []")
    monkeypatch.setenv("NEFIA_CONFIG", str(config))
    services = [service("postgresql"), service("shop"), service("mailer", wanted=False)]
    answers = {"status": STATUS | {"services": services}, "data_list": {"directories": []}}

    def accept(*options, stdin=""):
        with FakeDaemon(tmp_path, data_accept={"left": []}, **answers) as daemon:
            result = run("data", "accept", "--shared", str(share), *options, stdin=stdin)
        is_asked = any(each.action == "data_accept" for each in daemon.requests)
        assert bool(os.listdir(share)) == is_asked, "only an accepted directory has a token"
        return result, is_asked

    return accept


def test_a_script_is_told_the_services_and_the_commands_for_newer_state(accept):
    result, is_accepted = accept("--accept-loss")
    assert is_accepted
    assert "postgresql, shop." in result.stderr
    assert "mailer" not in result.stderr
    for command in ("service stop NAME", "queue remove --queue QUEUE --state done", "kv list"):
        assert f"`nefia {command}`" in result.stderr


@pytest.mark.parametrize(
    ("options", "answer", "goes_on"),
    [
        (["--accept-loss"], "n\n", False),
        (["--accept-loss"], "y\n", True),
        (["--accept-loss", "--yes"], "", True),
        ([], "", True),
    ],
)
def test_a_terminal_is_asked_before_anything_starts(accept, monkeypatch, options, answer, goes_on):
    monkeypatch.setattr("os.isatty", lambda _: True)
    result, is_accepted = accept(*options, stdin=answer)
    assert is_accepted == goes_on
    assert ("postgresql" in result.stderr) == ("--accept-loss" in options)
