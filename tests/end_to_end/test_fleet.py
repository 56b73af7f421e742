"""The worker of docs/start/fleet.md with a real sshd, which listens on a host of the test."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from nefia.cli.queue.result import OUTCOME_UNKNOWN
from tests.end_to_end.fleet import NEEDS_FLEET, Fleet
from tests.lab import faults
from tests.waiting import at_leisure, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, NEEDS_FLEET]

DROP = 'set -- $SSH_CONNECTION; ss -Hntp "dport = $2" | grep -oP "pid=\\K\\d+" | xargs kill -9'
"""Kills the sshd of the command's own connection, as a reboot does."""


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


def test_a_retry_is_not_overtaken_and_status_says_that_it_holds_up_its_host(fleet):
    v0, _ = fleet.push("echo v0 >>installed", host="down", max_attempts=1)
    until(lambda: fleet.task(v0)["state"] == "dead", "the first command is dead")
    v1, _ = fleet.push("echo v1 >>installed", host="down", max_attempts=1000)
    v2 = fleet.push("echo v2 >>installed", host="down")
    until(lambda: "host_held_up" in json.dumps(fleet.daemon.call("status")), "status says so")
    assert fleet.daemon.call("queue_get", id=v2[0])["order"]["waits_for"] == v1
    assert fleet.result_of_one_run(*fleet.push("true"))["exit_code"] == 0

    fleet.listen(24)
    fleet.result_of_one_run(*v2)
    for which in ("--failed", "--state=dead"):
        skipped = fleet.daemon.cli("queue", "retry", which, "--queue=fleet", "--host=down")
        assert skipped.returncode == 0, skipped
        assert f": {v0}." in skipped.stderr
    assert (fleet.directory / "installed").read_text() == "v1\nv2\n"

    fleet.daemon.ok("queue", "retry", v0)
    until(lambda: fleet.task(v0)["state"] == "done", "the retry by id has run")
    assert (fleet.directory / "installed").read_text() == "v1\nv2\nv0\n"


def test_a_command_that_outlives_its_connection_holds_up_its_host(fleet):
    wait = "until [ -e go ]; do sleep 0.1; done"
    v1 = fleet.push(f"{DROP}; {wait}; echo v1 >>lost", host="cut")
    v2 = fleet.push("echo v2 >>lost", host="cut", max_attempts=1)
    assert fleet.result_of_one_run(*v1)["output"].endswith(OUTCOME_UNKNOWN)
    until(lambda: f"task {v1[0]} " in fleet.task(v2[0])["error"], "the next waits")
    (fleet.directory / "go").touch()
    assert fleet.result_of_one_run(*v2)["exit_code"] == 0
    assert (fleet.directory / "lost").read_text() == "v1\nv2\n"


def test_a_host_goes_on_beside_a_command_that_is_cancelled_or_has_lost_its_mark(fleet):
    hanging, begun = fleet.push("sleep 1000", host="stuck")
    lost = fleet.push(f"{DROP}; sleep 1000", host="stuck")
    last = fleet.push("true", host="stuck")
    until(begun.exists, "the first command runs")
    fleet.daemon.ok("queue", "cancel", hanging)
    fleet.result_of_one_run(*lost)
    fleet.daemon.ok("queue", "remove", lost[0])
    behind = f"task {lost[0]} "
    until(lambda: behind in fleet.task(last[0])["error"], "the last command waits")
    token = fleet.task(last[0])["token"]
    until(lambda: fleet.task(last[0])["token"] > token + 1, "it waits on without that task")
    fleet.host.run("sh", "-c", fleet.task(last[0])["error"].split("`")[1])
    assert fleet.result_of_one_run(*last)["exit_code"] == 0


def test_commands_keep_their_order_while_leaders_and_workers_are_killed(tmp_path):
    """The commands of steps 1 and 4 still run when their outcome is stored as unknown."""
    hosts = ("a", "b", "c")
    steps = range(6)
    long_steps = (1, 4)

    def command(host, step):
        work = f"until [ -e go-{step} ]; do sleep 0.1; done" if step in long_steps else "true"
        return f"echo begin {step} >>{host}.log; {work}; echo end {step} >>{host}.log"

    with ExitStack() as stack:
        fleet = Fleet(tmp_path, stack, nodes=3)
        fleet.start_worker(next(it for it in fleet.cluster.running if it is not fleet.daemon))
        pushed = {(it, step): fleet.push(command(it, step), it) for step in steps for it in hosts}

        def task(host, step):
            return fleet.task(pushed[host, step][0])

        for step in long_steps:
            for host in hosts:
                at_leisure(pushed[host, step][1].exists, "the long command runs")
            worker = int(task("a", step)["worker"].rpartition(":")[2])
            with faults.kill(fleet.cluster.wait_leader()):
                os.kill(worker, signal.SIGKILL)
                fleet.daemon = fleet.cluster.wait_leader()
                fleet.start_worker()
                at_leisure(lambda: task("a", step + 1)["error"], "the next waits")  # noqa: B023
                assert task("a", step)["result"]["output"].endswith(OUTCOME_UNKNOWN)
            (tmp_path / f"go-{step}").touch()

        expected = [f"{what} {step}" for step in steps for what in ("begin", "end")]
        at_leisure(lambda: all(task(it, 5)["state"] == "done" for it in hosts), "all have run")
        for host in hosts:
            assert (tmp_path / f"{host}.log").read_text().splitlines() == expected


def test_pgrep_in_a_session_finds_only_real_programs(fleet):
    """The client runs on the same machine here, so only the session's own processes count."""
    session = fleet.daemon.call("session_open", host="web-1")["session"]["id"]
    words = ("session", "exec", "-F", str(fleet.config), session, "--", "pgrep -s 0 -f stopped-one")
    found = subprocess.run([*fleet.host.prefix, *fleet.daemon.argv(*words)], capture_output=True)
    assert (found.returncode, found.stdout, found.stderr) == (1, b"", b"")
