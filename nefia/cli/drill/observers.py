"""Gathers a drill's evidence: a thread that keeps writing, and the nodes' reports."""

import threading
import time
from collections.abc import Iterable, Sequence
from functools import partial

from nefia.api.cluster import GetHistory, GetStatus
from nefia.api.history import Elected, Failover
from nefia.api.queue import QueueList, QueuePush
from nefia.api.remarks import Cause
from nefia.api.status import Status
from nefia.api.values import Duration, Json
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
        """The number of the write that was sent, but not acknowledged yet."""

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
        push = QueuePush(Json.of(number), self._queue, delay=Duration(DELAY))
        request_id = f"{self._queue}-{number}"
        for client in list(self._clients):
            try:
                result = client.call(push, TRY_SECONDS, forward=True, request_id=request_id)
            except NefiaError as error:
                self.error = error
                # From now on, this node is asked after all the others.
                self._clients.append(self._clients.pop(self._clients.index(client)))
            else:
                self.tasks.append(result.task.id)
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
        left = len(self.tasks) - gone
        return left if settled else left + 1


class Observer:
    """Polls the nodes, and keeps their reports for the verdict."""

    def __init__(self, clients: Iterable[NodeClient]) -> None:
        self.clients = list(clients)
        self.claims: set[tuple[int, str]] = set()
        """Each term with a node that claimed to be its leader."""
        self.digests: dict[int, dict[str, str]] = {}
        """For each applied index, the digests that were seen, each with a node that reported it."""
        self.causes: dict[int, Cause] = {}
        """The reason for the election in each term."""
        self.failovers: dict[int, Failover] = {}
        """The record of the move to each term's leader."""

    def poll(self, without: str | None = None) -> dict[str, Status]:
        """Return the status of every node that answers, except `without`, by node id."""
        found = {}
        for client in self.clients:
            status = client.status(ANSWER_SECONDS) if client.node_id != without else None
            if status is not None:
                found[client.node_id] = status
                self._keep(status)
        return found

    def _keep(self, status: Status) -> None:
        if status.is_leader:
            self.claims.add((status.term, status.node_id))
        holders = self.digests.setdefault(status.applied_index, {})
        holders.setdefault(status.digest, status.node_id)

    def remember_history(self, client: NodeClient) -> None:
        """Record the elections and failovers in this node's history. Raises NefiaError."""
        history = client.call(GetHistory(limit=EVENTS), READ_SECONDS, consistency="local")
        for event in history.events:
            if event.kind == Elected.kind():
                self.claims.add((event.term, event.node_id))
            if isinstance(what := event.happening(), Elected):
                self.causes[event.term] = what.cause
            elif isinstance(what, Failover):
                self.failovers[event.term] = what


def leader_of(statuses: dict[str, Status]) -> TermLeader | None:
    """Return the leader according to the node with the newest term, or None if it knows none."""
    newest = max(statuses.values(), key=lambda status: status.term, default=None)
    if newest is None or newest.leader_id is None:
        return None
    return TermLeader(newest.leader_id, newest.term)


def read_node_state(client: NodeClient, queue: str) -> NodeState:
    """Read the node's own copy of the drill's queue. Raises NefiaError."""
    status = client.call(GetStatus(), READ_SECONDS)
    numbers: list[int] = []
    cursor: str | None = ""
    while cursor is not None:
        request = QueueList(queue=queue, limit=PAGE_RECORDS, cursor=cursor)
        page = client.call(request, READ_SECONDS, consistency="local")
        numbers += [task.payload for task in page.tasks]
        cursor = page.cursor
    return NodeState(status.applied_index, status.digest, tuple(numbers))
