"""Many beacons send events through failovers. Each acknowledged event needs exactly one task."""

import json
import threading
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle

import trio
from attrs import define, field
from trio_websocket import ConnectionClosed, ConnectionRejected, WebSocketConnection

from nefia.base.clock import BootClock, TrioNodeClock
from nefia.services.reactor.sender import open_beacon
from tests.lab.cluster import Cluster, all_tasks
from tests.lab.crashes import crash_leader, switch_over
from tests.lab.daemon import Daemon
from tests.lab.reactors import TOKEN, with_reactors
from tests.waiting import until

WINDOW = 8
"""The most unacknowledged events of one beacon."""
ANSWER_SECONDS = 3.0
"""After this long without an answer, a beacon tries another node."""
PAUSE_SECONDS = 0.05
BEACONS = 20
DEADLINE_SECONDS = 300.0
CONNECTION_ERRORS = (
    OSError,
    ConnectionClosed,
    ConnectionRejected,
    trio.BrokenResourceError,
    trio.TooSlowError,
)


@define
class Beacon:
    """Sends `count` events of `host`, and repeats each until it is acknowledged."""

    host: str
    count: int
    urls: Sequence[str]
    acknowledged: set[str] = field(factory=set)

    async def run(self) -> None:
        clock, unsent = TrioNodeClock(), deque(str(number) for number in range(self.count))
        for url in cycle(self.urls):
            if len(self.acknowledged) == self.count:
                return
            pending: set[str] = set()
            with suppress(*CONNECTION_ERRORS):
                async with open_beacon(url, clock, token=TOKEN) as socket:
                    await self._exchange(socket, unsent, pending)
            unsent.extendleft(sorted(pending))
            await trio.sleep(PAUSE_SECONDS)

    async def _exchange(
        self, socket: WebSocketConnection, unsent: deque[str], pending: set[str]
    ) -> None:
        while unsent or pending:
            while unsent and len(pending) < WINDOW:
                event = {"id": unsent[0], "type": "load", "host": self.host}
                pending.add(unsent.popleft())
                await socket.send_message(json.dumps(event))
            with trio.fail_after(ANSWER_SECONDS):
                answer = json.loads(await socket.get_message())
            if "ack" in answer:
                pending.discard(answer["ack"])
                self.acknowledged.add(answer["ack"])
            else:
                assert answer["error"]["again"], answer
                pending.discard(answer["id"])
                unsent.append(answer["id"])
                await trio.sleep(PAUSE_SECONDS)


class Beacons(threading.Thread):
    """Beacons in an event loop of their own."""

    def __init__(self, urls: Sequence[str], beacons: int, events: int) -> None:
        super().__init__()
        each = events // beacons
        self.all = [Beacon(f"web-{number}", each, urls) for number in range(beacons)]

    def run(self) -> None:
        async def main() -> None:
            with trio.move_on_after(DEADLINE_SECONDS):
                async with trio.open_nursery() as nursery:
                    for beacon in self.all:
                        nursery.start_soon(beacon.run)

        trio.run(main, clock=BootClock())

    @property
    def acknowledged(self) -> int:
        return sum(len(beacon.acknowledged) for beacon in self.all)

    def wait_for(self, count: int) -> None:
        until(lambda: self.acknowledged >= count, f"{count} acknowledged events", DEADLINE_SECONDS)


def check(beacons: Beacons, daemon: Daemon) -> Counter[tuple[str, str]]:
    """Every acknowledged event has its task on this node, and no event has two."""
    tasks = Counter(
        (task["payload"]["host"], task["payload"]["id"])
        for task in all_tasks(daemon)
        if task["queue"] == "events"
    )
    told = {(each.host, event) for each in beacons.all for event in each.acknowledged}
    assert not told - tasks.keys(), f"{daemon.node_id} lost {len(told - tasks.keys())}"
    assert set(tasks.values()) <= {1}, f"{daemon.node_id} has some twice"
    return tasks


def send_through_failovers(
    cluster: Cluster, *, events: int, failovers: int, rest_seconds: float = DEADLINE_SECONDS
) -> None:
    """Form the cluster, spread the failovers evenly over the events, and `check` each node.

    The events that are left after the last failover may take `rest_seconds`.
    """
    beacons = Beacons(with_reactors(cluster), BEACONS, events)
    cluster.form()
    beacons.start()
    for number in range(1, failovers + 1):
        beacons.wait_for(number * events // (failovers + 1))
        move = crash_leader if number % 2 else switch_over
        move(cluster)
    beacons.join(rest_seconds)
    assert beacons.acknowledged == events, f"{beacons.acknowledged} of {events} are acknowledged"
    cluster.wait_healthy()
    cluster.wait_equal()
    for daemon in cluster.daemons:
        assert len(check(beacons, daemon)) == events, f"{daemon.node_id} has tasks of no event"
