"""`nefia queue work --ssh`, with an `ssh` that runs its line in a local login shell.

tests/end_to_end/test_fleet.py uses a real sshd.
"""

import shutil

import pytest

from nefia.admin.reports import AttemptFailed
from nefia.api.queue import lease_expiry
from nefia.cli.tasks.result import OUTCOME_UNKNOWN
from tests.cli.jobs import AWKWARD, HELD, SHELLS, command, task

CONNECT = 'for line; do :; done; exec "$SHELL" -c "$line"'


def ssh(script=CONNECT, **settings):
    settings = {"retry_on": frozenset()} | settings
    return command("", argv=("sh", "-c", script, "ssh"), is_ssh=True, **settings)


def result_of(worker, payload):
    return worker.run(task(host="web-1", payload=payload), HELD).whole


@pytest.fixture(autouse=True)
def login_shell(monkeypatch):
    monkeypatch.setenv("SHELL", "/bin/sh")


@pytest.mark.parametrize("shell", SHELLS)
def test_the_payload_arrives_unchanged_and_its_own_255_is_a_result(monkeypatch, shell):
    monkeypatch.setenv("SHELL", shutil.which(shell))
    monkeypatch.setenv("TEXT", AWKWARD)
    result = result_of(ssh(), "printf '%s|é!\\n' \"$TEXT\"\ncat; echo oops >&2; exit 255")
    assert result == {"exit_code": 255, "output": f"{AWKWARD}|é!\noops\n", "omitted_bytes": 0}


@pytest.mark.parametrize("script", ["cat >$0.got; exit 255", "exit 0"])
def test_a_host_that_has_not_answered_never_gets_the_command(tmp_path, script):
    worker = ssh(script.replace("$0", str(tmp_path / "ssh")), time_limit=0.2, retry_after=7)
    with pytest.raises(AttemptFailed, match="the command has not begun") as raised:
        result_of(worker, "reboot")
    assert raised.value.retry_after == 7
    assert not any(each.read_bytes() for each in tmp_path.iterdir())


@pytest.mark.parametrize(
    ("worker", "payload"),
    [
        (lambda: ssh(), "kill -9 0"),
        (lambda: ssh(f"{CONNECT} </dev/null"), "true"),
    ],
    ids=["a lost connection", "ssh -n"],
)
def test_a_command_whose_end_is_not_reported_is_not_repeated(worker, payload):
    result = result_of(worker(), payload)
    assert (result["exit_code"], result["output"].endswith(OUTCOME_UNKNOWN)) == (255, True)


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_command_whose_worker_has_died_is_not_repeated(tmp_path, is_stopping):
    worker = ssh()
    if is_stopping:  # A failed attempt would replace the error that tells of the death.
        worker.stop_all()
    again = task(host="web-1", payload=f"touch {tmp_path}/ran", error=lease_expiry("node-1:7"))
    result = worker.run(again, HELD).whole
    assert (result["exit_code"], result["output"].endswith(OUTCOME_UNKNOWN)) == (255, True)
    assert not (tmp_path / "ran").exists()


def test_retry_on_names_exit_codes_of_the_command():
    with pytest.raises(AttemptFailed, match="exit code 75"):
        result_of(ssh(retry_on=frozenset({75})), "exit 75")


@pytest.mark.parametrize(
    ("host", "payload"), [("", "true"), ("a$(true)", "true"), ("web-1", [1]), ("web-1", "a\0")]
)
def test_a_task_that_is_no_command_runs_nothing(tmp_path, host, payload):
    with pytest.raises(AttemptFailed, match=r"host|payload"):
        ssh(f"touch {tmp_path}/ran").run(task(host=host, payload=payload), HELD)
    assert not (tmp_path / "ran").exists()
