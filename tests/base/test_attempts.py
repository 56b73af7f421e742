"""A command that is stopped, or fails and is repeated, loses every process that it has started."""

import fcntl
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from nefia.base.command_runner import CommandRunner
from nefia.base.resident_keepers import ResidentKeepers
from tests.ordinary_scripts import DETACHED, IN_GROUP, SCRIPTS
from tests.waiting import until

pytestmark = pytest.mark.slow

WORK = """#!/bin/sh
trap '' TERM
exec 9>"$0.lock"
flock 9
echo $$ >"$0.pid"
exec sleep 1000
"""


class Work:
    """A stubborn program that holds a lock for as long as it lives."""

    def __init__(self, path):
        self._path = path
        self._pid = path.with_suffix(".pid")
        path.write_text(WORK)
        path.chmod(0o755)
        self._pid.touch()

    def argv(self, name, then):
        """Return a script that starts the work in this way, and goes on once the work runs."""
        if name == "su -c" and os.geteuid():
            pytest.skip("needs root")
        begun = f"until [ -s {self._pid} ]; do sleep 0.01; done"
        return ["sh", "-c", f"WORK={self._path}\n{SCRIPTS[name]}\n{begun}\n{then}"]

    def pid(self):
        return int(until(self._pid.read_text, "the work has begun"))

    @property
    def runs(self):
        with suppress(BlockingIOError), self._path.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return False
        return True

    def end(self):
        if self.runs:
            os.kill(self.pid(), signal.SIGKILL)


@pytest.fixture
def work(tmp_path):
    made = Work(tmp_path / "work")
    yield made
    made.end()


@pytest.fixture(params=["ordinary", "resident"])
def runner_of(request):
    """Makes runners with each kind of keeper. A resident one has run a command before."""
    with ResidentKeepers() as residents:
        keepers = residents if request.param == "resident" else None
        make = partial(CommandRunner, environment=os.environ, keepers=keepers)
        if keepers:
            make(["true"]).run(output_seconds=1)
        yield make


@contextmanager
def running(runner_of, argv):
    runner = runner_of(argv)
    with ThreadPoolExecutor(1) as thread:
        try:
            yield runner, thread.submit(runner.run)
        finally:
            runner.kill()


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_stopped_command_loses_all_its_processes(runner_of, work, name):
    with running(runner_of, work.argv(name, then="sleep 1000")) as (runner, ended):
        work.pid()
        runner.terminate()
        runner.kill()
        assert ended.result() < 0 or name == "su -c"
        assert not work.runs


@pytest.mark.parametrize("name", IN_GROUP | DETACHED)
def test_a_failure_that_is_repeated_loses_all_its_processes(runner_of, work, name):
    runner = runner_of(work.argv(name, then="exit 3"))
    assert runner.run(is_repeated=bool) == 3
    assert not work.runs
    assert work.pid() in [each.pid for each in runner.killed]


@pytest.mark.parametrize("name", IN_GROUP | DETACHED)
def test_a_success_loses_only_its_process_group(runner_of, work, name):
    runner = runner_of(work.argv(name, then="exit 0"))
    assert runner.run(is_repeated=bool) == 0
    named = runner.killed if name in IN_GROUP else runner.remaining
    assert work.pid() in [each.pid for each in named]
    until(lambda: work.runs == (name in DETACHED), "only a detached process remains")


def test_another_command_keeps_its_processes(runner_of, work):
    with running(runner_of, work.argv("daemon, env -i", then="sleep 1000")):
        work.pid()
        assert runner_of(["sh", "-c", "sleep 1000 & exit 1"]).run(is_repeated=bool)
        assert work.runs


def test_a_step_may_clean_up_after_its_script_has_ended(runner_of, tmp_path):
    step = f"trap 'sleep 0.2; echo cleaned; exit' TERM; touch {tmp_path}/ready; sleep 1000 & wait"
    with running(runner_of, ["sh", "-c", 'setsid sh -c "$0" & wait', step]) as (runner, ended):
        until(lambda: len(runner.processes()) == 3 and (tmp_path / "ready").exists(), "it runs")
        until(lambda: runner.processes()[-1].name == "sleep", "it sleeps")
        runner.terminate()
        assert (ended.result(), runner.output) == (-signal.SIGTERM, b"cleaned\n")


@pytest.mark.parametrize("keepers", ["None", "ResidentKeepers()"])
def test_all_processes_die_with_the_runner(work, keepers):
    program = (
        "import os, sys; from nefia.base.command_runner import CommandRunner; "
        "from nefia.base.resident_keepers import ResidentKeepers; "
        f"CommandRunner(sys.argv[1:], os.environ, keepers={keepers}).run()"
    )
    argv = work.argv("daemon, env -i", then="sleep 1000")
    with subprocess.Popen([sys.executable, "-c", program, *argv]) as process:
        work.pid()
        process.kill()
    until(lambda: not work.runs, "the work is gone")


def test_a_killed_keeper_is_no_success(runner_of):
    with pytest.raises(ChildProcessError, match="nefia keeper"):
        runner_of(["sh", "-c", "kill -9 $PPID"]).run()


def test_the_command_inherits_no_blocked_signal(runner_of):
    runner = runner_of(["grep", "SigBlk", "/proc/self/status"])
    runner.run()
    assert int(runner.output.split()[1], 16) == 0
