"""Pulls a leader's front cable or breaks its command, with and without a running job.

    python -m tests.trials.running_job [--rounds N]

Three daemons have a virtual IP, a command, and a worker with `stop_timeout: 10m`. The outage lasts
until a client reaches the virtual IP again, or the command runs on another node. The job ignores
SIGTERM, and so takes the longest to interrupt. It holds a lock that all nodes share, which shows a
second copy. The trial needs root.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from tests.end_to_end.lan import V4, Lan
from tests.lab.daemon import Daemon
from tests.lab.hosts import socket_on
from tests.waiting import until

JOB = """
trap '' TERM
exec 9>>"$0/lock"
flock --nonblock 9 || touch "$0/overlap"
echo "$NEFIA_NODE_ID" >>"$0/$NEFIA_TASK_ID.begun"
until [ -e "$0/$NEFIA_TASK_ID.go" ]; do sleep 0.1; done
"""
APP = '[ ! -e "$0/$NEFIA_NODE_ID.broken" ] && echo $$ >>"$0/app.pids" && exec sleep infinity'
MAX_EXTRA_SECONDS = 1.0
PLANNED_WAIT_SECONDS = 15
"""This is longer than the default `stop_timeout`, and than the limits of a switchover's phases."""

Fault = Callable[[Daemon], float]


def services(directory: Path) -> list[dict[str, object]]:
    work = [sys.executable, "-m", "nefia", "queue", "work", "--queue=q", "--"]
    work += ["sh", "-c", "; ".join(JOB.strip().splitlines()), str(directory)]
    return [
        {"name": "ip", "kind": "address", "address": f"{V4}/24", "interface": "eth0"},
        {"name": "app", "kind": "command", "run": ["sh", "-c", APP, str(directory)]},
        {"name": "job", "kind": "command", "run": work, "stop_timeout": "10m"},
    ]


