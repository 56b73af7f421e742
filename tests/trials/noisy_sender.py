"""While senders flood the Reactor of a small state, pushes, quiet hosts and failover alerts work.

    python -m tests.trials.noisy_sender --seconds 600 --failovers 5

One host sends events of 50 KB, whose alerts succeed. Another sends events that become tasks for
ever new hosts, which no worker takes. Both go on when they are refused. The leader is killed at
even intervals. In the end, the command that the warning gives must let the first host send again.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count, cycle
from pathlib import Path

import trio
from trio_websocket import ConnectionClosed, ConnectionRejected

import nefia
from nefia.base.clock import TrioNodeClock
from nefia.services.reactor.sender import Sender, open_beacon
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.daemon import PATIENT
from tests.trials.reactor_load import with_reactors
from tests.trials.webhooks import Receiver, kill_leader, spread
from tests.waiting import LIMIT_SECONDS, until

PADDING = "x" * 50_000
PROBE_SECONDS = 2.0
"""The pause between two pushes, and between two events of the quiet host."""
RECONNECT_SECONDS = 0.1


class Flood:
    """One host that sends `rate` events a second. `answers` counts the acks and error codes."""

    def __init__(self, urls: Sequence[str], host: str, kind: str, rate: float) -> None:
        self.host = host
        self.answers = Counter[str]()
        self._urls = urls
        self._kind = kind
        self._rate = rate
        self._numbers = count()
        self._stopping = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        thread = threading.Thread(target=trio.run, args=(self._run,))
        thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            thread.join()

    async def _run(self) -> None:
        for url in cycle(self._urls):
            if self._stopping.is_set():
                return
            with suppress(OSError, ConnectionClosed, ConnectionRejected):
                await self._send_to(url)
            await trio.sleep(RECONNECT_SECONDS)

    async def _send_to(self, url: str) -> None:
        async with open_beacon(url, TrioNodeClock()) as socket:
            while not self._stopping.is_set():
                due = trio.current_time() + 1 / self._rate
                name = f"{self.host}-{next(self._numbers)}"
                data = {"padding": PADDING} if self._kind == "alert" else {}
                event = {"id": name, "type": self._kind, "host": self.host, "data": data}
                await socket.send_message(json.dumps(event))
                answer = json.loads(await socket.get_message())
                self.answers["ack" if "ack" in answer else answer["error"]["code"]] += 1
                await trio.sleep_until(due)


def configure(cluster: Cluster, hook: Receiver, workdir: Path, limit: str) -> list[str]:
    """The cluster's events and the flood share one action, and so its workers."""
    enqueue = {"action": "enqueue", "queue": "unworked", "host": "${id}"}
    rules = [
        {"name": "alerts", "match": {"type": "[!w]*"}, "do": [hook.alert(workdir)]},
        {"name": "work", "match": {"type": "work"}, "do": [enqueue]},
    ]
    urls = with_reactors(cluster, rules=rules, events_per_second=100)
    for daemon in cluster.daemons:
        config = json.loads(daemon.config.read_text())
        daemon.config.write_text(json.dumps(config | {"state_limit": limit}))
    return urls


def send(urls: Sequence[str], host: str, name: str) -> None:
    event = json.dumps({"id": name, "type": "alert", "host": host}).encode()
    trio.run(Sender(urls, TrioNodeClock()).send, event, LIMIT_SECONDS)


def fail_over(cluster: Cluster, hook: Receiver) -> float:
    """Kill the leader, and return the seconds until the webhook has heard of it."""
    before = len(hook.of_type("failover"))
    killed = kill_leader(cluster)
    killed_at = time.time()
    until(lambda: len(hook.of_type("failover")) > before, "the alert about the failover")
    killed.start()
    cluster.wait_healthy()
    return hook.of_type("failover")[before][1] - killed_at


def check_the_advice(cluster: Cluster, urls: Sequence[str], host: str) -> None:
    leader = cluster.wait_healthy()
    until(lambda: not all_tasks(leader, queue="_reactor", state="pending"), "an empty outbox")
    removed = leader.cli("queue", "remove", "--queue", "_reactor", "--state", "done")
    assert removed.returncode == 0, removed.stderr
    send(urls, host, "after-the-flood")


def trial(workdir: Path, seconds: float, failovers: int, rate: float, limit: str) -> str:
    hook = Receiver()
    with hook.listening(), new_cluster(workdir, raft=PATIENT) as cluster:
        urls = configure(cluster, hook, workdir, limit)
        cluster.form()
        large = Flood(urls, "large", "alert", rate)
        unworked = Flood(urls, "unworked", "work", rate)
        clients = cycle(nefia.Client(daemon.socket) for daemon in cluster.daemons)
        pushed: list[str] = []
        alerts: list[float] = []
        fullest = 0.0
        began = time.monotonic()
        with large.running(), unworked.running():
            while (elapsed := time.monotonic() - began) < seconds or len(alerts) < failovers:
                is_due = elapsed > seconds * (len(alerts) + 1) / (failovers + 1)
                if is_due and len(alerts) < failovers:
                    alerts.append(fail_over(cluster, hook))
                pushed.append(next(clients).push("probe", queue="probes").id)
                send(urls, "quiet", f"quiet-{len(pushed)}")
                until(lambda: f"quiet-{len(pushed)}" in hook.heard, "the quiet host's alert")
                fullest = max(fullest, cluster.wait_leader().status()["state_size"]["ratio"])
                time.sleep(PROBE_SECONDS)
            for flood in (large, unworked):
                assert flood.answers["overloaded"], f"{flood.host} has not used up its share"
            why = cluster.wait_healthy().cli("cluster", "why").stdout
            assert "the Reactor refuses the events of" in why, why
        check_the_advice(cluster, urls, large.host)
        cluster.wait_equal()
        assert [task["id"] for task in all_tasks(cluster.wait_leader(), queue="probes")] == pushed
    return (
        f"answers to the large events: {dict(large.answers)}\n"
        f"answers to the unworked ones: {dict(unworked.answers)}\n"
        f"pushes, and alerts of the quiet host, none refused: {len(pushed)} of each\n"
        f"failover alerts, from the kill: {spread(alerts)}\n"
        f"the state at its fullest: {fullest:.0%} of {limit}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--failovers", type=int, default=5)
    parser.add_argument("--rate", type=float, default=100, help="events a second of each sender")
    parser.add_argument("--state-limit", default="16MiB")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nefia-") as directory:
        workdir = Path(directory)
        print(trial(workdir, options.seconds, options.failovers, options.rate, options.state_limit))


if __name__ == "__main__":
    main()
