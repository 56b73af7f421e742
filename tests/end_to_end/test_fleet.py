"""The worker of docs/start/fleet.md with a real sshd, which listens on a host of the test."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack

import pytest
from ruamel.yaml import YAML

from nefia.cli.tasks.result import OUTCOME_UNKNOWN
from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import TOOLS, Host, needs
from tests.manual.pages import blocks
from tests.waiting import until

SSHD = "/usr/sbin/sshd"
pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, SSHD, "pgrep"),
]

SSH_CONFIG = """
Host late
    Port 23
Host *
    HostName 127.0.0.1
    IdentityFile {directory}/key
    UserKnownHostsFile /dev/null
    StrictHostKeyChecking no
    LogLevel ERROR
    BatchMode yes
"""
DROP = 'set -- $SSH_CONNECTION; ss -Hntp "dport = $2" | grep -oP "pid=\\K\\d+" | xargs kill -9'
"""Kills the sshd of the command's own connection, as a reboot does."""


class Fleet:
    def __init__(self, directory, stack):
        self.directory = directory
        self.host = stack.enter_context(Host())
        self.host.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{directory}/key")
        self.host.run("mkdir", "/run/sshd")
        self.config = directory / "fleet.conf"
        self.config.write_text(SSH_CONFIG.format(directory=directory))
        self.listen(22)
        self.daemon = (
            stack.enter_context(new_cluster(directory, 1, raft=PATIENT)).form().wait_leader()
        )
        [page] = [each for each in blocks("docs/start/fleet.md") if "services:" in each.text]
        _, *words = YAML(typ="safe").load(page.text)["services"][0]["run"]
        words[2:2] = ["--time-limit=15s", "--retry-after=200ms", "--lease=5s"]
        words[-1] = str(self.config)
        self._worker_argv = self.daemon.argv(*words)
        self.start_worker()

    def start_worker(self):
        self.host.keep(*self._worker_argv)

    def listen(self, port):
        key = f"{self.directory}/key"
        options = [f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "ListenAddress=127.0.0.1"]
        words = [word for each in options for word in ("-o", each)]
        self.host.keep(SSHD, "-D", "-f", os.devnull, "-h", key, "-p", str(port), *words)
        until(lambda: self.host.run("ss", "-Hlnt", f"sport = {port}"), "sshd listens")

    def push(self, command, host="web-1"):
        line = f"cd {self.directory}; echo >>$NAME.begun; {command}"
        line = line.replace("$NAME", name := os.urandom(4).hex())
        pushed = self.daemon.call(
            "queue_push", queue="fleet", host=host, payload=line, max_attempts=99
        )
        return pushed["task"]["id"], self.directory / f"{name}.begun"

    def task(self, task_id):
        return self.daemon.call("queue_get", id=task_id)["task"]

    def result_of_one_run(self, task_id, begun):
        until(lambda: self.task(task_id)["state"] == "done", "the task is done")
        assert begun.read_text() == "\n"
        return self.task(task_id)["result"]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("fleet"), stack)


@pytest.mark.parametrize("command", [DROP, "sleep 1000"], ids=["dropped", "time limit"])
def test_a_command_whose_connection_ends_runs_once(fleet, command):
    result = fleet.result_of_one_run(*fleet.push(f"echo so far; sleep 1; {command}; sleep 5"))
    assert (result["exit_code"], result["output"].endswith(OUTCOME_UNKNOWN)) == (255, True)
    assert result["output"].startswith("so far\n")


def test_a_command_whose_worker_crashes_runs_once(fleet):
    task_id, begun = fleet.push("sleep 20")
    until(begun.exists, "the command runs")
    os.kill(int(fleet.task(task_id)["worker"].rpartition(":")[2]), signal.SIGKILL)
    fleet.start_worker()
    assert fleet.result_of_one_run(task_id, begun)["output"].endswith(OUTCOME_UNKNOWN)
    assert "unknown" in fleet.daemon.ok("queue", "list", "--failed").splitlines()[-1]


def test_wait_says_that_the_outcome_is_unknown(fleet):
    words = ("--queue=fleet", "--host=web-1", "--wait", json.dumps(f"{DROP}; sleep 5"))
    waited = fleet.daemon.cli("queue", "push", *words)
    assert waited.returncode == 1
    assert "unknown outcome" in waited.stderr


def test_a_commands_own_255_is_its_result(fleet):
    result = fleet.result_of_one_run(*fleet.push("echo no; exit 255"))
    assert result == {"exit_code": 255, "output": "no\n", "omitted_bytes": 0}


def test_a_daemon_starts_once_and_may_go_on_printing(fleet):
    daemon = "sh -c 'while echo alive; do echo $$ >>daemon.beats; sleep 0.2; done'"
    assert fleet.result_of_one_run(*fleet.push(f"nohup {daemon} &"))["exit_code"] == 0
    beats = (fleet.directory / "daemon.beats").read_text
    before = len(beats().split())
    until(lambda: len(beats().split()) > before + 10, "the daemon goes on")
    os.kill(int(beats().split()[0]), signal.SIGKILL)


def test_an_unreachable_host_is_retried(fleet):
    task_id, begun = fleet.push("true", host="late")
    until(lambda: fleet.task(task_id)["attempt"] > 1, "it is retried")
    assert "Connection refused" in fleet.task(task_id)["error"]
    fleet.listen(23)
    assert fleet.result_of_one_run(task_id, begun)["exit_code"] == 0


def test_pgrep_in_a_session_finds_only_real_programs(fleet):
    """The client runs on the same machine here, so only the session's own processes count."""
    session = fleet.daemon.call("session_open", host="web-1")["session"]["id"]
    words = ("session", "exec", "-F", str(fleet.config), session, "--", "pgrep -s 0 -f stopped-one")
    found = subprocess.run([*fleet.host.prefix, *fleet.daemon.argv(*words)], capture_output=True)
    assert (found.returncode, found.stdout, found.stderr) == (1, b"", b"")
