"""The planned stop of a worker that is a tree of processes, under a real guard."""

from __future__ import annotations

import shlex
import sys
import time

import pytest

from nefia.base import procfs
from nefia.guard.ipc import Answered, Interrupt, Stop
from nefia.guard.stop_relay import START_UP_SECONDS
from tests.guard.guard_driver import guard, shell
from tests.guard.hidden_processes import NO_CGROUPS, without
from tests.processes import lives, pid_in
from tests.waiting import until

pytestmark = pytest.mark.realtime

WORKER = """
import os, pathlib, signal, subprocess, sys, time

os.chdir(sys.argv[1])
signals = []

def note(number, frame):
    signals.append(number)
    with open("signals", "a") as file:
        print(signal.Signals(number).name, file=file)

signal.signal(signal.SIGTERM, note)
signal.signal(signal.SIGINT, note)
idle = subprocess.Popen(["sh", "-c", "trap exit TERM; echo $$ > idle; sleep 1000 & wait"])
subprocess.run("sleep 1000 & echo $! > detached", shell=True)
job = subprocess.Popen("echo $PPID > pid; until [ -e go ]; do sleep 0.01; done", shell=True)
job.wait()
print("A pipeline must still be there.", flush=True)
pathlib.Path("job").write_text(str(job.returncode))
while not signals:
    time.sleep(0.01)
"""
"""It runs one job, records its signals, and leaves an idle child and a detached process behind."""
POOL = """
import concurrent.futures, multiprocessing, os, pathlib, signal, sys, time

def die(number, frame):
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)

signal.signal(signal.SIGTERM, die)
pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("forkserver"))
pathlib.Path(sys.argv[1]).write_text(f"{pool.submit(os.getpid).result()}\\n")
time.sleep(1000)
"""
LAUNCHER = """
import signal, subprocess, sys

worker = subprocess.Popen(sys.argv[1:])
signal.signal(signal.SIGTERM, lambda *_: sys.exit(worker.terminate()))
worker.wait()
"""
IDLE_WORKER = """
import signal, subprocess, sys

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
subprocess.Popen(["sh", "-c", sys.argv[1]])
signal.pause()
"""
JOB = "echo $$ > pid; until [ -e go ]; do sleep 0.01; done; touch finished"
PYTHON_LOOP = "import subprocess, sys\nwhile True: subprocess.run(sys.argv[1:])"
POLLING_LOOP = "import subprocess, sys\nwhile True: subprocess.run(sys.argv[1:], timeout=1000)"
PERL_LOOP = """
$SIG{TERM} = sub { $SIG{TERM} = 'DEFAULT'; kill TERM, $$ };
(fork) ? wait : exec @ARGV while 1
"""
"""It catches the signal only to die of it, as the runtimes of Node.js, Go and Ruby do."""
EXITING_PYTHON_LOOP = """
import signal, subprocess, sys, threading

def work():
    while True:
        subprocess.Popen(sys.argv[2:]).wait()

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
if sys.argv[1] == "thread":
    threading.Thread(target=work, daemon=True).start()
    signal.pause()
work()
"""
EXITING_PERL_LOOP = (
    "$SIG{TERM} = sub { exit }; $SIG{CHLD} = sub {}; (fork) ? sleep : exec @ARGV while 1"
)
"""It learns of its job's end from SIGCHLD, as Node.js does."""
EXITING_LOOPS = {
    "shell that exits": "trap 'exit 0' TERM; while true; do JOB & wait; done",
    "shell that ends its helper": (
        "sleep 1000 & p=$!; trap 'kill $p; wait $p; exit 0' TERM; while true; do JOB & wait; done"
    ),
    "Python that exits": f"exec {shlex.join([sys.executable, '-c', EXITING_PYTHON_LOOP])} main JOB",
    "thread": f"exec {shlex.join([sys.executable, '-c', EXITING_PYTHON_LOOP])} thread JOB",
    "event loop": f"exec {shlex.join(['perl', '-e', EXITING_PERL_LOOP])} JOB",
}
"""Their own handler exits with 0 while the job runs."""
LOOPS = {
    **EXITING_LOOPS,
    "shell": "while true; do JOB; done",
    "shell with a clean-up": "exec bash -c 'trap true EXIT; while true; do \"$@\"; done' - JOB",
    "script": "echo 'while true; do \"$@\"; done' > loop; exec sh loop JOB -c 4",
    "sourced": "echo 'while true; do JOB; done' > loop; . ./loop",
    "interrupted wait": "trap stop=1 TERM; while [ -z $stop ]; do JOB & wait; done",
    "runtime with a handler": f"exec {shlex.join(['perl', '-e', PERL_LOOP])} JOB",
    "Python": f"exec {shlex.join([sys.executable, '-c', PYTHON_LOOP])} JOB",
    "polling": f"exec {shlex.join([sys.executable, '-c', POLLING_LOOP])} JOB",
}
WRAPPERS = {
    "exec": "exec WORKER",
    "shell": "cd / && WORKER; true",
    "two shells": "(WORKER; true); true",
    "forwards and exits": "trap 'kill $p' TERM; WORKER & p=$!; wait",
    "forwards and cleans up": "trap 'kill $p' TERM; WORKER & p=$!; wait; true",
    "forwards and dies": 'bash -c \'trap "kill \\$p" EXIT; "$@" & p=$!; wait\' - WORKER',
    "bash": "exec bash -c '\"$@\"; true' - WORKER",
    "shell and script": "cd DIR; echo 'WORKER; true' > start; sh start; true",
    "script beside it": "cd DIR; echo 'sleep 1000; true' > beat; sh beat & WORKER; true",
    "pipeline": "WORKER | cat",
    "forwards and waits": "trap 'kill $p' TERM; WORKER & p=$!; wait; wait; exit 143",
    "forwards to one of two": "trap 'kill $p' TERM; sleep 1000 & WORKER & p=$!; wait",
    "launcher": f"exec {shlex.join([sys.executable, '-c', LAUNCHER])} WORKER",
}
NEVER = 600
"""A `stop_timeout` that is longer than any wait of a test."""


