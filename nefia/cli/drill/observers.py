"""What is gathered during a drill: changes that go on all the while, and what the nodes say."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from nefia.base.errors import NefiaError
from nefia.cli.drill.verdict import Acknowledged, Holdings, TermLeader
from nefia.cli.node_client import NodeClient
from nefia.cli.trial_tasks import DELAY, patiently, remove

PACE_SECONDS = 0.02
"""Between one acknowledgement and the next change: no gap is known more closely."""
TRY_SECONDS = 0.25
"""How long one node may take to answer before the change is tried again, under the same id."""
PAUSE_SECONDS = 0.005
"""After every node has refused."""
MAX_CHANGES = 30_000
"""Of one drill, which goes on without them then."""
REMOVE_SECONDS = 2.0

ANSWER_SECONDS = 0.5
"""What a daemon may take to answer; one that is frozen is not asked."""
READ_SECONDS = 10.0
PAGE_RECORDS = 500
EVENTS = 100
ELECTED = "elected"


class Pusher(threading.Thread):
    """Pushes numbered tasks into `queue` until it is told to stop.

    `acknowledged`, the ids of their `tasks`, and `error`, why the newest attempt failed, may be
    read meanwhile.
    """

    def __init__(self, ways: Sequence[NodeClient], queue: str) -> None:
        super().__init__(name="nefia drill", daemon=True)
        self.acknowledged: list[Acknowledged] = []
        self.tasks: list[str] = []
        self.error: NefiaError | None = None
        self._ways = [way.again() for way in ways]
        self._queue = queue
        self._stopping = threading.Event()
        self._unsettled: int | None = None

    def stop(self) -> None:
        """What is not acknowledged by now is given up after its present attempt."""
        self._stopping.set()
        self.join()

    def run(self) -> None:
        for number in range(MAX_CHANGES):
            if self._stopping.wait(PACE_SECONDS):
                return
            self._unsettled = number
            while not self._push(number):
                if self._stopping.wait(PAUSE_SECONDS):
                    return
            self._unsettled = None
            self.acknowledged.append(Acknowledged(number, time.monotonic()))

    def _push(self, number: int) -> bool:
        for way in list(self._ways):
            try:
                result = way.ask(
                    "queue_push",
                    TRY_SECONDS,
                    queue=self._queue,
                    payload=number,
                    delay=DELAY,
                    forward=True,
                    request_id=f"{self._queue}-{number}",
                )
            except NefiaError as error:
                self.error = error
                # Who failed is asked last from now on.
                self._ways.append(self._ways.pop(self._ways.index(way)))
            else:
                self.tasks.append(result["task"]["id"])
                return True
        return False

    def clean_up(self) -> int:
        """After `stop`: remove all tasks. How many may be left, where no leader does it."""
        # A change that was given up may be there too; making it again tells its id.
        settled = self._unsettled is None or patiently(partial(self._push, self._unsettled))
        gone = sum(remove(self._ways, self.tasks, REMOVE_SECONDS))
        for way in self._ways:
            way.close()
        return len(self.tasks) - gone + (not settled)


class Watch:
    """What the nodes say, kept for the verdict."""

    def __init__(self, ways: Iterable[NodeClient]) -> None:
        self.ways = list(ways)
        self.claims: set[tuple[int, str]] = set()
        """Terms, and who said to lead them."""
        self.digests: dict[int, dict[str, str]] = {}
        """By applied index and digest, a node that showed it."""
        self.causes: dict[int, str] = {}
        """By term, why its leader was elected."""

    def look(self, without: str | None = None) -> dict[str, dict[str, Any]]:
        """The status of every node that answers, but of `without`, by its id."""
        found = {}
        for way in self.ways:
            status = way.status(ANSWER_SECONDS) if way.node_id != without else None
            if status is not None:
                found[way.node_id] = status
                self._keep(status)
        return found

    def _keep(self, status: dict[str, Any]) -> None:
        if status["is_leader"]:
            self.claims.add((status["term"], status["node_id"]))
        holders = self.digests.setdefault(status["applied_index"], {})
        holders.setdefault(status["digest"], status["node_id"])

    def remember_history(self, way: NodeClient) -> None:
        """Who was elected in which term, as this node has it. Raises NefiaError."""
        result = way.ask("history", READ_SECONDS, limit=EVENTS, consistency="local")
        for event in result["events"]:
            if event["kind"] == ELECTED:
                self.claims.add((event["term"], event["node_id"]))
                self.causes[event["term"]] = event["detail"]


def leader_of(statuses: dict[str, dict[str, Any]]) -> TermLeader | None:
    """Who leads, as the node says that knows of the newest term; None if that knows nobody."""
    newest = max(statuses.values(), key=lambda status: int(status["term"]), default=None)
    if newest is None or newest["leader_id"] is None:
        return None
    return TermLeader(newest["leader_id"], newest["term"])


def node_at(way: NodeClient, queue: str) -> Holdings:
    """What the node holds of the drill's queue. Raises NefiaError."""
    status = way.ask("status", READ_SECONDS)
    numbers: list[int] = []
    position: dict[str, str] = {}
    while True:
        page = way.ask(
            "queue_list",
            READ_SECONDS,
            queue=queue,
            consistency="local",
            limit=PAGE_RECORDS,
            **position,
        )
        numbers += [task["payload"] for task in page["tasks"]]
        if page["cursor"] is None:
            return Holdings(status["applied_index"], status["digest"], tuple(numbers))
        position = {"cursor": page["cursor"]}
