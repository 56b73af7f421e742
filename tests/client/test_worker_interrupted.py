"""A program with a `nefia.Worker` that gets Ctrl-C, or whose task forks."""

import json
import signal
import subprocess
import sys

import pytest

from tests.client.queue_daemon import QueueDaemon

DONE = ("done", 1)
UNTOUCHED = ("pending", 0)
PROGRAM = """
import os, signal, sys, nefia
from nefia.client import courier, held_tasks
held_tasks.AHEAD_SECONDS = held_tasks.REPORT_SECONDS = held_tasks.RETURN_SECONDS = 3600
signal.signal(signal.SIGINT, signal.default_int_handler)
def ctrl_c():
    signal.raise_signal(signal.SIGINT)
def do(task, lease):
    os.write(1, b"%d " % task.payload)
    if task.payload == 6:
        worker.stop()
    if task.payload == 4:
        {work}
    return task.payload
{before}
worker = nefia.Worker(nefia.Client(sys.argv[1]), "", do)
worker.run()
assert signal.getsignal(signal.SIGINT) is {handler}
"""


@pytest.fixture
def daemon(tmp_path):
    with QueueDaemon(tmp_path) as daemon:
        daemon.push(range(7))
        yield daemon


@pytest.fixture
def run(tmp_path, daemon):
    def run(work="pass", before="", handler="signal.default_int_handler"):
        """Return the exit code, and the tasks that have begun. The last claim takes 3 to 6."""
        text = PROGRAM.format(work=work, before=before, handler=handler)
        argv = [sys.executable, "-c", text, tmp_path / "admin.sock"]
        process = subprocess.run(argv, stdout=subprocess.PIPE, timeout=60)
        return process.returncode, [int(each) for each in process.stdout.split()]

    return run


def before_each(method, act):
    return (
        f"method = courier.Courier.{method}\n"
        f"courier.Courier.{method} = lambda *arguments: ({act}, method(*arguments))[-1]\n"
    )


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("presses", ["ctrl_c()", "ctrl_c(), ctrl_c()"])
def test_ctrl_c_between_a_task_and_its_report_loses_nothing(daemon, run, presses):
    assert run(before=before_each("finish", presses)) == (-signal.SIGINT, [0])
    assert daemon.states() == [DONE] + [UNTOUCHED] * 6


def test_a_handler_that_exits_between_a_task_and_its_report_loses_nothing(daemon, run):
    before = before_each("finish", "signal.raise_signal(signal.SIGTERM)")
    before += "signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))"
    assert run(before=before) == (3, [0])
    assert daemon.states() == [DONE] + [UNTOUCHED] * 6


@pytest.mark.release
def test_a_later_ctrl_c_ends_the_wait_for_the_reports(run):
    before = "from nefia.client import termination\ntermination.REPORT_SECONDS = 0\n"
    before += before_each("__exit__", "ctrl_c(), ctrl_c(), os._exit(4)")
    assert run(before=before)[0] == -signal.SIGINT


@pytest.mark.release
def test_a_task_that_arrives_with_the_stop_is_returned(daemon, run):
    assert run(before=before_each("_hold", "worker.stop()")) == (0, [])
    assert daemon.states() == [UNTOUCHED] * 7


@pytest.mark.release
def test_ctrl_c_interrupts_the_task(daemon, run):
    assert run("ctrl_c()") == (-signal.SIGINT, [0, 1, 2, 3, 4])
    assert daemon.states() == [DONE] * 4 + [("pending", 1)] + [UNTOUCHED] * 2


@pytest.mark.release
def test_a_programs_own_handler_stays(daemon, run):
    before = "def own(*_): pass\nsignal.signal(signal.SIGINT, own)"
    assert run("ctrl_c()", before, handler="own") == (0, list(range(7)))


@pytest.mark.release
def test_ctrl_c_interrupts_a_forked_child_at_once(daemon, run):
    run("return os.waitstatus_to_exitcode(os.wait()[1]) if os.fork() else (ctrl_c(), os._exit(0))")
    assert json.loads(daemon.tasks()[4].result) == -signal.SIGINT


@pytest.mark.release
def test_a_forked_child_that_returns_is_no_second_worker(daemon, run):
    assert run("return os.wait()[1] if os.fork() else 'child'") == (0, list(range(7)))
    assert daemon.states() == [DONE] * 7
    assert json.loads(daemon.tasks()[4].result) == 0
