"""`nefia queue work --ssh`, with an `ssh` that runs its line in a local login shell.

tests/end_to_end/test_fleet.py uses a real sshd.
"""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from types import SimpleNamespace

import pytest

import nefia
from nefia.api.queue import has_not_begun, lease_expiry
from nefia.cli.queue.remote import RemoteCommand
from nefia.cli.queue.result import OUTCOME_UNKNOWN
from nefia.cli.queue.work import _is_cancelled
from nefia.client.reports import AttemptFailed, AttemptPostponed
from tests.cli.fake_daemon import FakeDaemon
from tests.cli.jobs import AWKWARD, HELD, SHELLS, command, task
from tests.waiting import until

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
    with pytest.raises(AttemptFailed, match=r"host|payload") as raised:
        ssh(f"touch {tmp_path}/ran").run(task(host=host, payload=payload), HELD)
    assert has_not_begun(raised.value.error)
    assert not (tmp_path / "ran").exists()


def test_a_command_is_not_sent_once_its_lease_is_lost():
    """As after a freeze of the worker, during which the host's next command may have run."""
    lease = SimpleNamespace(held=True)
    remote = RemoteCommand(task(host="web-1", payload="true"), lambda: lease.held, True, ())
    remote._stream.report = b""
    assert remote.is_input_due
    lease.held = False
    assert not remote.is_input_due


class Host:
    """A host on which the command of task 7 has lost its connection, and goes on."""

    def __init__(self, directory):
        self.name = f"web-{os.urandom(4).hex()}"
        self._directory = directory
        self.cancelled = set()
        # A worker would kill all that its `ssh` has started, so this command runs without one.
        payload = f"echo $$ >{directory}/pid; exec sleep 1000"
        first = task(id="7", host=self.name, payload=payload)
        remote = RemoteCommand(first, lambda: True, is_in_order=True, cancelled=())
        self.shell = subprocess.Popen(
            [os.environ["SHELL"], "-c", remote.arguments[-1]],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        with self.shell.stdin as stdin:
            stdin.write(remote.input)
        self.pid = int(until(self._pid_text, "the command runs"))

    def _pid_text(self):
        path = self._directory / "pid"
        return path.exists() and path.read_text()

    def run(self, **fields):
        worker = ssh(is_cancelled=self.cancelled.__contains__)
        fields = {"id": "8", "host": self.name, "payload": "echo next"} | fields
        return worker.run(task(**fields), HELD).whole["output"]

    def kill(self):
        if self.shell.poll() is None:
            os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    yield host
    host.kill()
    host.cancelled.add("7")
    host.run()  # This removes the mark.


def test_a_command_waits_until_the_one_before_it_has_ended(host):
    for _ in range(2):
        with pytest.raises(AttemptPostponed, match="task 7"):
            host.run()
    os.kill(host.pid, signal.SIGTERM)
    host.shell.wait()
    assert host.run() == "next\n"


def test_the_named_command_lets_the_next_run_beside_it(host):
    with pytest.raises(AttemptPostponed) as postponed:
        host.run()
    subprocess.run(["sh", "-c", str(postponed.value).split("`")[1]], check=True)
    assert host.run() == "next\n"


def test_a_task_that_has_gone_does_not_count_as_cancelled(tmp_path):
    """The retention removes a task with an unknown outcome, whether or not its command runs."""
    with FakeDaemon(tmp_path, queue_get=nefia.NotFound("gone", is_gone=True)):
        assert not _is_cancelled(nefia.Client(tmp_path / "admin.sock"), "7")


def test_a_command_does_not_run_beside_its_own_earlier_attempt(host):
    with pytest.raises(AttemptPostponed, match="task 7"):
        host.run(id="7")


def test_the_mark_of_a_killed_shell_holds_up_nothing(host):
    host.kill()

    def runs():
        with suppress(AttemptPostponed):  # The shell's children die a moment after it.
            return host.run()

    assert until(runs, "the next command runs") == "next\n"


def test_a_cancelled_command_holds_up_nothing(host):
    host.cancelled.add("7")
    assert host.run() == "next\n"
    host.cancelled.clear()
    assert host.run() == "next\n"


def test_a_command_holds_up_no_other_queue_and_no_unordered_worker(host):
    assert host.run(queue="checks") == "next\n"
    assert ssh().run(task(host=host.name, payload="true"), HELD).whole["exit_code"] == 0


@pytest.mark.parametrize("shell", SHELLS)
def test_a_daemon_of_a_command_that_has_ended_holds_up_nothing(monkeypatch, shell):
    monkeypatch.setenv("SHELL", shutil.which(shell))
    worker = ssh(is_cancelled=lambda _: False)
    name = f"web-{os.urandom(4).hex()}"
    for payload in ("setsid sleep 2 &", "true"):
        assert worker.run(task(host=name, payload=payload), HELD).whole["exit_code"] == 0
