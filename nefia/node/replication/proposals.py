"""Queues the changes that wait for a log entry, and expires those that take too long.

A `Proposal` waits in `Proposals` until the next entry is made, and then in `applier.Applier` until
that entry is committed and applied. Every change takes this path, so nothing here awaits or starts
a task: the proposer is called back, and deadlines are checked once a pass.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from typing import TypeAlias

from msgspec import Struct

from nefia.base.errors import (
    NefiaError,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from nefia.node.replication.apply_budget import ApplyBudget
from nefia.state.codec import batch_of, encode_change
from nefia.state.commands import Change, Command
from nefia.state.records import Outcome

MAX_WAITING = 16_384
"""The limit on queued changes. Beyond it, clients over their share are refused; at twice the limit,
all are."""

MAX_BATCH_CHANGES = 1024
MAX_BATCH_BYTES = 1024 * 1024
"""The limits on the changes of one entry. An entry always takes at least one change."""


_NEVER_PROPOSED = NoQuorum(
    "the change timed out waiting for other changes, a leadership transfer or the disk; it was "
    "not made"
)
_UNCONFIRMED = "the change was proposed, but no majority confirmed it within the apply timeout"

Settle: TypeAlias = Callable[[Outcome | NefiaError], None]
"""Receives the outcome of a change, or its error."""


class Proposal(Struct, eq=False):
    """One proposed change."""

    command: Command
    request_id: str
    settle: Settle
    """Called exactly once, by `end`."""
    deadline: float
    """When the proposer stops waiting, on the node's clock."""
    client: Hashable
    settled: bool = False

    def end(self, result: Outcome | NefiaError) -> None:
        if not self.settled:
            self.settled = True
            self.settle(result)


class Proposals:
    """The queued changes, and the deadlines of all unsettled ones.

    Each client has its own FIFO queue, and the queues are served round-robin. However many changes
    one client has queued, another waits for only one of them.
    """

    def __init__(self) -> None:
        self.budget = ApplyBudget()
        self._queues: OrderedDict[Hashable, deque[Proposal]] = OrderedDict()
        """The queue of each client. None is empty, and the first is served next."""
        self.waiting = 0
        """The number of queued changes."""
        self.deadline = math.inf
        """When `expire` is due next, or infinity."""
        self._unsettled: deque[Proposal] = deque()
        """Ordered by deadline. That is the order of arrival, because all have the same timeout."""

    def add(
        self,
        command: Command,
        request_id: str,
        settle: Settle,
        deadline: float,
        client: Hashable = None,
    ) -> None:
        """Queue a change. Raises Overloaded (see `MAX_WAITING`)."""
        queue = self._queues.get(client) or deque()
        if self.waiting >= MAX_WAITING and (
            len(queue) >= MAX_WAITING // len(self._queues) or self.waiting >= 2 * MAX_WAITING
        ):
            raise Overloaded(f"{self.waiting} changes are already waiting", hint="try again later")
        proposal = Proposal(command, request_id, settle, deadline, client)
        if not queue:
            self._queues[client] = queue
        queue.append(proposal)
        self.waiting += 1
        if not self._unsettled:
            self.deadline = deadline
        self._unsettled.append(proposal)

    def next_batch(self, time_ms: int) -> tuple[bytes, list[tuple[Change, Proposal]]]:
        """Dequeue the changes of one entry, stamped with `time_ms`. Return its payload and them."""
        queues, budget = self._queues, self.budget
        parts: list[bytes] = []
        batch: list[tuple[Change, Proposal]] = []
        size_bytes = 0
        while queues and len(batch) < MAX_BATCH_CHANGES and budget.left > 0:
            queue = queues[next(iter(queues))]
            proposal = queue[0]
            change = Change(time_ms, proposal.request_id, proposal.command)
            part = encode_change(change)
            size_bytes += len(part)
            if batch and size_bytes > MAX_BATCH_BYTES:
                break
            if len(queues) > 1:
                queues.move_to_end(proposal.client)
            self._take_first(queue)
            budget.take(proposal.command, len(part))
            parts.append(part)
            batch.append((change, proposal))
        return batch_of(parts), batch

    def fail_waiting(self, error: NefiaError) -> None:
        """Fail all queued changes. They are not in the log, so they have certainly not happened."""
        while self._queues:
            self._take_first(next(iter(self._queues.values()))).end(error)

    def expire(self, now: float) -> None:
        """Fail the overdue changes: definitely if still queued, else with an unknown outcome."""
        unsettled = self._unsettled
        while unsettled and (unsettled[0].settled or unsettled[0].deadline <= now):
            proposal = unsettled.popleft()
            if proposal.settled:
                continue
            queue = self._queues.get(proposal.client)
            if queue and queue[0] is proposal:
                self._take_first(queue).end(_NEVER_PROPOSED)
            else:
                proposal.end(outcome_unknown(_UNCONFIRMED, proposal.request_id))
        self.deadline = unsettled[0].deadline if unsettled else math.inf

    def _take_first(self, queue: deque[Proposal]) -> Proposal:
        proposal = queue.popleft()
        self.waiting -= 1
        if not queue:
            del self._queues[proposal.client]
        return proposal


def entry_replaced() -> NotLeader:
    """Return the error for a proposed entry at whose index another entry was committed."""
    return NotLeader(
        "another node became the leader before the change was committed, and dropped it",
        hint="repeat it on the new leader",
        leader_id=None,
        leader_addr=None,
    )


def outcome_unknown(what: str, request_id: str) -> OutcomeUnknown:
    """Return the error for a change that is in the log, but whose outcome this node cannot
    learn.
    """
    return OutcomeUnknown(
        f"{what}; it may still happen",
        hint="repeat it with the same request id: it cannot happen twice",
        request_id=request_id or None,
    )
