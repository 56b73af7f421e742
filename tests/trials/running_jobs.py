"""Real daemons whose worker has a running job, and a switchover that waits for it."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from tests.lab import faults
from tests.lab.hosts import socket_on
from tests.lab.jobs import JOB
from tests.lab.machines.base import Machine
from tests.lab.network import VIRTUAL_IP
from tests.lab.services import command, virtual_ip, web_server
from tests.lab.site import Site
from tests.waiting import until

APP = '[ ! -e "$0/$NEFIA_NODE_ID.broken" ] && echo $$ >>"$0/app.pids" && exec "$@"'

Outage = Callable[[Machine], float]
"""Breaks something on the leader, and returns the seconds until it works again."""


class Jobs:
    """Forms the site, and gives its worker jobs."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._directory = site.directory
        work = (sys.executable, "-m", "nefia", "queue", "work", "--queue=q", "--")
        job = ("sh", "-c", "; ".join(JOB.strip().splitlines()), site.directory)
        app = command("app", "sh", "-c", APP, site.directory, *web_server()["run"])
        site.form(virtual_ip(), app, command("job", *work, *job, stop_timeout="10m"))
        self._client = site.add_client(VIRTUAL_IP, 80)

    def leader(self) -> Machine:
        """Return the leader once its worker takes tasks, and every node could take over."""
        self._site.cluster.wait_healthy()
        leader = self._site.serving()
        self.finish(self.begin(leader), attempts=1)
        return leader

    def starts(self, task_id: str) -> list[str]:
        path = self._directory / f"{task_id}.begun"
        return path.read_text().split() if path.exists() else []

    def begin(self, leader: Machine) -> str:
        task_id = leader.call("queue_push", queue="q", payload=None)["task"]["id"]
        until(lambda: self.starts(task_id), "the job runs")
        return task_id

    def finish(self, task_id: str, *, attempts: int) -> None:
        until(lambda: len(self.starts(task_id)) == attempts, "the last attempt runs")
        (self._directory / f"{task_id}.go").touch()

        def is_done() -> bool:
            answer = self._site.cluster.wait_leader().ask("queue_get", id=task_id)
            return answer is not None and answer["task"]["state"] == "done"

        until(is_done, "the job is done")
        assert len(set(self.starts(task_id))) == len(self.starts(task_id)) == attempts
        assert not (self._directory / "overlap").exists(), "the job has run twice at once"

    def is_served(self) -> bool:
        """Nothing listens on the port, so a refusal shows that a node has the address."""
        with closing(socket_on(self._client.host)) as client:
            client.settimeout(0.02)
            try:
                client.connect((VIRTUAL_IP, 9))
            except OSError as error:
                return isinstance(error, ConnectionRefusedError)
        return True

    def pull_cable(self, leader: Machine) -> float:
        until(self.is_served, "the client is served")
        with faults.pulled_cable(leader) as began:
            until(self.is_served, "the client is served again")
            return time.monotonic() - began

    def kill_command(self) -> float:
        """Return how long it takes until the command runs again, on any node."""
        pids = self._directory / "app.pids"
        before = pids.read_text()
        os.kill(int(before.split()[-1]), signal.SIGKILL)
        began = time.monotonic()
        until(lambda: pids.read_text() != before, "the command runs again")
        return time.monotonic() - began

    def break_command(self, leader: Machine) -> float:
        (mark := self._directory / f"{leader.node_id}.broken").touch()
        seconds = self.kill_command()
        mark.unlink()
        return seconds

    def without_job(self, leader: Machine, outage: Outage) -> float:
        return outage(leader)

    def with_job(self, leader: Machine, outage: Outage) -> float:
        task_id = self.begin(leader)
        seconds = outage(leader)
        self.finish(task_id, attempts=2)
        return seconds

    def during_a_switchover(self, leader: Machine, outage: Outage) -> float:
        task_id = self.begin(leader)
        with waiting_switchover(leader):
            seconds = outage(leader)
        self.finish(task_id, attempts=2)
        return seconds


@contextmanager
def waiting_switchover(leader: Machine) -> Iterator[None]:
    """The operator's command must outlast the job, and succeed."""
    with subprocess.Popen(leader.argv("cluster", "transfer-leader")) as typed:
        try:
            until(lambda: leader.status()["services"][-1]["state"] == "stopping", "it waits")
            yield
            assert typed.wait() == 0, "the switchover has failed"
        finally:
            typed.kill()
