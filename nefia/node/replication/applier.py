"""Applies committed entries to the state machine, and settles the proposals and reads for them."""

import heapq
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence

import structlog
import trio

from nefia.base.errors import (
    NoLeader,
)
from nefia.node.replication.decoding import PayloadDecoder
from nefia.node.replication.promise import Promise
from nefia.node.replication.proposals import (
    ProposedEntry,
    entry_replaced,
    outcome_unknown,
    settle_all,
)
from nefia.raft.entries import Entry
from nefia.state.machine import CommandFailed, Machine
from nefia.state.records import Outcome

DIGEST_INTERVAL_ENTRIES = 1024
MAX_DIGESTS = 32
MAX_TRACE_CHARACTERS = 4_000
_log = structlog.get_logger("nefia.node")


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
        """The index and the state's digest after every `DIGEST_INTERVAL_ENTRIES` entries."""
        self.failure: CommandFailed | None = None
        """While it is set, `machine` is half changed and nothing is applied (`state_rebuild`)."""
        self.failed = trio.Event()
        self.committed_index = machine.applied_index
        """The index of the newest entry that the core has emitted."""
        self.applied_bytes = 0
        """The size of the entries that this process has applied, including replayed ones."""
        self.applied_work = 0
        """How many changes of tasks these entries have made."""
        self._failing: dict[int, int] = {}
        """The position of the change that is known to fail, by entry index."""
        self._proposed: dict[int, tuple[int, ProposedEntry]] = {}
        """The term and the changes of each entry that this node proposed, by index."""
        self._reads: list[tuple[int, int, Promise[Machine]]] = []  # heap: index, order, promise
        self._read_order = 0
        self._is_closed = False

    def expect(self, index: int, term: int, batch: ProposedEntry) -> None:
        """Settle `batch` with the outcomes of the entry at `index`, if that entry has `term`."""
        self._proposed[index] = term, batch

    def abandon_proposals(self, why: str) -> None:
        """Fail the proposals in the log, because this node will never learn their outcomes."""
        told = f"{why}, before the change was confirmed"
        proposals = [each for _, batch in self._proposed.values() for each in batch.proposals]
        self._proposed.clear()
        settle_all(proposals, [outcome_unknown(told, each.request_id) for each in proposals])

    def restore(self, machine: Machine) -> None:
        """Switch to a snapshot's state, which covers the entries that were still to be applied."""
        self.abandon_proposals("another node leads and has sent a snapshot")
        self.committed_index = max(self.committed_index, machine.applied_index)
        self.replace_machine(machine)

    def replace_machine(self, machine: Machine) -> None:
        """Switch to `machine`. A read that is under way keeps the old state until it ends."""
        self.machine = machine
        self.failure = None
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
                self.applied_bytes += entry.size_bytes
        except CommandFailed as failure:
            self.fail(failure)
            return
        self.applied_work += self.machine.take_work()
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
        index = failure.index
        known = self._failing.get(failure.index)
        assert known != 0, f"entry {index} fails though none of its changes is performed"
        # If an entry fails a second time, none of its changes is performed.
        self._failing[index] = failure.position if known is None else 0
        self.failure = failure
        self.failed.set()

    def apply_to(self, machine: Machine, entry: Entry) -> None:
        """Apply one entry, and settle what this node has proposed at its index.

        Raises NewerFormat and CommandFailed. After CommandFailed, `machine` is unusable.
        """
        term, batch = self._proposed.get(entry.index, (None, None))
        own = batch if term == entry.term else None
        outcomes: list[Outcome] = []
        if isinstance(entry.payload, bytes):
            # The leader does not decode what it has encoded itself.
            changes = own.changes if own else self.decoder.changes(entry.index, entry.payload)
            failing = self._failing.get(entry.index)
            outcomes = machine.apply(entry.index, changes, failing, term=entry.term)
        elif entry.payload is None:
            machine.skip(entry.index)
        else:
            self.decoder.require_known(entry.payload.features)
            machine.configure(entry.index, entry.term, entry.payload)
        if not entry.index % DIGEST_INTERVAL_ENTRIES:
            self.digests.append((entry.index, machine.digest()))
        if batch is not None:
            del self._proposed[entry.index]
            proposals = batch.proposals
            settle_all(proposals, outcomes if own else [entry_replaced() for _ in proposals])

    def _notify_applied(self) -> None:
        self._answer_reads()
        self.applied.set()
        self.applied = trio.Event()

    def _answer_reads(self) -> None:
        if self.failure is not None:
            return
        while self._reads and self._reads[0][0] <= self.machine.applied_index:
            _, _, promise = heapq.heappop(self._reads)
            promise.settle(self.machine)
