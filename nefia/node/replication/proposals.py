"""Queues the changes that wait for a log entry, and expires those that take too long.

A `Proposal` waits in `Proposals` until the next entry is made, and then in `applier.Applier` until
that entry is committed and applied. Every change takes this path, so nothing here awaits or starts
a task: the proposer is called back, once for all its changes in an entry, and deadlines are checked
once a pass.
"""

import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TypeAlias

from msgspec import Struct

from nefia.api.remarks import Cause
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


_NEVER_PROPOSED = (
    "the change timed out waiting for other changes, a leadership transfer or the disk; it was "
    "not made"
)
_UNCONFIRMED = "the change was proposed, but no majority confirmed it within the apply timeout"

ChangeResult: TypeAlias = Outcome | NefiaError

Settle: TypeAlias = Callable[[list[tuple[int, ChangeResult]]], None]
"""Receives some results of the changes that were proposed together, each with its position."""


class Proposal(Struct, eq=False):
    """One proposed change."""

    command: Command
    request_id: str
    position: int
    """Its place among the changes that were proposed together."""
    settle: Settle
    """Receives its result exactly once, from `settle_all`."""
    deadline: float
    """When the proposer stops waiting, on the node's clock."""
    client: Hashable
    settled: bool = False


def settle_all(proposals: Iterable[Proposal], results: Iterable[ChangeResult]) -> None:
    """Give each proposal its result, unless it has one. Each proposer is called once."""
    due: defaultdict[Settle, list[tuple[int, ChangeResult]]] = defaultdict(list)
    for proposal, result in zip(proposals, results, strict=True):
        if not proposal.settled:
            proposal.settled = True
            due[proposal.settle].append((proposal.position, result))
    for settle, settled in due.items():
        settle(settled)


class ProposedEntry(Struct, frozen=True):
    """The changes of one entry, and the proposal of each."""

    changes: Sequence[Change]
    proposals: Sequence[Proposal]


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

    def add(self, proposals: Sequence[Proposal]) -> None:
        """Queue changes of one client. Those that `MAX_WAITING` refuses get Overloaded."""
        if not proposals:
            return
        client = proposals[0].client
        queue = self._queues.get(client) or deque()
        clients = len(self._queues)
        if not queue:
            clients += 1
        share = MAX_WAITING // clients
        below_limit = MAX_WAITING - self.waiting
        below_share = min(share - len(queue), 2 * MAX_WAITING - self.waiting)
        room = max(0, below_limit, below_share)
        taken = proposals[:room]
        refused = proposals[room:]
        if taken:
            self._queues[client] = queue
            queue += taken
            self.waiting += len(taken)
            if not self._unsettled:
                self.deadline = taken[0].deadline
            self._unsettled += taken
        if refused:
            full = Overloaded(f"{self.waiting} changes are already waiting", hint="try again later")
            settle_all(refused, [full] * len(refused))

    def next_batch(self, time_ms: int) -> tuple[bytes, ProposedEntry]:
        """Dequeue the changes of one entry, and stamp them with `time_ms`.

        Return the entry's encoded payload, and its changes with their proposals.
        """
        queues = self._queues
        budget = self.budget
        parts: list[bytes] = []
        changes: list[Change] = []
        proposals: list[Proposal] = []
        size_bytes = 0
        queue: deque[Proposal] | None = None
        for _ in range(min(self.waiting, MAX_BATCH_CHANGES)):
            if budget.left <= 0:
                break
            queue = queue or next(iter(queues.values()))
            proposal = queue[0]
            change = Change(time_ms, proposal.request_id, proposal.command)
            part = encode_change(change)
            size_bytes += len(part)
            if parts and size_bytes > MAX_BATCH_BYTES:
                break
            budget.take(proposal.command, len(part))
            parts.append(part)
            changes.append(change)
            proposals.append(queue.popleft())
            if not queue:
                del queues[proposal.client]
            elif len(queues) > 1:
                queues.move_to_end(proposal.client)
                queue = None
        self.waiting -= len(proposals)
        return batch_of(parts), ProposedEntry(changes, proposals)

    def fail_waiting(self, error: NefiaError) -> None:
        """Fail all queued changes. They are not in the log, so they have certainly not happened."""
        waiting = [proposal for queue in self._queues.values() for proposal in queue]
        self._queues.clear()
        self.waiting = 0
        settle_all(waiting, [error] * len(waiting))

    def expire(self, now: float, why_stuck: Callable[[], Cause | None] = lambda: None) -> None:
        """Fail the overdue changes: definitely if still queued, else with an unknown outcome."""
        unsettled = self._unsettled
        while unsettled and (unsettled[0].settled or unsettled[0].deadline <= now):
            proposal = unsettled.popleft()
            if not proposal.settled:
                settle_all([proposal], [self._timed_out(proposal, str(why_stuck() or ""))])
        self.deadline = unsettled[0].deadline if unsettled else math.inf

    def _timed_out(self, proposal: Proposal, cause: str) -> NefiaError:
        """Dequeue an overdue proposal if it is still queued, and return its error."""
        queue = self._queues.get(proposal.client)
        because = f", because {cause}" if cause else ""
        if not queue or queue[0] is not proposal:
            return outcome_unknown(_UNCONFIRMED + because, proposal.request_id)
        queue.popleft()
        self.waiting -= 1
        if not queue:
            del self._queues[proposal.client]
        return NoQuorum(_NEVER_PROPOSED + because)


def entry_replaced() -> NotLeader:
    """Return the error for a proposed entry at whose index another entry was committed."""
    return NotLeader(
        "another node became the leader before the change was committed, and dropped it",
        hint="repeat it on the new leader",
        leader_id=None,
        leader_addr=None,
    )


def outcome_unknown(what: str, request_id: str) -> OutcomeUnknown:
    """Return the error for a logged change whose outcome this node cannot learn."""
    return OutcomeUnknown(
        f"{what}; it may still happen",
        hint="repeat it with the same request id: it cannot happen twice",
        request_id=request_id or None,
    )
