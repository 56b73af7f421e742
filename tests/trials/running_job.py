"""Pulls the front cable of a leader, with and without a running job. It needs root.

    python -m tests.trials.running_job [--rounds N]

Three daemons have a virtual IP, and a worker with `stop_timeout: 10m`. The outage lasts from the
pull until a client reaches the virtual IP again. The job ignores SIGTERM, and so takes the longest
to interrupt. It holds a lock that all nodes share, which shows a second copy.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path

from tests.end_to_end.cluster import Daemon
from tests.end_to_end.lan import V4, Lan
from tests.end_to_end.traffic import socket_on
from tests.waiting import until

JOB = """
trap '' TERM
exec 9>>"$0/lock"
flock --nonblock 9 || touch "$0/overlap"
echo "$NEFIA_NODE_ID" >>"$0/$NEFIA_TASK_ID.begun"
until [ -e "$0/$NEFIA_TASK_ID.go" ]; do sleep 0.1; done
"""
MAX_EXTRA_SECONDS = 1.0
PLANNED_WAIT_SECONDS = 15
"""This is longer than the default `stop_timeout`, and than the limits of a switchover's phases."""


def services(directory: Path) -> list[dict[str, object]]:
    work = [sys.executable, "-m", "nefia", "queue", "work", "--queue=q", "--"]
    work += ["sh", "-c", "; ".join(JOB.strip().splitlines()), str(directory)]
    return [
        {"name": "ip", "kind": "address", "address": f"{V4}/24", "interface": "eth0"},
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

    def switch_over(self, leader: Daemon) -> subprocess.Popen[bytes]:
        """Begin a switchover, and return while it waits for the job."""
        command = subprocess.Popen(leader.argv("cluster", "transfer-leader"))
        until(lambda: _state_of_worker(leader) == "stopping", "the switchover waits")
        return command

    def without_job(self) -> float:
        return self.pull_cable(self.leader())

    def with_job(self) -> float:
        leader = self.leader()
        task_id = self.begin(leader)
        seconds = self.pull_cable(leader)
        self.finish(task_id, attempts=2)
        return seconds

    def during_a_switchover(self) -> float:
        leader = self.leader()
        task_id = self.begin(leader)
        with self.switch_over(leader) as command:
            seconds = self.pull_cable(leader)
        assert command.returncode == 0
        self.finish(task_id, attempts=2)
        return seconds

    def planned(self) -> None:
        leader = self.leader()
        task_id = self.begin(leader)
        with self.switch_over(leader) as command:
            time.sleep(PLANNED_WAIT_SECONDS)
            assert self._lan.has(leader, V4)
            until(self.is_served, "the client is served during the wait")
            self.finish(task_id, attempts=1)
        assert command.returncode == 0
        assert self._lan.serving() is not leader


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
                outages[case.__name__.replace("_", " ")].append(case())
        trial.planned()
    print("| pulled cable | median outage | longest |\n|---|---|---|")
    for case, seconds in outages.items():
        print(f"| {case} | {statistics.median(seconds):.2f} s | {max(seconds):.2f} s |")
    medians = {case: statistics.median(seconds) for case, seconds in outages.items()}
    assert max(medians.values()) <= medians["without job"] + MAX_EXTRA_SECONDS
    print("The job never ran twice at once, and a planned switchover let it finish.")


if __name__ == "__main__":
    main()
