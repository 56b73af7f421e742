"""The rule for a worker's stop signal, with real programs under a real guard.

Each program is stopped while its job runs. The job is a shell that dies of SIGTERM, so it is done
only if the signal spares it.
"""

import os
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from enum import Enum

import pytest

from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import Answered, Stop
from tests.guard.guard_driver import guard
from tests.processes import pid_in
from tests.waiting import until

TOOLS = ("node", "npm", "go", "ruby", "flock", "gunicorn")
pytestmark = pytest.mark.skipif(not all(map(shutil.which, TOOLS)), reason=f"needs {TOOLS}")

NEVER = 600
SETTLE_SECONDS = 1.5
"""The job goes on for this long after the stop has begun, so that a wrong signal can arrive."""

FILES = {
    "job": "echo begun >> jobs; echo $$ > pid; until [ -e go ]; do sleep 0.02; done; touch done",
    "env": "export SHOP=1",
    "package.json": '{"scripts": {"start": "node worker.js job"}}',
    "shop.py": """
import subprocess
from celery import Celery

folders = {key: "broker" for key in ("data_folder_in", "data_folder_out", "control_folder")}
app = Celery(broker="filesystem://", broker_transport_options=folders)
app.conf.worker_enable_remote_control = False

@app.task
def job():
    subprocess.run(["sh", "job"], check=True)
""",
    "web.py": """
import subprocess

def app(environ, start_response):
    subprocess.run(["sh", "job"], check=True)
    start_response("200 OK", [])
    return []
""",
    "worker.py": """
import pathlib, signal, subprocess

signals = []

def note(number, frame):
    signals.append(number)
    if len(signals) > 1:
        pathlib.Path("twice").touch()

signal.signal(signal.SIGTERM, note)
while not signals:
    subprocess.Popen(["sh", "job"]).wait()
    try:
        print("The job has ended.", flush=True)
    except BrokenPipeError:
        pathlib.Path("broken").touch()
""",
    "pool.py": """
import concurrent.futures, multiprocessing, os, signal, subprocess, sys, time

if __name__ == "__main__":
    pool = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context(sys.argv[1]))
    pool.submit(os.getpid).result()
    signals = []
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    pool.submit(subprocess.call, ["sh", "job"]).result()
    while not signals:
        time.sleep(0.02)
    os._exit(0)  # This leaves the pool behind.
""",
    "worker.js": """
const { spawn } = require("child_process");
let isBusy = process.argv[2] === "job", isStopping = false;
process.on("SIGTERM", () => { isStopping = true; if (!isBusy) process.exit(); });
spawn("sh", ["-c", "echo $$ > idle; exec sleep 1000"], { stdio: "ignore" });
const work = () => spawn("sh", ["job"]).on("exit", () => isStopping ? process.exit() : work());
if (isBusy) work();
""",
    "worker.rb": """
stopping = false
trap("TERM") { stopping = true }
spawn("sh", "-c", "echo $$ > idle; exec sleep 1000")
(ARGV[0] == "job" ? system("sh", "job") : sleep(0.02)) until stopping
""",
    "worker.go": """
package main

import ("os"; "os/exec"; "os/signal"; "syscall")

func main() {
    signals := make(chan os.Signal, 1)
    signal.Notify(signals, syscall.SIGTERM)
    exec.Command("sh", "-c", "echo $$ > idle; exec sleep 1000").Start()
    for os.Args[1] == "job" && len(signals) == 0 {
        exec.Command("sh", "job").Run()
    }
    <-signals
}
""",
}
CELERY = "/usr/bin/python3 -m celery -Ashop"
CELERY_WORKER = f"{CELERY} worker --concurrency=1 --without-mingle"
PYTHON = f"{sys.executable} worker.py"


class Outcome(Enum):
    RIGHT = "The job is done, no other begins, and the stop ends."
    IDLE = "There is no job, and the stop ends."
    JOB_SIGNALLED = "The job gets the signal."
    OUTPUT_BROKEN = "The job is done, but the worker can no longer print."
    TWO_SIGNALS = "The job is done, but the worker gets the signal twice."