@pytest.fixture(params=["cgroups", "proc"])
def running(request, monkeypatch, tmp_path):
    if request.param == "proc":
        without(monkeypatch, NO_CGROUPS)
    with guard(tmp_path) as process:
        assert process.begin(lease=60) == ""
        yield process


def start_worker(running, directory, wrapper):
    """Return the PIDs of the processes that the worker will leave behind."""
    (directory / "worker.py").write_text(WORKER)
    script = wrapper.replace("WORKER", f"{sys.executable} DIR/worker.py DIR")
    script = script.replace("DIR", str(directory))
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""
    pid_in(directory / "pid")
    return pid_in(directory / "idle"), pid_in(directory / "detached")


@pytest.mark.parametrize("wrapper", WRAPPERS.values(), ids=WRAPPERS.keys())
def test_the_worker_gets_one_signal_and_its_helpers_get_theirs_after_the_job(
    running, tmp_path, wrapper
):
    helpers = start_worker(running, tmp_path, wrapper)

    running.send(Stop(running.next_seq(), "app", "planned"))
    until((tmp_path / "signals").exists, "the worker has its signal")
    assert not running.has_sent(Answered, within=0.1)
    assert all(map(lives, helpers))
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""
    assert (tmp_path / "job").read_text() == "0"
    assert (tmp_path / "signals").read_text() == "SIGTERM\n"
    assert not any(map(lives, helpers))


def assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, directory, name="app"):
    pid_in(directory / "pid")
    loop = pid_in(directory / "loop-pid")
    until(lambda: procfs.naps(loop), "the loop waits for its job")

    running.send(Stop(running.next_seq(), name, "planned"))
    until(lambda: not lives(loop), "the loop has ended")
    assert not running.has_sent(Answered, within=0.1)
    (directory / "go").touch()

    assert running.receive(Answered).error == ""
    assert (directory / "finished").exists()


@pytest.mark.parametrize("handler", ["", "trap exit TERM; "], ids=["plain", "with a handler"])
@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS.keys())
def test_the_job_of_a_loop_that_ends_at_the_signal_is_finished(running, tmp_path, loop, handler):
    (tmp_path / "job").write_text(handler + JOB)
    script = f"cd {tmp_path}; echo $$ > loop-pid; {loop.replace('JOB', 'sh job')}"
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""

    assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, tmp_path)


@pytest.mark.parametrize("is_script", [False, True], ids=["sh -c", "script"])
@pytest.mark.parametrize("name", ["shell", "runtime with a handler", "Python", "event loop"])
def test_the_job_of_a_loop_behind_a_shell_is_finished(running, tmp_path, name, is_script):
    (tmp_path / "job").write_text(JOB)
    (tmp_path / "loop").write_text(f"echo $$ > loop-pid; {LOOPS[name].replace('JOB', 'sh job')}")
    (tmp_path / "start").write_text(wrapper := f"cd {tmp_path} && sh loop; true")
    command = f"exec sh {tmp_path}/start" if is_script else wrapper
    config = shell(command, finishes_jobs=True, stop_timeout=NEVER)
    assert running.start(config, is_wrapper_script=is_script) == ""

    assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, tmp_path)


