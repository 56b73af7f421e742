"""While senders flood the Reactor of a small state, pushes, quiet hosts and failover alerts work.

One host sends events of 50 KB, whose alerts succeed. Another sends events that become tasks for
ever new hosts, which no worker takes. Both go on when they are refused. The leader is killed at
even intervals. In the end, the command that the warning gives must let the first host send again.
"""

import json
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
from nefia.services.reactor.sender import open_beacon
from tests.lab import faults
from tests.lab.cluster import Cluster, all_tasks, new_cluster
from tests.lab.crashes import recorded_leader
from tests.lab.daemon import PATIENT
from tests.lab.reactors import TOKEN, send_event, with_reactors
from tests.lab.webhook import Receiver
from tests.waiting import until

PADDING = "x" * 50_000
PROBE_SECONDS = 2.0
"""The pause between two pushes, and between two events of the quiet host."""
RECONNECT_SECONDS = 0.1
EVENTS_PER_SECOND = 100


class Flood:
    """One host that sends all that its rate allows. `answers` counts the acks and error codes."""

    def __init__(self, urls: Sequence[str], host: str, kind: str) -> None:
        self.host = host
        self.answers = Counter[str]()
        self._urls = urls
        self._kind = kind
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
        async with open_beacon(url, TrioNodeClock(), token=TOKEN) as socket:
            while not self._stopping.is_set():
                due = trio.current_time() + 1 / EVENTS_PER_SECOND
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
    for daemon in cluster.daemons:
        daemon.configure(state_limit=limit)
    return with_reactors(cluster, rules=rules, events_per_second=EVENTS_PER_SECOND)


def fail_over(cluster: Cluster, hook: Receiver) -> None:
    before = len(hook.of_type("failover"))
    with faults.kill(recorded_leader(cluster)):
        until(lambda: len(hook.of_type("failover")) > before, "the alert about the failover")
    cluster.wait_healthy()


def check_the_advice(cluster: Cluster, urls: Sequence[str], host: str) -> None:
    leader = cluster.wait_healthy()
    until(lambda: not all_tasks(leader, queue="_reactor", state="pending"), "an empty outbox")
    leader.ok("queue", "remove", "--queue", "_reactor", "--state", "done")
    send_event(urls, id="after-the-flood", type="alert", host=host)


def test_a_flood_holds_up_only_its_sender(workdir, sized):
    seconds = sized(20, 600)
    failovers = sized(1, 5)
    hook = Receiver()
    with hook.listening(), new_cluster(workdir, raft=PATIENT) as cluster:
        urls = configure(cluster, hook, workdir, limit=sized("2MiB", "16MiB"))
        cluster.form()
        large = Flood(urls, "large", "alert")
        unworked = Flood(urls, "unworked", "work")
        clients = cycle(nefia.Client(daemon.socket) for daemon in cluster.daemons)
        pushed: list[str] = []
        killed = 0
        began = time.monotonic()
        with large.running(), unworked.running():
            while (elapsed := time.monotonic() - began) < seconds or killed < failovers:
                is_due = elapsed > seconds * (killed + 1) / (failovers + 1)
                if is_due and killed < failovers:
                    fail_over(cluster, hook)
                    killed += 1
                pushed.append(next(clients).push("probe", queue="probes").id)
                send_event(urls, id=f"quiet-{len(pushed)}", type="alert", host="quiet")
                until(lambda: f"quiet-{len(pushed)}" in hook.heard, "the quiet host's alert")
                time.sleep(PROBE_SECONDS)
            for flood in (large, unworked):
                assert flood.answers["overloaded"], f"{flood.host} has not used up its share"
            why = cluster.wait_healthy().cli("cluster", "why").stdout
            assert "the Reactor refuses the events of" in why, why
        check_the_advice(cluster, urls, large.host)
        cluster.wait_equal()
        assert [task["id"] for task in all_tasks(cluster.wait_leader(), queue="probes")] == pushed
