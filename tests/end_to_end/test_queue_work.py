"""`nefia queue work` as a process, on real daemons: its signals, its lease, and a switchover."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from nefia.base.errors import Overloaded
from tests.lab import trusted
from tests.lab.cluster import all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

GATED = (
    'echo $$ >>"$0/$NEFIA_TASK_ID.pid"; until [ -e "$0/$NEFIA_TASK_ID.go" ]; do sleep 0.05; done'
)
"""A command that records each of its starts, and ends when the test says so."""


@pytest.fixture
def daemon(tmp_path):
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        yield cluster.form().wait_leader()


@contextmanager
def working(daemon, directory, *options):
    argv = daemon.argv("queue", "work", "--queue=q", *options, "--", "sh", "-c", GATED, directory)
    with subprocess.Popen(argv) as process:
        try:
            yield process
        finally:
            process.kill()


def push(daemon):
    return daemon.call("queue_push", queue="q", payload=None)["task"]["id"]


def starts(directory, task_id):
    path = directory / f"{task_id}.pid"
    return path.read_text().split() if path.exists() else []


def begun(daemon, directory):
    """Push a task, and return its id once its command runs."""
    task_id = push(daemon)
    until(lambda: starts(directory, task_id), "the command runs")
    return task_id


def is_gone(directory, task_id):
    return not os.path.exists(f"/proc/{starts(directory, task_id)[0]}/cwd")


def threads(process):
    return len(os.listdir(f"/proc/{process.pid}/task"))


def states(daemon):
    return [(task["state"], task["attempt"]) for task in all_tasks(daemon)]


def test_on_sigterm_it_finishes_or_returns_its_tasks_and_takes_no_more(daemon, tmp_path):
    with working(daemon, tmp_path, "--concurrency=3", "--stop-timeout=4s") as worker:
        quick = begun(daemon, tmp_path)
        slow = begun(daemon, tmp_path)
        before = threads(worker)
        worker.terminate()
        until(lambda: threads(worker) < before, "the idle thread has withdrawn its claim")
        (tmp_path / f"{quick}.go").touch()
        until(lambda: states(daemon)[0] == ("done", 1), "the quick task is done")
        push(daemon)
        assert worker.wait(30) == 0
    until(lambda: states(daemon)[2] == ("pending", 0), "the late task has lost no attempt")
    assert states(daemon)[1] == ("pending", 1)
    assert daemon.call("queue_stats")["queues"]["q"]["ready"] == 2
    assert is_gone(tmp_path, slow)


def test_a_second_signal_returns_the_tasks_at_once(daemon, tmp_path):
    with working(daemon, tmp_path, "--stop-timeout=1h") as worker:
        begun(daemon, tmp_path)
        worker.send_signal(signal.SIGINT)
        worker.terminate()
        assert worker.wait(30) == 0
    assert states(daemon) == [("pending", 1)]


def test_work_in_the_background_is_part_of_the_attempt(daemon, tmp_path):
    script = f"(sleep 2; touch {tmp_path}/sent) & echo started"
    with subprocess.Popen(
        daemon.argv("queue", "work", "--queue=q", "--", "sh", "-c", script)
    ) as it:
        waited = daemon.cli("queue", "push", "--queue=q", "--wait", "1")
        it.terminate()
    assert (waited.returncode, waited.stdout) == (0, "started\n")
    assert (tmp_path / "sent").exists()


def test_python_is_not_forked_for_each_task(daemon):
    push_and_wait = ("queue", "push", "--queue=q", "--wait", "1")
    argv = daemon.argv("queue", "work", "--queue=q", "--", "sh", "-c", "echo $PPID")
    with subprocess.Popen(argv) as worker:
        try:
            parents = {daemon.ok(*push_and_wait) for _ in range(3)}
        finally:
            worker.terminate()
    assert len(parents) == 1


def test_its_commands_die_with_it(daemon, tmp_path):
    with working(daemon, tmp_path) as worker:
        task_id = begun(daemon, tmp_path)
        worker.kill()
        until(lambda: is_gone(tmp_path, task_id), "the command is gone")


@pytest.mark.parametrize("fault", ["cancel", "outage"])
def test_a_lost_lease_stops_the_command(daemon, tmp_path, fault):
    with working(daemon, tmp_path, "--lease=2s") as worker:
        task_id = begun(daemon, tmp_path)
        if fault == "cancel":
            daemon.call("queue_cancel", id=task_id)
        else:
            daemon.kill()
        until(lambda: is_gone(tmp_path, task_id), "the command is gone")
        assert worker.poll() is None


def test_as_a_service_it_finishes_its_commands_in_a_switchover(tmp_path):
    """The command outlasts the 10 s that other services, and workers outside of one, have."""
    script = 'echo $$ >>"$0/1.pid"; sleep 12; echo "$DSN in $HOME"'
    run = trusted.command_line(sys.executable, "-m", "nefia", "queue", "work", "--queue=q")
    with new_cluster(tmp_path, 2, raft=PATIENT) as cluster:
        for node in cluster.daemons:
            own = [*run, "--", "sh", "-c", script, str(tmp_path)]
            service = {"name": "work", "kind": "command", "run": own}
            service["env"] = {"DSN": "postgres://secret"}
            node.configure(services=[service])
        leader = cluster.form().wait_leader()
        task_id = begun(leader, tmp_path)
        moved = leader.cli("cluster", "transfer-leader")
        assert moved.returncode == 0, moved.stderr
        task = cluster.wait_leader().call("queue_get", id=task_id)["task"]
    assert (task["state"], len(starts(tmp_path, task_id))) == ("done", 1)
    assert task["result"]["output"].startswith("*** in /")


@pytest.mark.parametrize("is_declared", [False, True])
def test_a_job_is_done_only_if_the_stop_signal_has_spared_it(tmp_path, is_declared):
    script = "trap 'exit 0' TERM; echo $$ >>$0/1.pid; sleep 3 & wait; touch $0/sent"
    run = ["nice", *trusted.command_line(sys.executable, "-m", "nefia", "queue", "work")]
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        [node] = cluster.daemons
        run += ["--queue=q", "--", "sh", "-c", script, str(tmp_path)]
        service = {"name": "work", "kind": "command", "run": run, "finishes_jobs": is_declared}
        node.configure(services=[service | {"env": {"NEFIA_SOCKET": str(node.socket)}}])
        cluster.form().wait_leader()
        begun(node, tmp_path)
        node.ok("service", "stop", "work")
        assert (tmp_path / "sent").exists() == is_declared
        assert states(node) == [("done" if is_declared else "pending", 1)]


def test_as_a_service_it_leaves_all_of_stop_timeout_to_its_commands(tmp_path):
    """Both commands never end. One notes when it is stopped, and the other has to be killed."""
    script = (
        'stopped() { date +%s.%N >"$0/stopped"; exit; }; '
        '[ "$NEFIA_TASK_ID" = 1 ] && trap stopped TERM || trap "" TERM; '
        'echo $$ >>"$0/$NEFIA_TASK_ID.pid"; sleep 1000 & wait'
    )
    run = trusted.command_line(
        sys.executable, "-m", "nefia", "queue", "work", "--queue=q", "--concurrency=2"
    )
    run += ["--", "sh", "-c", script, str(tmp_path)]
    service = {"name": "work", "kind": "command", "run": run, "stop_timeout": "2s"}
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        [node] = cluster.daemons
        node.configure(services=[service])
        cluster.form().wait_leader()
        begun(node, tmp_path)
        begun(node, tmp_path)
        asked_at = time.time()
        node.call("service_stop", name="work")
        until(lambda: states(node) == [("pending", 1)] * 2, "the worker has returned both tasks")
        errors = {task["error"] for task in all_tasks(node)}
    assert float((tmp_path / "stopped").read_text()) >= asked_at + 2
    assert errors == {"stopped, since the worker was stopped"}


HANGING_WORKER = """
import socket, nefia, nefia.client.overrun
nefia.client.overrun.GRACE_SECONDS = 3

