"""The replicated state machine (SPEC 8): sessions, task queue and request ids under one time.

A program that embeds nefia has a state machine of its own in it (`application`).

Same log, same state, byte for byte: nothing here reads a clock, draws a random number or iterates
in an order that depends on hashes. `apply` first moves the time, then removes or releases what has
expired, a bounded number each time, then performs the command. Whatever is overdue beyond the
bound has its turn with the next change; until then an expired session is hidden, an expired lease
is refused, and a delayed task is not ready.

`digest` and `snapshot_records` stand for exactly the same records, `Counters` among them, so two
nodes with the same applied index have the same digest, or one of them is wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from nefia.base.errors import InvalidArgument, OtherMachine
from nefia.raft.configuration import Configuration
from nefia.raft.timing import MAX_EPOCHS_AHEAD, epoch_of, first_of_epoch
from nefia.state import commands
from nefia.state.application import Application, Host, hosted, other_machine
from nefia.state.cluster.history import History
from nefia.state.cluster.service_lease import ServiceLease
from nefia.state.commands import Change, Command, PushTasks
from nefia.state.consistency import checked
from nefia.state.deduplication import RequestCache, with_texts, without_texts
from nefia.state.format3 import Format3Change
from nefia.state.limits import task_number
from nefia.state.memory_limit import Budget
from nefia.state.queue.index import turn_ms
from nefia.state.queue.tasks import Queue, shared
from nefia.state.records import (
    ApplicationPart,
    ApplicationState,
    Counters,
    DisabledKey,
    Event,
    Happening,
    Memory,
    Outcome,
    PeerSighting,
    QueueRates,
    QueueStats,
    Record,
    Refusal,
    Request,
    Session,
    StateLimit,
    Task,
    TaskState,
    TimeOutcome,
    TunnelPeer,
    TunnelRecord,
    session_happening,
    task_happening,
)
from nefia.state.restore import Part, PendingRestore
from nefia.state.sessions import Sessions
from nefia.state.tables import DIGEST_BYTES, DIGEST_MODULUS, sum_of
from nefia.state.tunnels.peers import Tunnels, find_conflict

T = TypeVar("T")

BEFORE_THE_FIRST_ENTRY = Counters(0, 0, 0, 0, 0, 0)

WANT = (MemoryError, RecursionError, OSError, OtherMachine)
"""What a node lacks that another may have: no fault of a command."""


class CommandFailed(Exception):
    """Change `place` of entry `index`, counted from 0, raised something while it was performed.

    Half of it may be done, so the state is of no use any more: see `Machine.apply`.
    """

    def __init__(self, index: int, place: int, action: str) -> None:
        super().__init__(f"change {place} of entry {index}, {action}, cannot be applied")
        self.index = index
        self.place = place


class Machine:
    """The state after `applied_index`, at `time_ms` of cluster time. Changed only by its owner."""

    def __init__(
        self,
        counters: Counters = BEFORE_THE_FIRST_ENTRY,
        sessions: Iterable[Session] = (),
        tasks: Sequence[Task] = (),
        requests: Iterable[Request] = (),
        events: Iterable[Event] = (),
        memories: Iterable[Memory] = (),
        application: Application | None = None,
        peers: Iterable[TunnelRecord] = (),
        limit: StateLimit | None = None,
    ) -> None:
        self.application = application
        """Of the program that embeds this node; None in a daemon."""
        self.applied_index = counters.applied_index
        self.time_ms = counters.time_ms
        self._session_gc_ms = counters.session_gc_ms
        self._sessions = Sessions(sessions)
        self._queue = Queue(tasks, counters)
        self._requests = RequestCache(requests, self._queue.table.get)
        self._history = History(events)
        self.succession = ServiceLease(counters, memories)
        self.tunnels = Tunnels(peers)
        self._replacement: PendingRestore | None = None
        self.replaced = 0
        """How often another state was put in place of this one, unseen by those who watch."""
        self._connect(limit)
        self._nothing_overdue = False
        """At `time_ms`. No push changes that, nor a command that `ends_later`."""

    def _connect(self, limit: StateLimit | None) -> None:
        """Introduce the parts to each other, at first and when others have replaced them."""
        self._queue.removed = self._requests.task_removed
        self.budget = Budget(limit, self._sessions, self._queue, self._requests, self.tunnels)
        self._handlers = self._bound_handlers()

    def retire(self) -> None:
        """Free the sessions, tasks and request ids of a state that is never used again.

        A machine is part of reference cycles, and the daemon's collector ignores old objects.
        """
        self._sessions, self._queue = Sessions(()), Queue((), BEFORE_THE_FIRST_ENTRY)
        self._requests, self._replacement = RequestCache(()), None
        self._connect(self.budget.limit)

    def _bound_handlers(self) -> dict[type[Command], Callable[..., Outcome]]:
        queue = self._queue
        return {
            commands.OpenSession: self._sessions.open,
            commands.TouchSession: self._sessions.touch,
            commands.UpdateSession: self._sessions.update,
            commands.CloseSession: self._sessions.close,
            PushTasks: queue.push,
            commands.ClaimTasks: queue.claim,
            commands.ClaimOldestTasks: queue.claim,
            commands.ExtendTask: queue.extend,
            commands.AckTask: queue.ack,
            commands.FailTask: queue.fail,
            commands.ReleaseClaim: self._release_claim,
            commands.CancelTask: queue.cancel,
            commands.RetryTask: queue.retry,
            commands.SweepTasks: queue.sweep,
            commands.RemoveTasks: queue.remove,
            commands.AdvanceTime: self._advance_time,
            commands.RecordEvent: self._record_event,
            commands.SetRetention: self._set_retention,
            commands.SetStateLimit: self.budget.set_limit,
            commands.BeginRestore: self._begin_restore,
            commands.RestorePart: self._restore_part,
            commands.EndRestore: self._end_restore,
            commands.AcquireTenure: self.succession.acquire,
            commands.PledgeTenure: self.succession.acquire,
            commands.ReleaseTenure: self.succession.release,
            commands.Remember: self.succession.remember,
            commands.AddTunnelPeer: self.tunnels.add,
            commands.RemoveTunnelPeer: self.tunnels.remove,
            commands.RestoreTunnelPeers: self._restore_part,
            commands.AddTunnelPeerV3: self.tunnels.add,
            commands.RemoveTunnelPeerV3: self.tunnels.remove,
            commands.RestoreTunnelPeersV3: self._restore_part,
            commands.SetKeyDisabled: self.tunnels.set_disabled,
            commands.RecordSightings: self.tunnels.record_sightings,
            commands.ApplicationCommand: self._apply_to_application,
        }

    # Changes.

    def apply(
        self, index: int, changes: Sequence[Change], failing: int | None = None
    ) -> list[Outcome]:
        """Perform the changes of entry `index`, the one after `applied_index`.

        What a command may not do is answered with a `Refusal`, and then nothing has changed but
        the time. Raises CommandFailed should a change fail all the same, because of state and
        command alone. All nodes then make the state from before the entry anew, from a snapshot and
        the log, and apply the entry with the failed change as `failing`: what was before it is
        performed, it and what follows are not, and all of them go on alike (SPEC 5).

        Raises what `WANT` names when this node lacks something; this state is then of no use.
        """
        self.skip(index)
        outcomes: list[Outcome] = []
        is_format3 = changes and type(changes[0]) is Format3Change
        perform = self._perform_format3 if is_format3 else self._perform
        try:
            # What came before an exception stays in the list, and so tells which one failed.
            outcomes.extend(map(perform, changes if failing is None else changes[:failing]))
            self._queue.settle()
            self.budget.end_entry()
        except Exception as error:
            if isinstance(error, WANT) or isinstance(error.__cause__, WANT):
                raise
            place = min(len(outcomes), len(changes) - 1)
            raise CommandFailed(index, place, changes[place].command.action) from error
        if failing is not None:
            outcomes += self._leave_out(changes[failing:])
        return outcomes

    def _leave_out(self, changes: Sequence[Change]) -> list[Outcome]:
        """The first has failed. The others were unlucky: a repetition is performed."""
        first, *others = changes
        action = first.command.action
        self._history.failed(self.applied_index, self.time_ms, action)
        failed = Refusal("internal", f"{action} cannot be applied, on any node.")
        if first.request_id:
            self.budget.remember(first.request_id, first.command, failed, self.time_ms)
        again = Refusal("overloaded", "A change that was proposed together with this one failed.")
        return [failed, *[again for _ in others]]

    @property
    def failed_index(self) -> int | None:
        """The entry of the newest command that could not be applied, as far as history goes."""
        return self._history.failed_index

    def _perform(self, change: Change) -> Outcome:
        now = self.time_ms
        if change.time_ms > now:
            self.time_ms = now = change.time_ms
            self._nothing_overdue = False
        if not self._nothing_overdue:
            self._queue.settle()
            self._nothing_overdue = self._expire(now)
            self.budget.spare_bytes = 0
        command, request_id = change.command, change.request_id
        if type(command) is not PushTasks:
            self._queue.settle()
            self._nothing_overdue = self._nothing_overdue and command.ends_later
        if not request_id:
            refusal = self.budget.refusal(command, False, now)
            return refusal or self._handlers[type(command)](command, now)
        outcome = self._requests.first_outcome(request_id, command, now)
        outcome = outcome or self.budget.refusal(command, True, now)
        if outcome is None:
            outcome = self._handlers[type(command)](command, now)
            self.budget.remember(request_id, command, outcome, now)
        return outcome

    def _perform_format3(self, change: Change) -> Outcome:
        parts = self._sessions, self._queue, self._requests
        for part in parts:
            part.format3 = True
        outcome = self._perform(change)
        for part in parts:
            part.format3 = False
        return outcome

    def _expire(self, now: int) -> bool:
        """Whether nothing is overdue any more."""
        ended = (
            self._sessions.expire(now - now % self._session_gc_ms),
            self._queue.expire(now),
            self._requests.expire(now),
        )
        return all(ended)

    def configure(self, index: int, term: int, configuration: Configuration) -> None:
        """Entry `index` of `term` holds a configuration. In a new epoch tokens begin there too."""
        self.skip(index)
        self._queue.last_token = max(self._queue.last_token, first_of_epoch(term))
        self._history.configured(index, term, self.time_ms, configuration)

    def _set_retention(self, command: commands.SetRetention, _: int) -> Outcome:
        self._queue.retention_ms = max(command.task_retention_ms, 1)
        self._session_gc_ms = max(command.session_gc_ms, 1)
        return TimeOutcome()

    @property
    def retention(self) -> commands.SetRetention:
        """What is in force."""
        return commands.SetRetention(self._queue.retention_ms, self._session_gc_ms)

    def _release_claim(self, command: commands.ReleaseClaim, now: int) -> Outcome:
        return self._queue.release(self._requests.withdraw(command.claim), now)

    def _advance_time(self, _: commands.AdvanceTime, now: int) -> Outcome:
        if self._replacement is not None and self._replacement.end_ms <= now:
            self._replacement = None
        return TimeOutcome()

    # Another state (see `replacing`).

    @property
    def restoring(self) -> bool:
        """Whether a part of another state has come in: only the log has it, so keep the log."""
        return self._replacement is not None

    @property
    def last_token(self) -> int:
        return self._queue.last_token

    def _begin_restore(self, command: commands.BeginRestore, now: int) -> Outcome:
        try:
            command.check()
        except InvalidArgument as error:
            return Refusal(error.code, error.message)
        self._replacement = PendingRestore(command, now)
        return TimeOutcome()

    def _restore_part(self, command: Part, now: int) -> Outcome:
        replacement = self._replacement
        if replacement is None or not replacement.is_next(command):
            return Refusal(
                "conflict", f"This is not the next part of restore {command.restore_id}."
            )
        try:
            replacement.add(command, now)
        except InvalidArgument as error:
            self._replacement = None
            return Refusal(error.code, f"{error.message} The restore has ended.")
        return TimeOutcome()

    def _end_restore(self, command: commands.EndRestore, _: int) -> Outcome:
        """Request ids are forgotten: what came of them is not in the other state."""
        new = self._replacement
        if new is None or (new.begin.restore_id, new.parts) != (command.restore_id, command.parts):
            return Refusal("conflict", f"Restore {command.restore_id} is not complete.")
        ahead = epoch_of(max(command.first, new.begin.last_token)) - epoch_of(self.last_token)
        if ahead > MAX_EPOCHS_AHEAD:
            self._replacement = None
            return Refusal(
                "conflict",
                f"The snapshot is {ahead} epochs ahead, and members believe {MAX_EPOCHS_AHEAD}.",
            )
        old, self._replacement = self._queue, None
        if clash := find_conflict(new.peers.values(), new.begin.time_ms):
            return Refusal("invalid_argument", f"{clash} The restore has ended.")
        self.tunnels = self.tunnels.replaced_by([*new.peers.values(), *new.disabled], new.level)
        new.queue.index.inserted()
        new.queue.last_task = max(new.queue.last_task, old.last_task)
        new.queue.last_token = max(new.queue.last_token, old.last_token, command.first)
        new.queue.retention_ms = old.retention_ms
        new.queue.table.observe = old.table.observe
        new.sessions.table.observe = self._sessions.table.observe
        self._sessions, self._queue, self._requests = new.sessions, new.queue, RequestCache(())
        self._connect(self.budget.limit)
        self.budget.excuse_excess()
        self.replaced += 1
        self.time_ms = max(self.time_ms, new.begin.time_ms)
        return TimeOutcome()

    def _record_event(self, command: commands.RecordEvent, now: int) -> Outcome:
        return self._history.record(self.applied_index, now, command)

    @property
    def host(self) -> Host | None:
        """What makes the machine of the program that embeds this node; None in a daemon."""
        return self.application.host if self.application else None

    @property
    def machine_name(self) -> str:
        """The name of that machine; empty in a daemon."""
        return self.application.state.machine if self.application else ""

    def _apply_to_application(self, command: commands.ApplicationCommand, now: int) -> Outcome:
        if self.application is None:
            raise other_machine(command.machine, "")
        return self.application.apply(command, now)

    def skip(self, index: int) -> None:
        """Entry `index` changes nothing: a no-op."""
        assert index == self.applied_index + 1, (index, self.applied_index)
        self.applied_index = index

    # Reading.

    def digest(self) -> str:
        """64 hex digits. Takes time for the records that have changed since it was asked last."""
        total = (
            sum_of([self._counters()])
            + sum_of([self.budget.limit])
            + self._sessions.table.digest()
            + self._queue.table.digest()
            + self._requests.table.digest()
            + self._history.table.digest()
            + self.tunnels.digest()
            + self.succession.table.digest()
            + (self.application.digest() if self.application else 0)
        )
        return f"{total % DIGEST_MODULUS:0{2 * DIGEST_BYTES}x}"

    def next_expiry_ms(self) -> int | None:
        """From when on `AdvanceTime` would do something; at or before `time_ms` if it is overdue.

        None if nothing can expire. Expiries: of sessions, which are then collected at the next
        multiple of an interval, leases, delays, request ids, and of the time for which finished
        tasks are kept.
        """
        times = (
            self._sessions.next_expiry_ms(self.time_ms, self._session_gc_ms),
            self._queue.next_expiry_ms,
            self._requests.next_expiry_ms,
            self.tunnels.next_expiry_ms(self.time_ms),
            self._replacement.end_ms if self._replacement else None,
        )
        return min((time for time in times if time is not None), default=None)

    def get_session(self, session_id: str) -> Session:
        """The session with this id or, from 8 digits on, the only one whose id begins so.

        Raises NotFound, or Conflict if there are several.
        """
        return _found(self._sessions.find(session_id, self.time_ms))

    def list_sessions(
        self, host: str = "", limit: int = 100, cursor: str = ""
    ) -> tuple[tuple[Session, ...], str | None]:
        """A page in the order of ids, and the cursor for the next page or None.

        `host` "" means all. A page may end early (see `page_of`). Raises InvalidArgument.
        """
        return self._sessions.page(host, limit, cursor, self.time_ms)

    def get_task(self, task_id: str) -> Task:
        """Raises NotFound."""
        return _found(self._queue.find(task_id))

    def list_tasks(
        self,
        queue: str = "",
        state: TaskState | None = None,
        host: str = "",
        limit: int = 100,
        cursor: str = "",
    ) -> tuple[tuple[Task, ...], str | None]:
        """A page, oldest first, and the cursor for the next page or None.

        `queue` and `host` "" and `state` None mean all. A page may end early (see `page_of`).
        Raises InvalidArgument.
        """
        after = task_number(cursor) if cursor else 0
        if after is None:
            raise InvalidArgument(f'"{cursor}" is not a cursor of an earlier page.')
        return self._queue.page(queue, state, host, limit, after)

    def queue_stats(
        self, queue: str = "", limit: int | None = None, cursor: str = ""
    ) -> dict[str, QueueStats]:
        """By the name of the queue, in order; of `queue`, or of all queues that hold any task.

        Of these the first behind `cursor`, if there is a `limit`.
        """
        following = self._queue.index.queues.irange(cursor, inclusive=(False, True))
        names = [queue] if queue else islice(following, limit)
        return {name: self._queue.stats(name) for name in names}

    def queue_rates(self, queue: str) -> QueueRates:
        """How much came and went lately on a queue."""
        return self._queue.index.shelf(queue, "").flow.rates(self.time_ms)

    def next_ready_ms(self, queue: str = "", host: str = "") -> int | None:
        """When a claim of `queue` and `host` ("": any) may next find a task, as far as is known.

        `time_ms` if one is ready. Else it is when a delay ends; it takes a change at that time or
        later for it to happen. None if none is known: what is leased is hoped to be done.
        """
        shelf = self._queue.index.shelf(queue, host)
        if shelf.ready:
            return self.time_ms
        return turn_ms(shelf.delayed[0]) if shelf.delayed else None

    def take_offers(self) -> Collection[tuple[str, str]]:
        """Queue and host of what has become ready or delayed since this was last asked."""
        index = self._queue.index
        offers, index.offers = index.offers, {}
        return offers

    @property
    def largest_task_bytes(self) -> int:
        """Of all that this process has seen in this state; nodes need not agree on it."""
        return self._queue.index.largest_bytes

    def has_backlog(self, time_ms: int) -> bool:
        """Whether more tasks may be overdue by then than one change sees to."""
        return self._queue.has_backlog(time_ms)

    def ready(self, queue: str, host: str) -> int:
        """How many tasks a claim of `queue` and `host` ("": any) could take."""
        return len(self._queue.index.shelf(queue, host).ready)

    @property
    def is_of_one_member(self) -> bool:
        """See `History`."""
        return self._history.is_of_one_member

    def history(self, limit: int) -> list[Event]:
        """The newest events, up to `limit`, the oldest of them first."""
        return self._history.newest(limit)

    def history_after(self, number: int) -> list[Event]:
        """All events behind that of `number` that are still kept, the oldest first."""
        return self._history.after(number)

    def watch(self, tell: Callable[[Happening], object] | None) -> None:
        """Call `tell` with what happens to a session or task from now on; None: no more."""
        if tell is None:
            self._queue.table.observe = self._sessions.table.observe = None
        else:
            self._queue.table.observe = lambda old, new: tell(task_happening(old, new))
            self._sessions.table.observe = lambda old, new: tell(
                session_happening(old, new, self.time_ms)
            )

    # Snapshots.

    def snapshot_records(self) -> Iterator[tuple[str, Record]]:
        """The whole state as it is now, as (kind, record), in an order that all nodes share.

        The call itself takes references to blocks of records only, a millisecond at a million; the
        records come as they are asked for, and changes made meanwhile do not show in them.
        """
        tasks, requests = self._queue.table.snapshot(), self._requests.table.snapshot()
        sessions, session_ids = self._sessions.table.records, list(self._sessions.ids)
        events, event_numbers = self._history.table.records, self._history.numbers()
        memories, peers = self.succession.in_order(), self.tunnels.records()
        application = self.application.records() if self.application else ()
        counters, limit = self._counters(), self.budget.limit

        def records() -> Iterator[tuple[str, Record]]:
            yield "counters", counters
            if limit is not None:
                yield "state_limit", limit
            for session_id in session_ids:
                yield "session", sessions[session_id]
            for task in tasks:
                yield "task", task
            for request in requests:
                yield "request", without_texts(request, tasks.get)
            for number in event_numbers:
                yield "event", events[number]
            for _, memory in memories:
                yield "memory", memory
            yield from peers
            yield from application

        return records()

    @classmethod
    def from_records(
        cls, records: Iterable[tuple[str, Record]], host: Host | None = None
    ) -> Machine:
        """The machine whose `snapshot_records` these were. Raises DataDamaged if they are not.

        `host` makes the program's machine in it: raises as `application.hosted` does. Nothing is
        kept twice, not even meanwhile: what is freed late is seldom given back.
        """
        counters: Counters | None = None
        limit: StateLimit | None = None
        sessions: list[Session] = []
        tasks: dict[int, Task] = {}
        requests: list[Request] = []
        orphans: dict[int, bytes] = {}
        events: list[Event] = []
        memories: list[Memory] = []
        peers: list[TunnelRecord] = []
        state: ApplicationState | None = None
        parts: list[ApplicationPart] = []
        for _, record in checked(records):
            match record:
                case Task():
                    tasks[record.number] = shared(record)
                case Request():
                    requests.append(with_texts(record, tasks, orphans))
                case Counters():
                    counters = record
                case StateLimit():
                    limit = record
                case Session():
                    sessions.append(record)
                case Event():
                    events.append(record)
                case Memory():
                    memories.append(record)
                case TunnelPeer() | DisabledKey() | PeerSighting():
                    peers.append(record)
                case ApplicationState():
                    state = record
                case ApplicationPart():
                    parts.append(record)
        assert counters is not None
        application = hosted(host, state, parts)
        all_tasks = tuple(tasks.values())
        return cls(
            counters, sessions, all_tasks, requests, events, memories, application, peers, limit
        )

    def _counters(self) -> Counters:
        queue = self._queue
        before_ms, before_task = queue.index.ready_before
        return Counters(
            applied_index=self.applied_index,
            time_ms=self.time_ms,
            last_task=queue.last_task,
            last_token=queue.last_token,
            ready_before_ms=before_ms,
            ready_before_task=before_task,
            task_retention_ms=queue.retention_ms,
            session_gc_ms=self._session_gc_ms,
            tenure_term=self.succession.term,
            tenure_held=self.succession.held,
        )


def _found(result: T | Refusal) -> T:
    if isinstance(result, Refusal):
        raise result.to_error()
    return result
