"""Changes and reads that somebody waits for: from when they are asked for until they are answered.

A change is a `Proposal`. It waits in `Proposals` until the next entry of the log is made, and then
in `Applier` until that entry is committed and applied. All of this is on the path of every change,
so nothing here waits or starts a task: whoever asks is called back, and what is due is looked at
once a pass.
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
"""Changes that are not in the log yet. Beyond it the greedy are refused, beyond twice that all."""

MAX_BATCH_CHANGES = 1024
MAX_BATCH_BYTES = 1024 * 1024
"""Of the changes of one entry; at least one is taken."""

DIGEST_INTERVAL_ENTRIES = 1024
MAX_DIGESTS = 32

MAX_TRACE_CHARACTERS = 4_000

_NEVER_PROPOSED = NoQuorum(
    "the change waited for others, a transfer of leadership, or the disk; it was not made"
)
_UNCONFIRMED = "the change was proposed, but no majority confirmed it within the apply timeout"

Settle: TypeAlias = Callable[[Outcome | NefiaError], None]
"""Told the outcome of a change, or why there is none."""

T = TypeVar("T")

_log = structlog.get_logger("nefia.node")


class Promise(Generic[T]):
    """One value that one task waits for and another brings.

    Kept or broken once; what comes later is ignored, as nobody waits for it any more.
    """

    def __init__(self) -> None:
        self._event = trio.Event()
        self._result: Value[T] | Error | None = None

    def settle(self, result: T | Exception) -> None:
        if self._result is None:
            self._result = Error(result) if isinstance(result, Exception) else Value(result)
            self._event.set()

    async def wait(self) -> T:
        """The value; raises the error that it was broken with."""
        await self._event.wait()
        assert self._result is not None
        return self._result.unwrap()


class Proposal(Struct, eq=False):
    """One change. `settle` is called once; what comes later is ignored.

    `deadline`, on the node's clock, is how long its asker waits.
    """

    command: Command
    request_id: str
    settle: Settle
    deadline: float
    client: Hashable
    settled: bool = False

    def end(self, result: Outcome | NefiaError) -> None:
        if not self.settled:
            self.settled = True
            self.settle(result)


class Proposals:
    """Those that are not in the log yet; and of all of them, when their time is up.

    Each client's wait in a line, in order, and the lines take turns: however much one has asked
    for, another waits for one of its changes only.
    """

    def __init__(self) -> None:
        self.budget = ApplyBudget()
        self._queues: OrderedDict[Hashable, deque[Proposal]] = OrderedDict()
        """By client; none is empty, and the first has its turn."""
        self._waiting = 0
        self._unsettled: deque[Proposal] = deque()
        """In the order of their deadlines, which is that of their coming: all wait equally long."""

    def __bool__(self) -> bool:
        """Whether any is to be proposed."""
        return bool(self._queues)

    @property
    def deadline(self) -> float:
        """When `expire` is due next, if nothing is settled until then; infinity if it is not."""
        return self._unsettled[0].deadline if self._unsettled else math.inf

    def add(
        self,
        command: Command,
        request_id: str,
        settle: Settle,
        deadline: float,
        client: Hashable = None,
    ) -> None:
        """Raises Overloaded, but not yet for a client that has less than its share."""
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
        """Take what goes into one entry, stamped with the cluster time; its payload first."""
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
        """Nothing was changed: what is not in the log yet will never be."""
        while self._queues:
            self._take_first(next(iter(self._queues.values()))).end(error)

    def expire(self, now: float) -> None:
        """End those whose time is up, according to whether they have come into the log."""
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
    """A batch of ours in the log: the entry at its index is ours if it has this term."""

    term: int
    batch: Sequence[tuple[Change, Proposal]]


class Applier:
    """Owns the machine. `applied` is an event that the next batch of entries sets.

    `features` is the newest feature level that this node understands.
    """

    def __init__(self, machine: Machine, features: int) -> None:
        self.machine = machine
        self.on_applied: Callable[[float], None] = lambda seconds: None
        """Told how long it took to apply what was committed together."""
        self.decoder = PayloadDecoder(features)
        self.applied = trio.Event()
        self.digests: deque[tuple[int, str]] = deque(maxlen=MAX_DIGESTS)
        """Of the state behind each `MARK_ENTRIES`th entry, with its index: see `digests`."""
        self.failure: CommandFailed | None = None
        """While there is one, `machine` is half changed and nothing is applied: see `mending`."""
        self.failed = trio.Event()
        self.committed_index = machine.applied_index
        """Of the newest entry that was to be applied."""
        self._failing: dict[int, int] = {}
        """By the index of an entry, which of its changes fails, as far as this process knows."""
        self._proposed: dict[int, _Proposed] = {}
        self._reads: list[tuple[int, int, Promise[Machine]]] = []  # heap: index, order, promise
        self._read_order = 0
        self._is_closed = False

    def expect(self, index: int, term: int, batch: Sequence[tuple[Change, Proposal]]) -> None:
        """The proposals get the outcomes of the entry at `index`, if it has this term."""
        self._proposed[index] = _Proposed(term, batch)

    def abandon_proposals(self, why: str) -> None:
        """This node stops: tell those who wait for a change that they will not learn of it here."""
        told = f"{why}, before the change was confirmed"
        for proposed in self._proposed.values():
            for _, proposal in proposed.batch:
                proposal.end(outcome_unknown(told, proposal.request_id))
        self._proposed.clear()

    def restore(self, machine: Machine) -> None:
        """Go on with the state of a snapshot, which holds what was still to be applied here."""
        self.abandon_proposals("another node leads and has sent a snapshot")
        self.committed_index = max(self.committed_index, machine.applied_index)
        self.replace_machine(machine)

    def replace_machine(self, machine: Machine) -> None:
        self.machine.retire()
        self.machine, self.failure = machine, None
        self._notify_applied()

    def close(self) -> None:
        """Free the state of a node that has ended. Reads that are still under way fail."""
        self._is_closed = True
        self.machine.retire()

    def answer_at(self, index: int, promise: Promise[Machine]) -> None:
        """`promise` gets the machine once the entry at `index` is applied."""
        self._read_order += 1
        heapq.heappush(self._reads, (index, self._read_order, promise))
        self._answer_reads()

    def apply(self, entries: Sequence[Entry]) -> None:
        """Raises NewerFormat at a level or an entry that this version does not know."""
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
        """The machine as it is here, once it is not half changed. Raises NoLeader after `close`."""
        while self.failure is not None:
            await self.applied.wait()
        if self._is_closed:
            raise NoLeader("this node is restarting", hint="try again in a moment")
        return self.machine

    def fail(self, failure: CommandFailed) -> None:
        """Until `go_on_with` nothing is applied."""
        trace = "".join(traceback.format_exception(failure.__cause__))[-MAX_TRACE_CHARACTERS:]
        _log.error("command_failed", entry=failure.index, reason=str(failure), trace=trace)
        index, known = failure.index, self._failing.get(failure.index)
        assert known != 0, f"entry {index} fails though none of its changes is performed"
        self._failing[index] = failure.position if known is None else 0
        self.failure = failure
        self.failed.set()

    def apply_to(self, machine: Machine, entry: Entry) -> None:
        """As `apply`; raises CommandFailed too, after which `machine` is of no use any more."""
        proposed = self._proposed.get(entry.index)
        own = proposed is not None and proposed.term == entry.term
        outcomes: list[Outcome] = []
        if isinstance(entry.payload, bytes):
            # What was encoded here need not be decoded again.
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
    """The error for an entry of ours at whose index another one is committed."""
    return NotLeader(
        "another node took over before the change was committed, and dropped it",
        hint="repeat it on the new leader",
        leader_id=None,
        leader_addr=None,
    )


def outcome_unknown(what: str, request_id: str) -> OutcomeUnknown:
    """The error for a change that is in the log, and that nobody here will learn the end of."""
    return OutcomeUnknown(
        f"{what}; it may still happen",
        hint="repeat it with the same request id: it cannot happen twice",
        request_id=request_id or None,
    )