CASES = {
    "Celery": (f"exec {CELERY_WORKER}", Outcome.RIGHT),
    "cd && Celery": (f"cd . && {CELERY_WORKER}; true", Outcome.RIGHT),
    "cd && gunicorn": ("cd . && gunicorn --bind unix:web.sock web:app; true", Outcome.RIGHT),
    "cd && node": ("cd . && node worker.js job; true", Outcome.RIGHT),
    "a pool of forks is left": (f"exec {sys.executable} pool.py fork", Outcome.RIGHT),
    "a fork server is left": (f"exec {sys.executable} pool.py forkserver", Outcome.RIGHT),
    "Node.js with a job and an idle child": ("exec node worker.js job", Outcome.RIGHT),
    "Go with a job and an idle child": ("exec ./worker job", Outcome.RIGHT),
    "Ruby with a job and an idle child": ("exec ruby worker.rb job", Outcome.RIGHT),
    "Node.js with an idle child": ("exec node worker.js idle", Outcome.IDLE),
    "Go with an idle child": ("exec ./worker idle", Outcome.IDLE),
    "Ruby with an idle child": ("exec ruby worker.rb idle", Outcome.IDLE),
    "npm start": ("exec npm start --no-update-notifier", Outcome.RIGHT),
    "a sourced file": (f". ./env && {PYTHON}; true", Outcome.RIGHT),
    "a wait for a database": (f"until [ -e env ]; do sleep 1; done; {PYTHON}; true", Outcome.RIGHT),
    "flock": (f"exec flock lock {PYTHON}", Outcome.RIGHT),
    "a loop with a trap": ("trap exit TERM; while true; do sh job; done", Outcome.RIGHT),
    "a loop without a trap": ("while true; do sh job; done", Outcome.JOB_SIGNALLED),
    "tee": (f"{PYTHON} | tee log", Outcome.OUTPUT_BROKEN),
    "a wrapper that forwards and exits": (
        f"trap 'kill $!; sleep 0.2; exit' TERM; {PYTHON} & wait",
        Outcome.TWO_SIGNALS,
    ),
    "a shell with one job": ("sh job; sleep 1000", Outcome.JOB_SIGNALLED),
}


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    directory = tmp_path_factory.mktemp("programs")
    for name, text in FILES.items():
        (directory / name).write_text(text)
    (directory / "broker").mkdir()
    cache = {"GOCACHE": str(tmp_path_factory.mktemp("go")), "GOPROXY": "off"}
    subprocess.run(["go", "build", "worker.go"], cwd=directory, env=os.environ | cache, check=True)
    return directory


def give_work(script, directory, stack):
    """Celery and gunicorn wait for a client. The other programs begin a job by themselves."""
    if CELERY in script:
        subprocess.run([*CELERY.split(), "call", "shop.job"], cwd=directory, check=True)
    if "gunicorn" in script:
        client = stack.enter_context(socket.socket(socket.AF_UNIX))
        until(lambda: client.connect_ex(str(directory / "web.sock")) == 0, "gunicorn listens")
        client.sendall(b"GET / HTTP/1.0\r\n\r\n")


def outcome_in(directory):
    if not (directory / "jobs").exists():
        return Outcome.IDLE
    assert (directory / "jobs").read_text() == "begun\n", "no job begins during the stop"
    if not (directory / "done").exists():
        return Outcome.JOB_SIGNALLED
    if (directory / "broken").exists():
        return Outcome.OUTPUT_BROKEN
    return Outcome.TWO_SIGNALS if (directory / "twice").exists() else Outcome.RIGHT


@pytest.mark.parametrize(("script", "expected"), CASES.values(), ids=CASES.keys())
def test_who_gets_the_signal(programs, tmp_path, script, expected):
    directory = shutil.copytree(programs, tmp_path / "w")
    worker = CommandConfig(
        name="app",
        run=("sh", "-c", script),
        directory=str(directory),
        finishes_jobs=True,
        stop_timeout=NEVER,
    )
    with guard(tmp_path) as running, ExitStack() as stack:
        assert running.begin(lease=60) == ""
        assert running.start(worker) == ""
        give_work(script, directory, stack)
        pid_in(directory / ("idle" if expected is Outcome.IDLE else "pid"))

        running.send(Stop(running.next_seq(), "app", "planned"))
        running.has_sent(Answered, within=SETTLE_SECONDS)
        (directory / "go").touch()
        stack.close()

        assert running.receive(Answered).error == ""
    assert outcome_in(directory) is expected