@pytest.mark.parametrize("then", ["wait", "wait; wait; exit 0"], ids=["exits", "waits"])
@pytest.mark.parametrize("name", ["shell", "polling", "Python that exits", "event loop"])
def test_the_job_of_a_loop_is_finished_if_a_wrapper_forwards_the_signal(
    running, tmp_path, name, then
):
    (tmp_path / "job").write_text(JOB)
    (tmp_path / "loop").write_text(f"echo $$ > loop-pid; {LOOPS[name].replace('JOB', 'sh job')}")
    wrapper = f"cd {tmp_path}; trap 'kill $!' TERM; sh loop & {then}"
    assert running.start(shell(wrapper, finishes_jobs=True, stop_timeout=NEVER)) == ""

    assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, tmp_path)


def test_a_job_that_begins_after_the_start_up_is_finished_however_its_loop_ends(tmp_path):
    poll = "import signal, subprocess, sys, time; signal.signal(15, lambda *_: sys.exit())"
    poll += f"; time.sleep({START_UP_SECONDS + 1}); subprocess.Popen(['sh', 'job']).wait(1000)"
    later = f"echo $$ > loop-pid; sleep {START_UP_SECONDS + 1}"
    workers = {
        "polls": f"echo $$ > loop-pid; exec {shlex.join([sys.executable, '-c', poll])}",
        "sleeps": f"trap 'exit 0' TERM; {later}; sh job & while true; do sleep 0.01; done",
        "behind-a-shell": "sh loop; true",
    }
    with guard(tmp_path) as running:
        assert running.begin(lease=120) == ""
        for name, code in workers.items():
            (directory := tmp_path / name).mkdir()
            (directory / "job").write_text(f"trap exit TERM; {JOB}")
            (directory / "loop").write_text(f"{later}; while true; do sh job; done")
            config = shell(
                f"cd {directory}; {code}", name=name, finishes_jobs=True, stop_timeout=NEVER
            )
            assert running.start(config) == ""
        time.sleep(START_UP_SECONDS)

        for name in workers:
            assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, tmp_path / name, name)


def test_python_has_no_handler_of_its_own_just_because_it_catches_sigint(running, tmp_path):
    (tmp_path / "job").write_text(f"echo $PPID > loop-pid; {JOB}")
    loop = "import subprocess\nwhile True: subprocess.Popen(['sh', 'job']).wait()"
    script = f"cd {tmp_path}; exec {shlex.join([sys.executable, '-c', loop])}"
    config = shell(script, finishes_jobs=True, stop_signal="INT", stop_timeout=NEVER)
    assert running.start(config) == ""

    assert_that_a_stop_ends_the_loop_and_awaits_its_job(running, tmp_path)


def test_the_sleeping_child_of_a_worker_without_a_job_gets_the_signal(running, tmp_path):
    idle = f"trap exit TERM; sleep 1000 & echo $$ > {tmp_path}/idle; wait"
    script = shlex.join(["exec", sys.executable, "-c", IDLE_WORKER, idle])
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""
    child = pid_in(tmp_path / "idle")
    until(lambda: procfs.naps(child), "the child is asleep")

    assert running.stop("app") == ""
    assert not lives(child)
    until(lambda: "stop_signal_passed_on" in running.log.read_text(), "the signal is logged")


def test_the_idle_child_of_a_loop_that_finishes_its_job_gets_the_signal(running, tmp_path):
    """A shell runs its trap only when the command in its foreground has ended."""
    (tmp_path / "job").write_text(JOB)
    loop = "trap 'exit 0' TERM; sleep 1000 & echo $! > idle; while true; do sh job; done"
    config = shell(f"cd {tmp_path}; {loop}", finishes_jobs=True, stop_timeout=NEVER)
    assert running.start(config) == ""
    pid_in(tmp_path / "pid")

    running.send(Stop(running.next_seq(), "app", "planned"))
    assert not running.has_sent(Answered, within=0.1)
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""
    assert not lives(pid_in(tmp_path / "idle"))


def test_a_worker_behind_a_shell_is_told_of_an_interruption(running, tmp_path):
    start_worker(running, tmp_path, WRAPPERS["shell"])

    running.send(Interrupt("app", "a service has failed"))

    assert running.stop("app") == ""
    assert sorted((tmp_path / "signals").read_text().split()) == ["SIGINT", "SIGTERM"]


def test_a_process_that_ignores_the_signal_does_not_keep_it_from_the_others(running, tmp_path):
    """The resource tracker ends after the pool's process, which is a child of the fork server."""
    script = shlex.join(["exec", sys.executable, "-c", POOL, str(tmp_path / "pid")])
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""
    in_pool = pid_in(tmp_path / "pid")

    assert running.stop("app") == ""
    assert not lives(in_pool)
