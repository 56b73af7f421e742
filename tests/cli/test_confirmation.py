"""A loss that a terminal confirms needs --yes in a script, whatever stdin holds."""

import re
from pathlib import Path

import pytest

import nefia
from tests.cli.fake_daemon import FakeDaemon, run

NO_RULES = {
    "service": "wg0",
    "default": None,
    "ungrouped_peers": 0,
    "policy": {"default": "unrestricted"},
    "groups": [{"group": "staff", "peers": 9, "rules": []}],
}
LOSSES = {
    "tunnel access allow guests hub": "tunnel_access_allow",
    "tunnel access default none": "tunnel_access_default",
    "tunnel access off": "tunnel_access_off",
    "tunnel log off": "tunnel_log_off",
    "tunnel log erase alice": "tunnel_log_erase",
}
OFFERS = {
    "cli/alerts.py",
    "cli/hub/setup/questions.py",
    "cli/hub/setup/steps.py",
    "cli/hub/tunnel/dns.py",
}


def is_sent(tmp_path, command, action, stdin):
    with FakeDaemon(tmp_path, tunnel_access=NO_RULES, **{action: {}}) as daemon:
        result = run(*command.split(), stdin=stdin)
    return action in [each.action for each in daemon.requests], result


@pytest.mark.parametrize(("command", "action"), LOSSES.items())
def test_a_script_is_refused(tmp_path, command, action):
    sent, result = is_sent(tmp_path, command, action, stdin="y\n")
    assert not sent
    assert result.exit_code == 2
    assert "Add --yes" in result.stderr


@pytest.mark.parametrize(("command", "action"), LOSSES.items())
def test_a_script_with_yes_goes_on(tmp_path, command, action):
    sent, _ = is_sent(tmp_path, f"{command} --yes", action, stdin="")
    assert sent


@pytest.mark.parametrize(("command", "action"), LOSSES.items())
@pytest.mark.parametrize("answer", ["y", "n", ""])
def test_a_terminal_decides(tmp_path, monkeypatch, command, action, answer):
    monkeypatch.setattr("os.isatty", lambda _: True)
    sent, _ = is_sent(tmp_path, command, action, stdin=f"{answer}\n")
    assert sent == (answer == "y")


def test_only_offers_ask_without_the_one_function():
    source = Path(nefia.__file__).parent
    asking = {
        str(path.relative_to(source))
        for path in source.rglob("*.py")
        if re.search(r"click\.confirm\(", path.read_text())
    }
    assert asking == {"cli/confirmation.py", *OFFERS}
