"""A function that hangs beyond its time limit ends the process of a declared worker."""

import os
import signal
import subprocess
import sys

import pytest

from nefia.guard import STOP_TIMEOUT
from tests.client.queue_daemon import QueueDaemon

pytestmark = pytest.mark.slow

PROGRAM = """
import ctypes, os, socket, sys, threading, time
import nefia
from nefia.client import overrun

overrun.GRACE_SECONDS = {grace}
overrun.KILL_SECONDS = {kill}

def wait_for_answer():
    ours, theirs = socket.socketpair()
    ours.recv(1)

def do(task, lease):
    worker.stop()
    {work}

worker = nefia.Worker(nefia.Client(sys.argv[1]), "default", do, time_limit={limit})
{run}
"""
IN_A_THREAD = "threading.Thread(target=worker.run).start()"


def run(tmp_path, work, is_declared=True, **values):
    """Return the ended process of a worker that has got one task, and that task."""
    values = {"grace": 0.05, "kill": 60, "limit": 0.05, "run": "worker.run()"} | values
    argv = [sys.executable, "-c", PROGRAM.format(work=work, **values), tmp_path / "admin.sock"]
    environment = os.environ | ({STOP_TIMEOUT: "10m"} if is_declared else {})
    with QueueDaemon(tmp_path) as daemon:
        daemon.push([1])
        process = subprocess.run(argv, env=environment, capture_output=True, text=True, timeout=90)
    return process, daemon.tasks()[0]


def test_the_process_ends_after_the_report_and_says_where_it_hangs(tmp_path):
    process, task = run(tmp_path, "wait_for_answer()", grace=2)
    assert process.returncode == 1
    assert "in wait_for_answer" in process.stderr
    assert (task.state, task.attempt, "time limit" in task.error) == ("pending", 1, True)


@pytest.mark.release
def test_the_kernel_ends_a_function_that_keeps_the_interpreters_lock(tmp_path):
    process, _ = run(tmp_path, "ctypes.PyDLL(None).pause()", limit=0.5, kill=0.05)
    assert process.returncode == -signal.SIGKILL


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    "options",
    [{"is_declared": False}, {"run": IN_A_THREAD}, {"grace": 60}, {"limit": None}],
    ids=["undeclared", "in a thread", "within the grace", "no limit"],
)
def test_any_other_worker_waits_for_its_function(tmp_path, options):
    process, _ = run(tmp_path, "time.sleep(0.4)", kill=0.05, **options)
    assert process.returncode == 0


@pytest.mark.release
def test_nothing_ends_a_worker_between_its_tasks(tmp_path):
    keep_running = "threading.Timer(1.5, worker.stop).start(); worker._stopping = False"
    process, task = run(tmp_path, keep_running, limit=1, kill=0.05)
    assert (process.returncode, task.state) == (0, "done")


@pytest.mark.release
def test_a_forked_child_leaves_the_function_without_an_error(tmp_path):
    work = "return os.wait()[1] if os.fork() else None"
    process, task = run(tmp_path, work, limit=60)
    assert (process.returncode, task.result) == (0, b"0")