class Trial:
    def __init__(self, lan: Lan, directory: Path) -> None:
        self._lan = lan
        self._directory = directory

    def leader(self) -> Daemon:
        """Return the leader once its worker takes tasks, and every node could take over."""
        self._lan.cluster.wait_healthy()
        leader = self._lan.serving()
        self.finish(self.begin(leader), attempts=1)
        return leader

    def starts(self, task_id: str) -> list[str]:
        path = self._directory / f"{task_id}.begun"
        return path.read_text().split() if path.exists() else []

    def begin(self, leader: Daemon) -> str:
        task_id = leader.call("queue_push", queue="q", payload=None)["task"]["id"]
        until(lambda: self.starts(task_id), "the job runs")
        return task_id

    def finish(self, task_id: str, *, attempts: int) -> None:
        until(lambda: len(self.starts(task_id)) == attempts, "the last attempt runs")
        (self._directory / f"{task_id}.go").touch()

        def is_done() -> bool:
            answer = self._lan.cluster.wait_leader().ask("queue_get", id=task_id)
            return answer is not None and answer["task"]["state"] == "done"

        until(is_done, "the job is done")
        assert len(set(self.starts(task_id))) == len(self.starts(task_id)) == attempts
        assert not (self._directory / "overlap").exists()

    def is_served(self) -> bool:
        """Nothing listens on the port, so a refusal shows that a node has the address."""
        with closing(socket_on(self._lan.client)) as client:
            client.settimeout(0.02)
            try:
                client.connect((V4, 9))
            except OSError as error:
                return isinstance(error, ConnectionRefusedError)
        return True

    def pull_cable(self, leader: Daemon) -> float:
        until(self.is_served, "the client is served")
        self._lan.set_front_cable(leader, is_plugged=False)
        began = time.monotonic()
        until(self.is_served, "the client is served again")
        seconds = time.monotonic() - began
        self._lan.set_front_cable(leader, is_plugged=True)
        return seconds

    def kill_command(self) -> float:
        """Return how long it takes until the command runs again, on any node."""
        pids = self._directory / "app.pids"
        before = pids.read_text()
        os.kill(int(before.split()[-1]), signal.SIGKILL)
        began = time.monotonic()
        until(lambda: pids.read_text() != before, "the command runs again")
        return time.monotonic() - began

    def break_command(self, leader: Daemon) -> float:
        (mark := self._directory / f"{leader.node_id}.broken").touch()
        seconds = self.kill_command()
        mark.unlink()
        return seconds

    def forgive(self, node: Daemon) -> None:
        """A node that has given up on the command is suspect until a switchover to it."""
        node.call("transfer_leader", to=node.node_id, forward=True)

    def switch_over(self, leader: Daemon) -> subprocess.Popen[bytes]:
        """Begin a switchover, and return while it waits for the job."""
        command = subprocess.Popen(leader.argv("cluster", "transfer-leader"))
        until(lambda: _state_of_worker(leader) == "stopping", "the switchover waits")
        return command

    def without_job(self, leader: Daemon, fault: Fault) -> float:
        return fault(leader)

    def with_job(self, leader: Daemon, fault: Fault) -> float:
        task_id = self.begin(leader)
        seconds = fault(leader)
        self.finish(task_id, attempts=2)
        return seconds

    def during_a_switchover(self, leader: Daemon, fault: Fault) -> float:
        task_id = self.begin(leader)
        with self.switch_over(leader) as command:
            seconds = fault(leader)
        assert command.returncode == 0
        self.finish(task_id, attempts=2)
        return seconds

    def planned(self) -> None:
        leader = self.leader()
        task_id = self.begin(leader)
        with self.switch_over(leader) as command:
            print(f"A command killed during the wait ran again after {self.kill_command():.2f} s.")
            time.sleep(PLANNED_WAIT_SECONDS)
            assert self._lan.has(leader, V4)
            until(self.is_served, "the client is served during the wait")
            self.finish(task_id, attempts=1)
        assert command.returncode == 0
        successor = self._lan.serving()
        assert successor is not leader
        until(
            lambda: successor.status()["last_failover"]["from"] == leader.node_id, "it is recorded"
        )
        seconds = successor.status()["last_failover"]["downtime_ms"] / 1000
        print(
            f"After a wait of {PLANNED_WAIT_SECONDS} s, {seconds:.2f} s were recorded as downtime."
        )
        assert seconds < PLANNED_WAIT_SECONDS / 2

    def drill(self) -> None:
        leader = self.leader()
        task_id = self.begin(leader)
        argv = leader.argv("drill", "--yes", "-o", "json")
        with subprocess.Popen(argv, stdout=subprocess.PIPE) as command:
            time.sleep(PLANNED_WAIT_SECONDS)
            self.finish(task_id, attempts=1)
            seconds = json.load(command.stdout)["services_gap_ms"] / 1000
        print(f"A drill with the same wait has reported {seconds:.2f} s.")
        assert seconds < PLANNED_WAIT_SECONDS / 2


def _state_of_worker(leader: Daemon) -> str:
    return next(each for each in leader.status()["services"] if each["name"] == "job")["state"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    outages = defaultdict(list)
    with tempfile.TemporaryDirectory() as name, Lan(Path(name), services(Path(name))) as lan:
        lan.form()
        trial = Trial(lan, Path(name))
        for _ in range(rounds):
            for case in (trial.without_job, trial.with_job, trial.during_a_switchover):
                name = case.__name__.replace("_", " ")
                outages["pulled cable", name].append(case(trial.leader(), trial.pull_cable))
                leader = trial.leader()
                outages["broken command", name].append(case(leader, trial.break_command))
                trial.forgive(leader)
        trial.planned()
        trial.drill()
    print("| fault | case | median outage | longest |\n|---|---|---|---|")
    medians = {key: statistics.median(seconds) for key, seconds in outages.items()}
    for (fault, name), seconds in sorted(outages.items()):
        print(f"| {fault} | {name} | {medians[fault, name]:.2f} s | {max(seconds):.2f} s |")
    for (fault, _), median in medians.items():
        assert median <= medians[fault, "without job"] + MAX_EXTRA_SECONDS
    print("The job never ran twice at once, and a planned switchover let it finish.")


if __name__ == "__main__":
    main()
