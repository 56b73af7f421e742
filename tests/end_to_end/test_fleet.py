"""The worker of docs/start/fleet.md with a real sshd, which listens on a host of the test."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from tests.end_to_end.fleet import NEEDS_FLEET, Fleet
from tests.lab import faults
from tests.waiting import at_leisure, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, NEEDS_FLEET]

DROP = 'set -- $SSH_CONNECTION; ss -Hntp "dport = $2" | grep -oP "pid=\\K\\d+" | xargs kill -9'
"""Kills the sshd of the command's own connection."""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("fleet"), stack)


def kill_worker(fleet, task_id, number=signal.SIGKILL):
    os.kill(int(fleet.task(task_id)["worker"].rpartition(":")[2]), number)


def test_a_command_whose_connection_ends_has_its_result(fleet):
    result = fleet.result_of_one_run(*fleet.push(f"echo so far; {DROP}; sleep 1; echo end; exit 3"))
    assert result == {"exit_code": 3, "output": "so far\nend\n", "omitted_bytes": 0}
    until(lambda: not [*fleet.var_tmp.glob("nefia-fleet-*/*")], "the host's files are removed")


def test_the_time_limit_stops_a_command_on_its_host(fleet):
    result = fleet.result_of_one_run(*fleet.push("echo so far; echo $$ >limited; sleep 1000"))
    assert (result["exit_code"], result["output"].splitlines()[0]) == (124, "so far")
    assert int((fleet.directory / "limited").read_text()) not in fleet.host.processes()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_command_outlasts_its_worker_even_with_one_attempt(fleet, number):
    go = f"go-{number}"
    task_id, begun = fleet.push(f"until [ -e {go} ]; do sleep 0.1; done; echo end", max_attempts=1)
    until(begun.exists, "the command runs")
    kill_worker(fleet, task_id, number)
    until(lambda: fleet.task(task_id)["state"] == "pending", "the task has no worker")
    (fleet.directory / go).touch()
    fleet.start_worker()
    assert fleet.result_of_one_run(task_id, begun)["output"] == "end\n"


def test_wait_says_that_the_outcome_is_unknown(fleet):
    lost = f"rm -r /var/tmp/nefia-fleet-$USER; {DROP}; sleep 5"
    words = ("--queue=fleet", "--host=web-1", "--wait", json.dumps(lost))
    waited = fleet.daemon.cli("queue", "push", *words)
    assert waited.returncode == 1
    assert "unknown outcome" in waited.stderr
    assert "unknown" in fleet.daemon.ok("queue", "list", "--failed").splitlines()[-1]


def test_a_command_that_fills_the_disk_keeps_its_result(fleet):
    """The first command finds room at first. The second goes to another directory."""
    fleet.host.run("mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", str(fleet.home))
    try:
        fills = "echo before; sleep 0.2; cat /dev/zero >~/full 2>&-; seq 2000; exit 3"
        result = fleet.result_of_one_run(*fleet.push(fills))
        assert result["exit_code"] == 3
        assert result["output"].startswith("before\n")
        assert "\n2000\n" in result["output"]
        fleet.host.run("sh", "-c", f"sleep 2; cat /dev/zero >{fleet.home}/fuller", check=False)
        result = fleet.result_of_one_run(*fleet.push(f"{DROP}; echo end"))
        assert result["output"] == "end\n"
    finally:
        fleet.host.run("umount", "--lazy", str(fleet.home))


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


def test_unordered_commands_run_at_once_on_one_host(tmp_path):
    with ExitStack() as stack:
        fleet = Fleet(tmp_path, stack, options=["--unordered"])
        waiting = fleet.push("until [ -e go ]; do sleep 0.1; done", host="web-1")
        fleet.result_of_one_run(*fleet.push("touch go", host="web-1"))
        assert fleet.result_of_one_run(*waiting)["exit_code"] == 0


def test_a_cancellation_stops_the_command_before_the_next_begins(fleet):
    slow_to_stop = (
        "trap 'sleep 1; echo v1 >>stuck; exit' TERM; echo so far; touch ready; sleep 1000"
    )
    hanging, _ = fleet.push(slow_to_stop, host="stuck")
    following = fleet.push("echo v2 >>stuck", host="stuck")
    until((fleet.directory / "ready").exists, "the first command runs")
    fleet.daemon.ok("queue", "cancel", hanging)
    fleet.result_of_one_run(*following)
    assert (fleet.directory / "stuck").read_text() == "v1\nv2\n"
    assert fleet.task(hanging)["state"] == "cancelled"
    assert "so far" in fleet.task(hanging)["error"]


def test_a_command_on_a_host_that_is_gone_waits_until_it_is_abandoned(fleet):
    sshd = fleet.listen(25)
    task_id, _ = fleet.push(f"kill {sshd}; sleep 0.5; {DROP}; sleep 1000", host="gone")
    until(lambda: "Connection refused" in fleet.task(task_id)["error"], "the host is gone")
    fleet.daemon.ok("queue", "cancel", task_id)
    until(lambda: "Connection refused" in fleet.task(task_id)["error"], "the stop has failed")
    assert fleet.task(task_id)["finished_at"] is None
    fleet.daemon.ok("queue", "cancel", "--abandon", task_id)
    assert fleet.task(task_id)["state"] == "cancelled"


def test_commands_keep_their_order_while_leaders_and_workers_are_killed(tmp_path):
    """The commands of steps 1 and 4 still run when their worker is killed."""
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
            first = task("a", step)
            worker = int(first["worker"].rpartition(":")[2])
            with faults.kill(fleet.cluster.wait_leader()):
                os.kill(worker, signal.SIGKILL)
                fleet.daemon = fleet.cluster.wait_leader()
                fleet.start_worker()
                at_leisure(lambda: task("a", step)["token"] > first["token"], "it is taken over")  # noqa: B023
            (tmp_path / f"go-{step}").touch()

        expected = [f"{what} {step}" for step in steps for what in ("begin", "end")]
        at_leisure(lambda: all(task(it, 5)["state"] == "done" for it in hosts), "all have run")
        for host in hosts:
            assert (tmp_path / f"{host}.log").read_text().splitlines() == expected
        assert {task(*each)["result"]["exit_code"] for each in pushed} == {0}


def test_pgrep_in_a_session_finds_only_real_programs(fleet):
    """The client runs on the same machine here, so only the session's own processes count."""
    session = fleet.daemon.call("session_open", host="web-1")["session"]["id"]
    words = ("session", "exec", "-F", str(fleet.config), session, "--", "pgrep -s 0 -f stopped-one")
    found = subprocess.run([*fleet.host.prefix, *fleet.daemon.argv(*words)], capture_output=True)
    assert (found.returncode, found.stdout, found.stderr) == (1, b"", b"")
