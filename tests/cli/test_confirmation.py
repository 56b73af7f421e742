"""What a terminal confirms needs --yes in a script, whatever stdin holds."""

import re
from collections import Counter
from pathlib import Path

import pytest

import nefia
from nefia.api.action import declarations
from nefia.api.losses import LossCode
from tests.cli.fake_daemon import FakeDaemon, losing, run

LOSSES = {
    "tunnel access allow guests hub": "tunnel_access_allow",
    "tunnel access default none": "tunnel_access_default",
    "tunnel access off": "tunnel_access_off",
    "tunnel dns off": "tunnel_dns_off",
    "person delete alice": "person_delete",
}
SLIPS = {
    "tunnel log off": "tunnel_log_off",
    "tunnel log erase alice": "tunnel_log_erase",
}
CONFIRMED = (LOSSES | SLIPS).items()
OWN_QUESTIONS = [
    # The request does just what it says.
    "cli/hub/person.py",  # merge
    "cli/hub/tunnel/log.py",  # off
    "cli/hub/tunnel/log.py",  # erase
    "cli/hub/portal/rechecks.py",  # The daemon demands the digest of the losses that were shown.
    # The command has shown a plan.
    "cli/config/__init__.py",
    "cli/data_loss.py",
    "cli/hub/person_move.py",
    "cli/hub/tunnel/importing.py",
    "cli/hub/tunnel/replace_key.py",  # the push of --resume
    # The daemon does not know.
    "cli/drill/__init__.py",  # The command sends the signals.
    "cli/hub/tunnel/importing.py",  # Only the command sees that wg-easy has written the file.
    "cli/restore.py",  # No daemon runs.
    "cli/data.py",  # It has not read the nefia.yaml that names the share.
    # The daemon is not trusted.
    "cli/cert/rotation.py",
    "cli/config/__init__.py",  # a version that is not verified
]
"""The questions that guard no loss which the daemon could name. Any other is the daemon's."""
OFFERS = {
    "cli/alerts.py",
    "cli/hub/setup/questions.py",
    "cli/hub/tunnel/dns.py",
    "cli/setup/steps.py",
}


def is_done(tmp_path, command, action, stdin):
    done = []

    def perform(request):
        done.append(request)
        return {}

    answer = losing("a_loss", perform) if command.removesuffix(" --yes") in LOSSES else perform
    with FakeDaemon(tmp_path, **{action: answer}):
        result = run(*command.split(), stdin=stdin)
    return bool(done), result


@pytest.mark.parametrize(("command", "action"), CONFIRMED)
def test_a_script_is_refused(tmp_path, command, action):
    done, result = is_done(tmp_path, command, action, stdin="y\n")
    assert not done
    assert result.exit_code == (5 if command in LOSSES else 2)
    assert "--yes" in result.stderr


@pytest.mark.parametrize(("command", "action"), CONFIRMED)
def test_a_script_with_yes_goes_on(tmp_path, command, action):
    done, _ = is_done(tmp_path, f"{command} --yes", action, stdin="")
    assert done


@pytest.mark.parametrize(("command", "action"), CONFIRMED)
@pytest.mark.parametrize("answer", ["y", "n", ""])
def test_a_terminal_decides(tmp_path, monkeypatch, command, action, answer):
    monkeypatch.setattr("os.isatty", lambda _: True)
    done, _ = is_done(tmp_path, command, action, stdin=f"{answer}\n")
    assert done == (answer == "y")


@pytest.mark.parametrize(("command", "action"), LOSSES.items())
def test_a_command_has_no_rule_of_its_own(tmp_path, command, action):
    with FakeDaemon(tmp_path, **{action: {}}) as daemon:
        run(*command.split())
    assert [each.action for each in daemon.requests] == [action]


def test_each_question_of_a_commands_own_has_its_reason():
    source = Path(nefia.__file__).parent
    asking = [
        str(path.relative_to(source))
        for path in (source / "cli").rglob("*.py")
        if path.name != "confirmation.py"
        for _ in re.findall(r" confirm\(", path.read_text())
    ]
    assert Counter(asking) == Counter(OWN_QUESTIONS)


@pytest.mark.parametrize("code", LossCode)
def test_an_action_that_takes_accept_names_each_loss(code):
    guarded = [each for each in declarations().values() if hasattr(each, "accept")]
    assert any(f"`{code}`" in each.__doc__ for each in guarded)


def test_only_offers_ask_without_the_one_function():
    source = Path(nefia.__file__).parent
    asking = {
        str(path.relative_to(source))
        for path in source.rglob("*.py")
        if re.search(r"click\.confirm\(", path.read_text())
    }
    assert asking == {"cli/confirmation.py", *OFFERS}
