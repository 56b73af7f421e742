"""Job queues as their manuals deploy them, and what becomes of a job in a switchover.

Each has the module `shop` with one job, which runs until the test lets it end. It records its
beginning and its end in Redis.
"""

import os
import re
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from attrs import evolve, field, frozen

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.site import Site
from tests.trials.programs.image import VENV
from tests.trials.programs.machines import REDIS, Outside
from tests.trials.programs.steps import Deployment, install
from tests.waiting import at_leisure

JOB_SECONDS = 4
"""How long a job goes on during a switchover. That is longer than `SHORT_TIMEOUT`."""
SHORT_TIMEOUT = "TimeoutStopSec=2"
"""Stands for systemd's default of 90 s, which a real job would outlast."""
WORK = f"""
import os, subprocess
import redis

def work(name):
    log = redis.Redis("{REDIS}")
    node = os.environ["NEFIA_NODE_ID"]
    log.rpush("log", f"begin {{name}} {{node}}")
    # This child dies of any signal, so the job ends only if the stop spares its processes.
    wait = ["redis-cli", "-h", "{REDIS}", "blpop", f"go-{{name}}", "0"]
    subprocess.run(wait, check=True, stdout=subprocess.DEVNULL)
    log.rpush("log", f"end {{name}} {{node}}")
"""


@frozen(kw_only=True)
class Worker:
    shop: str
    """The text of /srv/shop/shop.py, after `WORK`."""
    push: str
    """A Python statement that queues the job `name`."""
    keys: str
    """The keys of the service `jobs`, in YAML's flow style, without those of every worker."""
    unit: str = ""
    """Its cgroup below system.slice, if it has `kind: systemd`."""
    files: Mapping[str, str] = field(factory=dict)
    commands: Sequence[str] = ()
    greeting: str
    """It prints this at its start."""
    farewell: str
    """It prints this when it is told to stop gracefully."""
    has_main_process: bool = True
    finishes_jobs: bool = True

    @property
    def services(self) -> str:
        key = "finishes_jobs: true, " if self.finishes_jobs else ""
        jobs = f"{{name: jobs, {self.keys}, {key}start_timeout: 1m, stop_timeout: 5m}}"
        return f"services:\n  - {jobs}\n"


def command(run: str, **keys: str) -> str:
    """Return the `keys` of a worker that is a command of the user www-data."""
    more = "".join(f", {name}: {value}" for name, value in keys.items())
    return f"kind: command, run: {run}, user: www-data, env: {{PATH: '{VENV}/bin:/usr/bin'}}{more}"


class Queue:
    """The jobs, as seen from outside the cluster."""

    def __init__(self, outside: Outside, worker: Worker) -> None:
        self._outside = outside
        self._worker = worker
        outside.write("srv/shop/shop.py", WORK + worker.shop)
        self.redis("flushall")

    def redis(self, line: str) -> str:
        return self._outside.run(f"redis-cli -h {REDIS} {line}")

    def push(self, *names: str) -> None:
        code = f"import shop\nfor name in {list(names)}: {self._worker.push}"
        self._outside.write("srv/shop/push.py", code)
        self._outside.run(f"cd /srv/shop && {VENV}/bin/python -B push.py")

    def let_end(self, name: str) -> None:
        self.redis(f"rpush go-{name} now")

    def events_of(self, name: str) -> list[str]:
        """Return what has become of a job, such as `begin node-1`."""
        lines = (line.split() for line in self.redis("lrange log 0 -1").splitlines() if line)
        return [f"{what} {node}" for what, job, node in lines if job == name]

    def runs_a_job(self, name: str, machine: NspawnMachine) -> None:
        self.let_end(name)
        self.push(name)
        at_leisure(lambda: len(self.events_of(name)) >= 2, f"the job {name} is done")
        assert self.events_of(name) == [f"begin {machine.node_id}", f"end {machine.node_id}"]

    def forget(self, machine: NspawnMachine) -> None:
        """Close a machine's dead connections, to which Redis would hand jobs for minutes."""
        clients = self.redis("client list")
        for address in re.findall(rf" addr=({re.escape(machine.ip)}:\d+)", clients):
            self.redis(f"client kill addr {address}")


def switch_over_during_a_job(deployment: Deployment, queue: Queue, worker: Worker) -> None:
    """The job ends once on the old leader, and a job that was queued meanwhile runs on the new."""
    queue.push("long")
    at_leisure(lambda: queue.events_of("long"), "the job has begun")
    queue.let_end("next")
    with deployment.switchover() as (old, new):
        time.sleep(JOB_SECONDS)
        queue.push("next")
        [shown] = old.status()["services"]
        queue.let_end("long")
        ended = time.monotonic()
        exited = _moment_when(lambda: not deployment.processes(old))
        moved = _moment_when(lambda: new.status()["is_leader"])
    assert shown["awaits_jobs"]
    print(f"it exited {exited - ended:.2f} s after its job, and moved {moved - exited:.2f} s later")
    assert queue.events_of("long") == [f"begin {old.node_id}", f"end {old.node_id}"]
    at_leisure(lambda: len(queue.events_of("next")) == 2, "the next job is done")
    assert queue.events_of("next") == [f"begin {new.node_id}", f"end {new.node_id}"]


def idle_switchover_seconds(deployment: Deployment) -> float:
    with deployment.switchover() as (_, new):
        began = time.monotonic()
        return _moment_when(lambda: new.status()["is_leader"]) - began


def crash_all(deployment: Deployment) -> None:
    """Kill all processes. systemd misses the death of one in a unit without a main process."""
    leader = deployment.leader()
    before = deployment.processes(leader)
    for pid in before:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    at_leisure(lambda: not before & deployment.processes(leader), "its processes have ended")


def _moment_when(condition) -> float:
    """Its limit is far below the `stop_timeout`, for which no switchover may wait needlessly."""
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, "the switchover does not go on"
        time.sleep(0.01)
    return time.monotonic()


def try_out(site: Site, outside: Outside, worker: Worker) -> str:
    """Take a worker through all steps. Return what `config check` says of it."""
    queue = Queue(outside, worker)
    files = {"/srv/shop/shop.py": WORK + worker.shop, **worker.files}
    install(site, files, [*worker.commands, "systemctl daemon-reload"])
    with Deployment(site, worker.services, "jobs", unit=worker.unit) as deployment:
        queue.runs_a_job("first", deployment.leader())
        checked = deployment.leader().type("nefia config check")

        if worker.has_main_process:
            deployment.crash()
        else:
            crash_all(deployment)
        queue.runs_a_job("after-the-crash", deployment.leader())
        assert deployment.last_lines(500).count(worker.greeting) >= 2

        switch_over_during_a_job(deployment, queue, worker)
        assert worker.farewell in deployment.last_lines(500)
        with_key = idle_switchover_seconds(deployment)

        dead = deployment.leader()
        deployment.power_loss()
        queue.forget(dead)
        queue.runs_a_job("after-the-power-loss", deployment.leader())
        assert "jobs were interrupted" not in deployment.leader().ok("cluster", "history")

    undeclared = evolve(worker, finishes_jobs=False)
    with Deployment(site, undeclared.services, "jobs", unit=worker.unit) as deployment:
        queue.runs_a_job("undeclared", deployment.leader())
        without_key = idle_switchover_seconds(deployment)
    print(f"idle, it moved in {with_key:.2f} s, and in {without_key:.2f} s without finishes_jobs")
    return checked
