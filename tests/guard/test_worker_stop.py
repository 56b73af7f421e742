"""The planned stop of a worker that is a tree of processes, under a real guard."""

import shlex
import sys

import pytest

from nefia.guard.ipc import Answered, Interrupt, Stop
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
LOOPS = {
    "shell": "while true; do JOB; done",
    "shell that exits": "trap 'exit 0' TERM; while true; do JOB & wait; done",
    "shell with a clean-up": "exec bash -c 'trap true EXIT; while true; do \"$@\"; done' - JOB",
    "sourced": "echo 'while true; do JOB; done' > loop; . ./loop",
    "runtime with a handler": f"exec {shlex.join(['perl', '-e', PERL_LOOP])} JOB",
    "event loop": f"exec {shlex.join(['perl', '-e', EXITING_PERL_LOOP])} JOB",
    "Python": f"exec {shlex.join([sys.executable, '-c', PYTHON_LOOP])} JOB",
    "polling": f"exec {shlex.join([sys.executable, '-c', POLLING_LOOP])} JOB",
    "Python that exits": f"exec {shlex.join([sys.executable, '-c', EXITING_PYTHON_LOOP])} main JOB",
    "thread": f"exec {shlex.join([sys.executable, '-c', EXITING_PYTHON_LOOP])} thread JOB",
}
"""They end at the signal while their job runs, although `finishes_jobs` says otherwise."""
PATIENT_LOOPS = {
    "trap": "trap exit TERM; while true; do JOB; done",
    "trap that waits": "trap 'wait; exit' TERM; while true; do JOB & wait; done",
    "trap behind a shell": "echo 'trap exit TERM; while true; do JOB; done' > loop; sh loop; true",
    "one job": "trap exit TERM; JOB; sleep 1000",
}
WRAPPERS = {
    "exec": "exec WORKER",
    "shell": "cd / && WORKER; true",
    "two shells": "(WORKER; true); true",
    "bash": "exec bash -c '\"$@\"; true' - WORKER",
    "shell and script": "cd DIR; echo 'WORKER; true' > start; sh start; true",
    "script beside it": "cd DIR; echo 'sleep 1000; true' > beat; sh beat & WORKER; true",
    "sourced file": "cd DIR; touch env; . ./env && WORKER; true",
    "flock": "exec flock DIR/lock WORKER",
    "forwards and waits": "trap 'kill $p' TERM; WORKER & p=$!; wait; wait; exit 143",
}
HASTY_FORWARDERS = {
    "exits": "trap 'kill $p; sleep 0.2; exit' TERM; WORKER & p=$!; wait",
    "dies": 'exec bash -c \'trap "kill \\$p; sleep 0.2" EXIT; "$@" & p=$!; wait\' - WORKER',
}
"""They pause before they end, since the kernel makes one of two signals that are both pending."""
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
def test_the_worker_gets_one_signal_and_its_idle_child_gets_one_after_the_job(
    running, tmp_path, wrapper
):
    idle, detached = start_worker(running, tmp_path, wrapper)

    running.send(Stop(running.next_seq(), "app", "planned"))
    until((tmp_path / "signals").exists, "the worker has its signal")
    assert not running.has_sent(Answered, within=0.1)
    assert lives(idle)
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""
    assert (tmp_path / "job").read_text() == "0"
    assert (tmp_path / "signals").read_text() == "SIGTERM\n"
    assert not lives(idle)
    assert not lives(detached)


def test_a_detached_process_is_spared_while_the_command_runs(running, tmp_path):
    _, detached = start_worker(running, tmp_path, WRAPPERS["exec"])

    running.send(Stop(running.next_seq(), "app", "planned"))
    until((tmp_path / "signals").exists, "the worker has its signal")

    assert not running.has_sent(Answered, within=0.3)
    assert lives(detached)


def test_a_process_that_loses_its_parent_during_the_stop_gets_the_signal(running, tmp_path):
    """Its parent was not the guard's child, so no SIGCHLD tells the guard."""
    (tmp_path / "worker").write_text(
        "trap 'read line < held; exit' TERM; mkfifo held\n"
        "sh -c 'sleep 1000 3<> held & echo $! > pid; until [ -e go ]; do sleep 0.01; done' &\n"
        "wait"
    )
    config = shell(f"cd {tmp_path}; sh worker; true", finishes_jobs=True, stop_timeout=NEVER)
    assert running.start(config) == ""
    holder = pid_in(tmp_path / "pid")

    running.send(Stop(running.next_seq(), "app", "planned"))
    assert not running.has_sent(Answered, within=0.1)
    assert lives(holder)
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""


@pytest.mark.parametrize("wrapper", HASTY_FORWARDERS.values(), ids=HASTY_FORWARDERS.keys())
def test_a_wrapper_that_forwards_the_signal_and_ends_causes_a_second(running, tmp_path, wrapper):
    start_worker(running, tmp_path, wrapper)
    signals = tmp_path / "signals"

    running.send(Stop(running.next_seq(), "app", "planned"))
    until(lambda: signals.exists() and signals.read_text().count("TERM") == 2, "it has both")
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""
    assert (tmp_path / "job").read_text() == "0"
    assert signals.read_text() == "SIGTERM\nSIGTERM\n"


def start_loop(running, directory, loop):
    (directory / "job").write_text(JOB)
    script = f"cd {directory}; {loop.replace('JOB', 'sh job')}"
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""
    pid_in(directory / "pid")


@pytest.mark.parametrize("loop", PATIENT_LOOPS.values(), ids=PATIENT_LOOPS.keys())
def test_a_loop_with_a_trap_finishes_its_job(running, tmp_path, loop):
    start_loop(running, tmp_path, loop)

    running.send(Stop(running.next_seq(), "app", "planned"))
    assert not running.has_sent(Answered, within=0.3)
    (tmp_path / "go").touch()

    assert running.receive(Answered).error == ""
    assert (tmp_path / "finished").exists()


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS.keys())
def test_the_job_of_a_loop_that_does_not_wait_gets_the_signal(running, tmp_path, loop):
    start_loop(running, tmp_path, loop)

    assert running.stop("app") == ""

    assert not (tmp_path / "finished").exists()


def test_the_sleeping_child_of_a_worker_without_a_job_gets_the_signal(running, tmp_path):
    idle = f"trap exit TERM; sleep 1000 & echo $$ > {tmp_path}/idle; wait"
    script = shlex.join(["exec", sys.executable, "-c", IDLE_WORKER, idle])
    assert running.start(shell(script, finishes_jobs=True, stop_timeout=NEVER)) == ""
    child = pid_in(tmp_path / "idle")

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