def do(task, lease):
    ours, theirs = socket.socketpair()
    return ours.recv(1) if task.id == "1" else "served"

nefia.Worker(nefia.Client(), "q", do, time_limit=1).run()
"""


def test_a_declared_worker_that_hangs_is_started_again_and_serves_its_queue(tmp_path):
    run = trusted.command_line(sys.executable, "-c", f"exec({HANGING_WORKER!r})")
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        [node] = cluster.daemons
        service = {"name": "work", "kind": "command", "run": run, "finishes_jobs": True}
        node.configure(services=[service])
        cluster.form().wait_leader()
        node.call("queue_push", queue="q", payload=None, max_attempts=1)
        push(node)
        until(lambda: states(node) == [("dead", 1), ("done", 1)], "the next task is done")


def raise_limit(daemon):
    """Wait until claims are held back, and do what their refusal says."""

    def is_held_back():
        size = daemon.status()["state_size"]
        return size["used_bytes"] > 1.25 * size["limit_bytes"]

    until(is_held_back, "the reserve is used up", seconds=240, pause=0.2)
    with pytest.raises(Overloaded, match="raise state_limit"):
        daemon.call("queue_claim", worker="w", queue="q")
    daemon.configure(state_limit="32MiB")
    os.kill(daemon.pid, signal.SIGHUP)


@pytest.mark.parametrize("retry_on", ["255", "3"])
def test_a_full_state_costs_no_exit_code_and_no_result(tmp_path, retry_on):
    """A long error loses its output. A result does not, so the claims wait for a higher limit."""
    hosts = [f"web-{number}" for number in range(350)]
    loud = "head -c 15360 /dev/zero | tr '\\0' x; exit 3"
    with new_cluster(tmp_path, 1, raft=PATIENT) as cluster:
        cluster.daemons[0].configure(state_limit="8MiB")
        daemon = cluster.form().wait_leader()
        work = "work", "--queue=q", "--concurrency=16", "--retry-on", retry_on, "--retry-after=0s"
        push = "push", "--queue=q", "--hosts", ",".join(hosts), "--wait", "--timeout=4m", "1"
        argv = daemon.argv("queue", *work, "--", "sh", "-c", loud)
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as worker:
            try:
                with ThreadPoolExecutor(1) as operator:
                    raised = operator.submit(raise_limit, daemon) if retry_on == "255" else None
                    argv = daemon.argv("queue", *push)
                    waited = subprocess.run(argv, capture_output=True, text=True)
            finally:
                worker.kill()
        tasks = all_tasks(daemon)
    assert waited.returncode == 1
    assert "350 of 350 tasks did not succeed" in waited.stderr
    if retry_on == "3":
        assert {task["error"].splitlines()[0] for task in tasks} == {"exit code 3"}
    else:
        results = {(task["result"]["exit_code"], task["result"]["omitted_bytes"]) for task in tasks}
        assert results == {(3, 0)}
        raised.result()
