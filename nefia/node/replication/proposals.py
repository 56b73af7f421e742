"""Queues the changes that wait for a log entry, and expires those that take too long.

A `Proposal` waits in `Proposals` until the next entry is made, and then in `applier.Applier` until
that entry is committed and applied. Every change takes this path, so nothing here awaits or starts
a task: the proposer is called back, and deadlines are checked once a pass.
"""

from __future__ import annotations

import heapq
import math
import time
import traceback
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Sequence
from typing import Generic, TypeAlias, TypeVar

import structlog
import trio
from attrs import frozen
from msgspec import Struct
from outcome import Error, Value

from nefia.base.errors import (
    NefiaError,
    NoLeader,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from nefia.node.replication.apply_budget import ApplyBudget
from nefia.node.replication.decoding import PayloadDecoder
from nefia.raft.entries import Entry
from nefia.state.codec import batch_of, encode_change
from nefia.state.commands import Change, Command
from nefia.state.machine import CommandFailed, Machine
from nefia.state.records import Outcome

MAX_WAITING = 16_384
"""The limit on queued changes. Beyond it, clients over their share are refused; at twice the limit,
all are."""

MAX_BATCH_CHANGES = 1024
MAX_BATCH_BYTES = 1024 * 1024
"""The limits on the changes of one entry. An entry always takes at least one change."""

DIGEST_INTERVAL_ENTRIES = 1024
MAX_DIGESTS = 32

MAX_TRACE_CHARACTERS = 4_000

_NEVER_PROPOSED = NoQuorum(
    "the change waited for others, a transfer of leadership, or the disk; it was not made"
)
_UNCONFIRMED = "the change was proposed, but no majority confirmed it within the apply timeout"

Settle: TypeAlias = Callable[[Outcome | NefiaError], None]
"""Receives the outcome of a change, or its error."""

T = TypeVar("T")

_log = structlog.get_logger("nefia.node")


class Promise(Generic[T]):
    """A value that one task waits for and another supplies. Only the first result counts."""

    def __init__(self) -> None:
        self._event = trio.Event()
        self._result: Value[T] | Error | None = None

    def settle(self, result: T | Exception) -> None:
        if self._result is None:
            self._result = Error(result) if isinstance(result, Exception) else Value(result)
            self._event.set()

    async def wait(self) -> T:
        """Wait for the value, or raise the error that was supplied instead."""
        await self._event.wait()
        assert self._result is not None
        return self._result.unwrap()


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
        self._waiting = 0
        self._unsettled: deque[Proposal] = deque()
        """Ordered by deadline. That is the order of arrival, because all have the same timeout."""

    def __bool__(self) -> bool:
        """Return whether any change is queued."""
        return bool(self._queues)

    @property
    def deadline(self) -> float:
        """When `expire` is due next, or infinity."""
        return self._unsettled[0].deadline if self._unsettled else math.inf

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
        if self._waiting >= MAX_WAITING and (
            len(queue) >= MAX_WAITING // len(self._queues) or self._waiting >= 2 * MAX_WAITING
        ):
            raise Overloaded(f"{self._waiting} changes wait already", hint="try again later")
        proposal = Proposal(command, request_id, settle, deadline, client)
        queue.append(proposal)
        self._queues[client] = queue
        self._waiting += 1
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
        self._forget_settled()
        while self.deadline <= now:
            proposal = self._unsettled.popleft()
            queue = self._queues.get(proposal.client)
            if queue and queue[0] is proposal:
                self._take_first(queue).end(_NEVER_PROPOSED)
            elif not proposal.settled:
                proposal.end(outcome_unknown(_UNCONFIRMED, proposal.request_id))

    def _take_first(self, queue: deque[Proposal]) -> Proposal:
        proposal = queue.popleft()
        self._waiting -= 1
        if not queue:
            del self._queues[proposal.client]
        return proposal

    def _forget_settled(self) -> None:
        unsettled = self._unsettled
        while unsettled and unsettled[0].settled:
            unsettled.popleft()


@frozen
class _Proposed:
    """A batch that this node proposed. The entry at its index holds it only if it has `term`."""

    term: int
    batch: Sequence[tuple[Change, Proposal]]


class Applier:
    """Owns the state machine. `features` is the newest feature level that this node supports."""

    def __init__(self, machine: Machine, features: int) -> None:
        self.machine = machine
        self.on_applied: Callable[[float], None] = lambda seconds: None
        """Called with the seconds that each batch of entries took to apply."""
        self.decoder = PayloadDecoder(features)
        self.applied = trio.Event()
        """Set, and replaced, after each batch."""
        self.digests: deque[tuple[int, str]] = deque(maxlen=MAX_DIGESTS)
        """The index and state digest of the latest `DIGEST_INTERVAL_ENTRIES`th entries."""
        self.failure: CommandFailed | None = None
        """While it is set, `machine` is half changed and nothing is applied (`state_rebuild`)."""
        self.failed = trio.Event()
        self.committed_index = machine.applied_index
        """The index of the newest entry that the core has emitted."""
        self._failing: dict[int, int] = {}
        """The position of the change that is known to fail, by entry index."""
        self._proposed: dict[int, _Proposed] = {}
        self._reads: list[tuple[int, int, Promise[Machine]]] = []  # heap: index, order, promise
        self._read_order = 0
        self._is_closed = False

    def expect(self, index: int, term: int, batch: Sequence[tuple[Change, Proposal]]) -> None:
        """Settle `batch` with the outcomes of the entry at `index`, if that entry has `term`."""
        self._proposed[index] = _Proposed(term, batch)

    def abandon_proposals(self, why: str) -> None:
        """Fail the proposals in the log, because this node will never learn their outcomes."""
        told = f"{why}, before the change was confirmed"
        for proposed in self._proposed.values():
            for _, proposal in proposed.batch:
                proposal.end(outcome_unknown(told, proposal.request_id))
        self._proposed.clear()

    def restore(self, machine: Machine) -> None:
        """Switch to a snapshot's state, which covers the entries that were still to be applied."""
        self.abandon_proposals("another node leads and has sent a snapshot")
        self.committed_index = max(self.committed_index, machine.applied_index)
        self.replace_machine(machine)

    def replace_machine(self, machine: Machine) -> None:
        self.machine.retire()
        self.machine, self.failure = machine, None
        self._notify_applied()

    def close(self) -> None:
        """Free the state of a node that has stopped. Reads that are still under way fail."""
        self._is_closed = True
        self.machine.retire()

    def answer_at(self, index: int, promise: Promise[Machine]) -> None:
        """Settle `promise` with the machine once the entry at `index` is applied."""
        self._read_order += 1
        heapq.heappush(self._reads, (index, self._read_order, promise))
        self._answer_reads()

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply committed entries. Raises NewerFormat if this version does not support one."""
        self.committed_index = entries[-1].index
        if self.failure is not None:
            return
        began = time.perf_counter()
        try:
            for entry in entries:
                self.apply_to(self.machine, entry)
        except CommandFailed as failure:
            self.fail(failure)
            return
        self.on_applied(time.perf_counter() - began)
        self._notify_applied()

    async def consistent_machine(self) -> Machine:
        """Return the local state, waiting while it is rebuilt. Raises NoLeader after `close`."""
        while self.failure is not None:
            await self.applied.wait()
        if self._is_closed:
            raise NoLeader("this node is restarting", hint="try again in a moment")
        return self.machine

    def fail(self, failure: CommandFailed) -> None:
        """Record a failed command. Nothing is applied until `replace_machine`."""
        trace = "".join(traceback.format_exception(failure.__cause__))[-MAX_TRACE_CHARACTERS:]
        _log.error("command_failed", entry=failure.index, reason=str(failure), trace=trace)
        index, known = failure.index, self._failing.get(failure.index)
        assert known != 0, f"entry {index} fails though none of its changes is performed"
        self._failing[index] = failure.position if known is None else 0
        self.failure = failure
        self.failed.set()

    def apply_to(self, machine: Machine, entry: Entry) -> None:
        """Apply one entry. Raises NewerFormat, or CommandFailed, which leaves `machine`
        unusable.
        """
        proposed = self._proposed.get(entry.index)
        own = proposed is not None and proposed.term == entry.term
        outcomes: list[Outcome] = []
        if isinstance(entry.payload, bytes):
            # The leader does not decode what it has encoded itself.
            changes: Sequence[Change] = (
                [change for change, _ in proposed.batch]
                if proposed is not None and own
                else self.decoder.changes(entry.index, entry.payload)
            )
            outcomes = machine.apply(entry.index, changes, self._failing.get(entry.index))
        elif entry.payload is None:
            machine.skip(entry.index)
        else:
            self.decoder.require_known(entry.payload.features)
            machine.configure(entry.index, entry.term, entry.payload)
        if not entry.index % DIGEST_INTERVAL_ENTRIES:
            self.digests.append((entry.index, machine.digest()))
        if proposed is None:
            return
        del self._proposed[entry.index]
        if own:
            for (_, proposal), outcome in zip(proposed.batch, outcomes, strict=True):
                proposal.end(outcome)
        else:
            for _, proposal in proposed.batch:
                proposal.end(entry_replaced())

    def _notify_applied(self) -> None:
        self._answer_reads()
        self.applied.set()
        self.applied = trio.Event()

    def _answer_reads(self) -> None:
        if self.failure is not None:
            return
        while self._reads and self._reads[0][0] <= self.machine.applied_index:
            heapq.heappop(self._reads)[2].settle(self.machine)


def entry_replaced() -> NotLeader:
    """Return the error for a proposed entry at whose index another entry was committed."""
    return NotLeader(
        "another node took over before the change was committed, and dropped it",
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
