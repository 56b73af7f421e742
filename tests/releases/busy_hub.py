"""A rolling upgrade of a hub that has open connections, a running job and a Reactor rule."""

from __future__ import annotations

import shlex
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from nefia.state.codec import FEATURES
from tests.end_to_end.office import IPV4, NefiaOffice, Node, lost_among
from tests.lab.cluster import all_tasks
from tests.lab.daemon import PATIENT
from tests.releases import RELEASES
from tests.releases.installed import program_of
from tests.trials.running_job import JOB
from tests.waiting import until

JOB_SECONDS = 3.0
"""A job goes on for this long after its node's upgrade has begun."""
RULE = {
    "name": "all",
    "match": {"type": "*"},
    "do": [{"action": "enqueue", "queue": "events", "payload": {"type": "${type}", "id": "${id}"}}],
}


class BusyHub(NefiaOffice):
    """Each node's worker is of that node's version, as it is after a package's upgrade."""

    def __init__(self, directory: Path, release: str) -> None:
        super().__init__(directory, raft=PATIENT, release=release, nat_source=IPV4.virtual_ip)
        nefia = directory / "nefia"
        nefia.write_text(f'#!/bin/sh\n. "{directory}/$NEFIA_NODE_ID.sh"\n')
        nefia.chmod(0o755)
        job = ["sh", "-c", "; ".join(JOB.strip().splitlines()), str(directory)]
        work = [str(nefia), "queue", "work", "--queue=jobs", "--", *job]
        worker = {"name": "worker", "kind": "command", "run": work, "stop_timeout": "10m"}
        reactor = {"name": "reactor", "kind": "reactor", "listen": "0.0.0.0:9500"}
        self.configure(after=[reactor | {"rules": [RULE]}, worker])
        for node in self.nodes:
            self.set_release(node, release)

    def set_release(self, node: Node, release: str | None) -> None:
        node.release = release
        program = program_of(release, "nefia") if release else [sys.executable, "-m", "nefia"]
        (self.directory / f"{node.node_id}.sh").write_text(f'exec {shlex.join(program)} "$@"\n')

    def upgrade_beside_a_job(self, number: int) -> None:
        task_id = self.leader.call("queue_push", queue="jobs", payload=None)["task"]["id"]
        starts = self.directory / f"{task_id}.begun"
        until(starts.exists, "the job runs")
        with ThreadPoolExecutor(1) as thread:
            stopped = thread.submit(self.nodes[number].stop)
            time.sleep(JOB_SECONDS)
            (self.directory / f"{task_id}.go").touch()
            assert stopped.result() == 0
        self.set_release(self.nodes[number], None)
        self.start(number)
        self.settle()
        until(lambda: self.leader.call("queue_get", id=task_id)["task"]["state"] == "done", "done")
        assert len(starts.read_text().split()) == 1, "the job has run again"

    def send_event(self, event_id: str) -> None:
        done = self.leader.cli("event", "send", "--type", "test.step", "--id", event_id)
        assert done.returncode == 0, done.stderr

    def events(self, kind: str) -> list[str]:
        """Return the ids of the events of this type that the rule has handled."""
        payloads = (task["payload"] for task in all_tasks(self.leader, queue="events"))
        return [each["id"] for each in payloads if each["type"] == kind]


def busy(directory: Path) -> str:
    with BusyHub(directory, RELEASES[-1]) as hub:
        hub.connect(0)
        hub.connect(1)
        hub.await_endpoints()
        first = hub.active()
        with hub.traffic(IPV4) as traffic:
            for number in ((first + 1) % 3, (first + 2) % 3, first):
                hub.await_copies(len(traffic))
                hub.upgrade_beside_a_job(number)
                hub.send_event(f"step-{number}")
            until(lambda: hub.leader.status()["feature_level"] == FEATURES, "the level rises")
            hub.await_copies(len(traffic))
            hub.cause("switchover")
            assert lost_among(traffic) == {}
        until(lambda: len(hub.events("nefia.failover")) >= 2, "the rule has heard of both moves")
        assert len(hub.events("nefia.failover")) == 2
        assert sorted(hub.events("test.step")) == ["step-0", "step-1", "step-2"]
        assert not (directory / "overlap").exists()
    return f"{len(traffic)} connections survive, 3 jobs run once, the rule hears each event once"
