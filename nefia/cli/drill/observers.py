"""Gathers a drill's evidence: a thread that keeps writing, and the nodes' reports."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from nefia.base.errors import NefiaError
from nefia.cli.drill.verdict import Acknowledged, NodeState, TermLeader
from nefia.cli.node_client import NodeClient
from nefia.cli.trial_tasks import DELAY, remove, retry

PACE_SECONDS = 0.02
"""The pause between writes. It limits the precision of the measured downtime."""
TRY_SECONDS = 0.25
"""The timeout for one attempt. The write is then retried with the same request id."""
PAUSE_SECONDS = 0.005
"""The pause after every node has refused a write."""
MAX_CHANGES = 30_000
"""The most writes in one drill. The drill continues without writes after that."""
REMOVE_SECONDS = 2.0

ANSWER_SECONDS = 0.5
"""The timeout for a status request. A frozen daemon is not asked."""
READ_SECONDS = 10.0
PAGE_RECORDS = 500
EVENTS = 100
ELECTED = "elected"


class Pusher(threading.Thread):
    """Pushes numbered tasks into `queue` until it is stopped.

    Other threads may read `acknowledged`, `tasks` (the ids) and `error` (the last failure).
    """

    def __init__(self, clients: Sequence[NodeClient], queue: str) -> None:
        super().__init__(name="nefia drill", daemon=True)
        self.acknowledged: list[Acknowledged] = []
        self.tasks: list[str] = []
        self.error: NefiaError | None = None
        self._clients = [client.copy() for client in clients]
        self._queue = queue
        self._stopping = threading.Event()
        self._unsettled: int | None = None

    def stop(self) -> None:
        """Stop the thread. An unacknowledged write is abandoned after its current attempt."""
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
        for client in list(self._clients):
            try:
                result = client.ask(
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
                # Ask the node that failed last from now on.
                self._clients.append(self._clients.pop(self._clients.index(client)))
            else:
                self.tasks.append(result["task"]["id"])
                return True
        return False

    def clean_up(self) -> int:
        """Remove all tasks, after `stop`. Return how many may be left because no leader
        answered.
        """
        # An abandoned write may have been applied. Repeating it reveals its task id.
        settled = self._unsettled is None or retry(partial(self._push, self._unsettled))
        gone = sum(remove(self._clients, self.tasks, REMOVE_SECONDS))
        for client in self._clients:
            client.close()
        return len(self.tasks) - gone + (not settled)


class Observer:
    """Polls the nodes, and keeps their reports for the verdict."""

    def __init__(self, clients: Iterable[NodeClient]) -> None:
        self.clients = list(clients)
        self.claims: set[tuple[int, str]] = set()
        """Each term with a node that claimed to be its leader."""
        self.digests: dict[int, dict[str, str]] = {}
        """For each applied index, the digests that were seen, each with a node that reported it."""
        self.causes: dict[int, str] = {}
        """The reason for the election in each term."""

    def poll(self, without: str | None = None) -> dict[str, dict[str, Any]]:
        """Return the status of every node that answers, except `without`, by node id."""
        found = {}
        for client in self.clients:
            status = client.status(ANSWER_SECONDS) if client.node_id != without else None
            if status is not None:
                found[client.node_id] = status
                self._keep(status)
        return found

    def _keep(self, status: dict[str, Any]) -> None:
        if status["is_leader"]:
            self.claims.add((status["term"], status["node_id"]))
        holders = self.digests.setdefault(status["applied_index"], {})
        holders.setdefault(status["digest"], status["node_id"])

    def remember_history(self, client: NodeClient) -> None:
        """Record the elections in this node's history. Raises NefiaError."""
        result = client.ask("history", READ_SECONDS, limit=EVENTS, consistency="local")
        for event in result["events"]:
            if event["kind"] == ELECTED:
                self.claims.add((event["term"], event["node_id"]))
                self.causes[event["term"]] = event["detail"]


def leader_of(statuses: dict[str, dict[str, Any]]) -> TermLeader | None:
    """Return the leader according to the node with the newest term, or None if it knows none."""
    newest = max(statuses.values(), key=lambda status: int(status["term"]), default=None)
    if newest is None or newest["leader_id"] is None:
        return None
    return TermLeader(newest["leader_id"], newest["term"])


def read_node_state(client: NodeClient, queue: str) -> NodeState:
    """Read the node's own copy of the drill's queue. Raises NefiaError."""
    status = client.ask("status", READ_SECONDS)
    numbers: list[int] = []
    position: dict[str, str] = {}
    while True:
        page = client.ask(
            "queue_list",
            READ_SECONDS,
            queue=queue,
            consistency="local",
            limit=PAGE_RECORDS,
            **position,
        )
        numbers += [task["payload"] for task in page["tasks"]]
        if page["cursor"] is None:
            return NodeState(status["applied_index"], status["digest"], tuple(numbers))
        position = {"cursor": page["cursor"]}
