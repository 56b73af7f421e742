"""The replicated state machine: sessions, tasks, keys, tunnel peers and request ids on one clock.

It also hosts the state machine of a program that embeds nefia (`application`).

The same log gives the same state, byte for byte. Nothing here reads a clock, draws a random number
or iterates in hash order. For each change, `apply` advances the time, expires a bounded number of
records, and then executes the command. Overdue records beyond that bound wait for the next change.
Until then an expired session is hidden, an expired lease is refused, and a delayed task is not
ready.

`digest` and `snapshot_records` cover exactly the same records, including `Counters`. So if two
nodes have the same applied index and different digests, one of them is wrong.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, get_args

from nefia.base.errors import InvalidArgument, NotFound, OtherMachine
from nefia.base.feature_levels import LEVEL_OF_0_11, LEVEL_OF_0_12
from nefia.raft.configuration import RECOVERED, REMOVED, Configuration
from nefia.raft.timing import MAX_EPOCHS_AHEAD, epoch_of, first_of_epoch
from nefia.state import commands
from nefia.state.application import Application, Host, hosted, other_machine
from nefia.state.cluster import data
from nefia.state.cluster.history import History
from nefia.state.cluster.schedules import ScheduleTable
from nefia.state.cluster.service_lease import ServiceLease
from nefia.state.cluster.statements import StatementTable
from nefia.state.cluster.trials import TrialTable
from nefia.state.commands import PLAIN_PUSHES, Change, Command, PushTasks
from nefia.state.consistency import checked
from nefia.state.deduplication import RequestCache, with_texts, without_texts
from nefia.state.exchange import apply_reports, fail, still_leased
from nefia.state.kv import KvStore
from nefia.state.memory_limit import Budget
from nefia.state.migrations import assignments, lost_defaults, vpn_restores
from nefia.state.migrations.entries_format3 import Format3Change
from nefia.state.queue import attempts, claims, expiry, manage, pushes, share, transitions
from nefia.state.queue.detached import DetachedTasks
from nefia.state.queue.index import timer_ms
from nefia.state.queue.order import HostOrders
from nefia.state.queue.schedules import Job, last_run, scheduled_jobs
from nefia.state.queue.streaks import Streak
from nefia.state.queue.tasks import Queue, interned
from nefia.state.queue.unserved import Unserved, unserved_queues
from nefia.state.records import (
    KINDS,
    AboutTasks,
    AnswerOutcome,
    ApplicationPart,
    ApplicationState,
    Counters,
    DeadTaskKeeping,
    Denial,
    Event,
    ExchangeOutcome,
    KeyValue,
    LeasesOutcome,
    Memory,
    Outcome,
    Period,
    PushedOutcome,
    QueueRates,
    QueueSetting,
    QueueStats,
    Record,
    Refusal,
    Request,
    Restore,
    Schedule,
    Session,
    Slot,
    SpentKey,
    StateLimit,
    Statement,
    Task,
    TaskRetention,
    TasksOutcome,
    TaskState,
    TimeOutcome,
    Trial,
    TunnelRecord,
    unless_refused,
)
from nefia.state.restore import Part, PendingRestore
from nefia.state.sessions import Sessions
from nefia.state.tables import DIGEST_BYTES, DIGEST_MODULUS, hash_sum
from nefia.state.tunnels import holders
from nefia.state.tunnels.approvals import Approvals
from nefia.state.tunnels.calendar import tell_time
from nefia.state.tunnels.connection_log import room_bytes
from nefia.state.tunnels.dns import set_dns
from nefia.state.tunnels.moves import move_person
from nefia.state.tunnels.passkeys import Passkeys
from nefia.state.tunnels.peers import Tunnels, find_conflict
from nefia.state.tunnels.people import People
from nefia.state.tunnels.restores import filled, postponed
from nefia.state.tunnels.secrets import reseal, store_secret
from nefia.state.tunnels.together import take_all
from nefia.state.tunnels.visitors import Visitors
from nefia.state.validation import task_number
from nefia.state.watch_events import WatchEvent, is_unseen, session_event, task_event

INITIAL_COUNTERS = Counters(0, 0, 0, 0, 0, 0)
_FINISHED = (TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED)

_OWN_RECORDS: dict[Restore, tuple[type[Record], ...]] = {
    Restore.REPLACE: (Session, Task, Period, *get_args(AboutTasks), KeyValue),
    Restore.KEEP: (
        Counters,
        StateLimit,
        *get_args(QueueSetting),
        Event,
        Memory,
        ApplicationState,
        ApplicationPart,
    ),
    Restore.LOCAL: (Statement, Trial),
    Restore.VOID: (Request, Slot, Schedule),
}
"""The records that `Machine` loads, saves and restores by name, since each has its own part."""
for _kind in KINDS.values():
    if not issubclass(_kind, (TunnelRecord, *_OWN_RECORDS.get(_kind.stored.restore, ()))):
        raise TypeError(f"no part of the state holds {_kind.__name__} by its rule for restores")

ENVIRONMENT_ERRORS = (MemoryError, RecursionError, OSError, OtherMachine)
"""Errors that are specific to this node. Another node may apply the same command successfully."""


class CommandFailed(Exception):
    """Raised when change `position` of entry `index`, counted from 0, raised an exception.

    The change may be half applied, so the state must be discarded (see `Machine.apply`).
    """

    def __init__(self, index: int, position: int, action: str) -> None:
        super().__init__(f"change {position} of entry {index}, {action}, cannot be applied")
        self.index = index
        self.position = position


def _weakly(method: Any) -> Callable[..., Outcome]:
    """Return a machine's bound method in a form that does not keep the machine alive."""
    return partial(method.__func__, weakref.proxy(method.__self__))


class Machine:
    """The state after entry `applied_index`. Only its owner changes it.

    Neither the machine nor its parts may form a reference cycle. The daemon's collector ignores old
    objects, so a state that a snapshot has replaced would then stay in memory for good.
    """

    def __init__(
        self,
        counters: Counters = INITIAL_COUNTERS,
        records: Mapping[type[Record], Sequence[Any]] | None = None,
        application: Application | None = None,
    ) -> None:
        """`records` are those of a snapshot, by class."""
        of = defaultdict(tuple, records or {})
        self.application = application
        """The machine of the program that embeds this node; None in a daemon."""
        self.applied_index = counters.applied_index
        self.time_ms = counters.time_ms
        """The cluster time of the state. It never decreases."""
        self._session_gc_ms = counters.session_gc_ms
        self._sessions = Sessions(of[Session])
        self._queue = Queue(counters, of)
        self.kv = KvStore(of[KeyValue], self._queue)
        self._requests = RequestCache(of[Request], self._queue.table.get, of[Slot])
        self._history = History(of[Event])
        self.service_lease = ServiceLease(counters, of[Memory])
        self.tunnels = Tunnels(
            it for kind in of if issubclass(kind, TunnelRecord) for it in of[kind]
        )
        self.statements = StatementTable(of[Statement])
        self.trials = TrialTable(of[Trial], self.statements)
        self.schedules = ScheduleTable(of[Schedule])
        self._pending_restore: PendingRestore | None = None
        self.replaced = 0
        """Counts completed restores. Watchers get no events for the records that a restore
        replaces."""
        self._connect(next(iter(of[StateLimit]), None))
        self._nothing_overdue = False
        """True if expiry is complete at `time_ms`. It stays so after a push, and after a command
        whose `ends_later` is true."""

    def _connect(self, limit: StateLimit | None) -> None:
        """Connect the parts of the state, at the start and whenever some were replaced."""
        self._queue.removed = self._requests.task_removed
        self._queue.is_payload_remembered = self._requests.holds_payload
        schedules = self.schedules
        self._queue.reserved = lambda: schedules.records
        self.budget = Budget(
            limit, self._sessions, self._queue, self._requests, self.tunnels, self.kv
        )
        self._handlers = self._bound_handlers()

    def retire(self) -> None:
        """Free all records of a state that is never used again, but is still referred to."""
        empty = Machine(records={StateLimit: [self.budget.limit]})
        vars(self).update(vars(empty))

    def _bound_handlers(self) -> dict[type[Command], Callable[..., Outcome]]:
        return {
            commands.OpenSession: self._sessions.open,
            commands.TouchSession: self._sessions.touch,
            commands.UpdateSession: self._sessions.update,
            commands.CloseSession: self._sessions.close,
            **self._handlers_of_tasks(),
            commands.PutValue: self.kv.put,
            commands.DeleteValue: self.kv.delete,
            commands.PutValueInSlot: self.kv.put,
            commands.DeleteValueInSlot: self.kv.delete,
            commands.AdvanceTime: _weakly(self._advance_time),
            commands.RecordEvent: _weakly(self._record_event),
            commands.SetRetention: _weakly(self._set_retention),
            commands.SetStateLimit: self.budget.set_limit,
            commands.BeginRestore: _weakly(self._begin_restore),
            commands.RestorePart: _weakly(self._restore_part),
            commands.EndRestore: _weakly(self._end_restore),
            commands.AcquireTenure: _weakly(self._acquire_tenure),
            commands.PledgeTenure: _weakly(self._acquire_tenure),
            commands.ReleaseTenure: self.service_lease.release,
            commands.Remember: self.service_lease.remember,
            commands.PutStatement: self.trials.store,
            commands.BeginTrial: self.trials.begin,
            commands.NotePreparation: self.trials.note_preparation,
            commands.NoteMigration: self.trials.note_migration,
            commands.EndTrial: self.trials.end,
            commands.ApplicationCommand: _weakly(self._apply_to_application),
            **self._handlers_of_hub(),
        }

    def _handlers_of_hub(self) -> dict[type[Command], Callable[..., Outcome]]:
        tunnels = self.tunnels  # The lambdas must not refer to the machine.
        visitors = Visitors(self.tunnels)
        people = People(self.tunnels)
        passkeys = Passkeys(self.tunnels)
        approvals = Approvals(self.tunnels)
        add_peer = partial(holders.refusing, holders.add_peer, tunnels)
        return {
            commands.AddTunnelPeer: add_peer,
            commands.RemoveTunnelPeer: self.tunnels.remove,
            commands.RestoreTunnelPeers: _weakly(self._restore_part),
            commands.AddTunnelPeerV3: add_peer,
            commands.RemoveTunnelPeerV3: self.tunnels.remove,
            commands.RestoreTunnelPeersV3: _weakly(self._restore_part),
            commands.AddTunnelPeerV4: add_peer,
            commands.RemoveTunnelPeerV4: self.tunnels.remove,
            commands.RestoreTunnelPeersV4: _weakly(self._restore_part),
            commands.RestoreRecords: _weakly(self._restore_part),
            commands.RotateTunnelKey: self.tunnels.rotate,
            commands.SetTunnelDefaults: self.tunnels.set_defaults,
            commands.AllowAccess: self.tunnels.access.change,
            commands.RevokeAccess: self.tunnels.access.change,
            commands.EndAccess: self.tunnels.access.change,
            commands.SetAccess: self.tunnels.access.set,
            commands.SetTunnelDns: lambda command, _: set_dns(tunnels, command),
            commands.SetKeyDisabled: self.tunnels.set_disabled,
            commands.StoreSecret: lambda command, _: store_secret(tunnels, command),
            commands.Reseal: lambda command, _: reseal(tunnels, command),
            commands.RecordFiles: self.tunnels.record_files,
            commands.RecordClaimMapping: self.tunnels.record_claim_mapping,
            commands.RecordSightings: _weakly(self._record_sightings),
            commands.RecordSightingsV7: _weakly(self._record_sightings),
            commands.SetLogRetention: self.tunnels.connection_log.set_retention,
            commands.SetLogRetentionV7: self.tunnels.connection_log.set_retention_without_reviving,
            commands.EraseConnections: self.tunnels.connection_log.erase,
            commands.AddGrant: partial(holders.refusing, holders.add_grant, tunnels),
            commands.RevokeGrants: self.tunnels.grants.revoke,
            commands.AddPeerByGrant: visitors.add,
            commands.ChangePeerByGrant: visitors.change,
            commands.RenewDevices: visitors.renew,
            commands.ChangePerson: people.change,
            commands.VouchForPerson: people.vouch,
            commands.AddDeviceOfPerson: partial(holders.refusing, holders.add_device, tunnels),
            commands.GiveDevice: partial(holders.refusing, holders.give_device, tunnels),
            commands.AssignDevice: partial(assignments.assign, tunnels),
            commands.ChangeTogether: _weakly(self._change_together),
            commands.ChangeWithHistory: _weakly(self._change_with_history),
            commands.AddPasskey: passkeys.add,
            commands.UsePasskey: passkeys.use,
            commands.RevokePasskeys: passkeys.revoke,
            commands.MarkUnchecked: approvals.mark,
            commands.ClearUnchecked: approvals.clear,
            commands.StartLifetimes: approvals.start_lifetimes,
            commands.ShortenLifetimes: approvals.shorten_lifetimes,
            commands.RecordLifetime: approvals.record_lifetime,
            commands.TellTime: partial(tell_time, tunnels),
            commands.MovePerson: lambda command, now: move_person(tunnels, command, now),
        }

    def _handlers_of_tasks(self) -> dict[type[Command], Callable[..., Outcome]]:
        queue = self._queue
        fail_within_limit = partial(fail, queue, self.budget)
        return {
            PushTasks: partial(pushes.push, queue),
            commands.PushInSlot: partial(pushes.push, queue),
            commands.PushByTask: partial(pushes.push_by_task, queue),
            commands.PushByTaskInSlot: partial(pushes.push_by_task, queue),
            commands.PushBeaconEvent: partial(pushes.push_beacon_event, queue),
            commands.PushClusterEvent: partial(pushes.push, queue),
            commands.PushPeriod: partial(self.schedules.push_period, queue),
            commands.BeginSchedule: self.schedules.begin,
            commands.PushRun: partial(self.schedules.push_run, queue, self.budget),
            commands.EndSchedule: partial(self.schedules.end, queue),
            commands.ClaimTasks: partial(claims.claim, queue),
            commands.ClaimOldestTasks: partial(claims.claim, queue),
            commands.ClaimTasksV4: partial(claims.claim, queue),
            commands.ClaimOldestTasksV4: partial(claims.claim, queue),
            commands.ClaimInSlot: partial(claims.claim, queue),
            commands.ClaimInOrder: partial(claims.claim, queue),
            commands.ExtendTask: partial(claims.extend, queue),
            commands.DetachTask: partial(claims.detach, queue),
            commands.AckTask: partial(attempts.ack, queue),
            commands.AckAction: partial(attempts.ack_action, queue),
            commands.AckWithLongResult: partial(attempts.ack, queue),
            commands.AckWithSubstitute: partial(attempts.ack, queue),
            commands.AckWithEnding: partial(attempts.ack, queue),
            commands.FailWithEnding: fail_within_limit,
            commands.FailTask: fail_within_limit,
            commands.FailWithLongError: fail_within_limit,
            commands.PostponeTask: fail_within_limit,
            commands.ReleaseClaim: _weakly(self._release_claim),
            commands.ReleaseDelivery: _weakly(self._release_claim),
            commands.SetKeyLifetime: partial(pushes.set_key_lifetime, queue),
            commands.CancelTask: partial(manage.cancel, queue),
            commands.RetryTask: partial(manage.retry, queue),
            commands.SweepTasks: partial(manage.sweep, queue),
            commands.RemoveTasks: partial(manage.remove, queue),
            commands.RemoveMatchingTasks: partial(manage.remove_matching, queue),
        }

    # Changes.

    def apply(
        self, index: int, changes: Sequence[Change], failing: int | None = None, *, term: int = 0
    ) -> list[Outcome]:
        """Apply the changes of entry `index`, which must follow `applied_index`.

        `term` is the entry's term, by which the key-value store fences its writers.

        A command that is not allowed is answered with a `Refusal`, and changes only the time. If a
        change raises an exception because of the state and the command alone, this raises
        CommandFailed. Every node then rebuilds the state before the entry from a snapshot and the
        log, and applies the entry again with the position of the failed change as `failing`. Only
        the changes before that position are executed, so all nodes continue with the same state.

        `ENVIRONMENT_ERRORS` propagate unchanged. The state must be discarded after them too.
        """
        self.skip(index)
        self.kv.entry_term = term
        outcomes: list[Outcome] = []
        is_format3 = changes and type(changes[0]) is Format3Change
        perform = self._perform_format3 if is_format3 else self._perform
        try:
            if self._queue.retention is not None and changes and failing != 0:
                self.budget.make_room(max(self.time_ms, changes[0].time_ms))
            # `extend` keeps the outcomes before an exception, so their count locates the failed
            # change.
            outcomes.extend(map(perform, changes[:failing]))
            self._queue.end_entry()
            self.budget.end_entry()
        except Exception as error:
            if isinstance(error, ENVIRONMENT_ERRORS) or isinstance(
                error.__cause__, ENVIRONMENT_ERRORS
            ):
                raise
            position = min(len(outcomes), len(changes) - 1)
            raise CommandFailed(index, position, changes[position].command.action) from error
        if failing is not None:
            outcomes += self._refuse_from_failure(changes[failing:])
        return outcomes

    def _refuse_from_failure(self, changes: Sequence[Change]) -> list[Outcome]:
        """Answer a failed change and the changes after it. A retry of the later ones is
        executed.
        """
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
        """The index of the newest entry with a failed command, if the history still has it."""
        return self._history.failed_index

    def _perform(self, change: Change) -> Outcome:
        now = self.time_ms
        if change.time_ms > now:
            self.time_ms = now = change.time_ms
            self._nothing_overdue = False
        if not self._nothing_overdue:
            self._queue.flush()
            if expiry.has_due_timer(
                self._queue, now
            ):  # A lease that runs out adds an error to its task.
                self.budget.spare_bytes = 0
            self._nothing_overdue = self._expire(now)
        command = change.command
        request_id = change.request_id
        if type(command) not in PLAIN_PUSHES:
            self._queue.flush()
            self._nothing_overdue = self._nothing_overdue and command.ends_later
            if type(command) is commands.Exchange:
                return self._exchange(command, request_id, now)
        if not request_id:
            refusal = self.budget.refusal(command, False, now)
            return refusal or self._handlers[type(command)](command, now)
        outcome = self._requests.first_outcome(request_id, command, now)
        if type(outcome) is PushedOutcome:
            assert isinstance(command, PushTasks)
            return pushes.repeat_push(
                self._queue, command, outcome, self._requests.asked_ms(request_id)
            )
        adds_id = not self._requests.replaces_one(command)
        outcome = outcome or self.budget.refusal(command, adds_id, now)
        if outcome is None:
            outcome = self._handlers[type(command)](command, now)
            self.budget.remember(request_id, command, outcome, now)
        return outcome

    def _exchange(self, exchange: commands.Exchange, request_id: str, now: int) -> Outcome:
        """Apply the reports, and then the claim, as a change of its own."""
        refused = apply_reports(exchange, self._queue, self.budget, now)
        # The next task could crash the worker before it has repeated a report.
        must_report_again = any(refusal.code == "overloaded" for _, refusal in refused)
        if exchange.claim is None or must_report_again:
            return ExchangeOutcome((), (), refused)
        claimed = self._perform(Change(now, request_id, exchange.claim))
        if isinstance(claimed, LeasesOutcome):
            claimed = still_leased(claimed, self._queue, now)
        if isinstance(claimed, TasksOutcome):
            return ExchangeOutcome(claimed.tasks, claimed.changed, refused)
        # A refusal of the whole would say that the reports have changed nothing.
        return ExchangeOutcome((), (), refused) if exchange.reports else claimed

    def _perform_format3(self, change: Change) -> Outcome:
        parts = self._sessions, self._queue, self._requests
        for part in parts:
            part.format3 = True
        outcome = self._perform(change)
        for part in parts:
            part.format3 = False
        return outcome

    def _expire(self, now: int) -> bool:
        """Expire a bounded number of records. Returns True if none are left overdue."""
        ended = (
            self._sessions.expire(now - now % self._session_gc_ms),
            expiry.expire(self._queue, now),
            self._requests.expire(now),
            self._requests.slots.expire(now),
            self.tunnels.grants.expire(now),
            self.tunnels.connection_log.expire(now),
        )
        return all(ended)

    def configure(self, index: int, term: int, configuration: Configuration) -> None:
        """Apply a configuration entry. If `term` starts a new epoch, tokens jump to that epoch
        too.
        """
        self.skip(index)
        self.budget.forget_size()
        self._queue.last_token = max(self._queue.last_token, first_of_epoch(term))
        if configuration.features >= DeadTaskKeeping.stored.level:
            transitions.begin_keeping(self._queue)
        if configuration.features >= LEVEL_OF_0_11:
            transitions.begin_evicting(self._queue)
            lost_defaults.end(self.tunnels)
        if configuration.features >= LEVEL_OF_0_12:
            transitions.begin_level_13(self._queue)
        self._history.configured(index, term, self.time_ms, configuration)
        if configuration.note.kind == RECOVERED:  # A restore from a backup begins like this too.
            transitions.mark_restored(self._queue)
            self.tunnels.void_after_recovery()
            data.void_after_recovery(self.service_lease, self.time_ms)
        for revoked in configuration.revoked_names:
            # An invited node's addition revokes certificates too. Nothing has an origin below
            # feature level 6, so older entries apply as before.
            if revoked.index == index and configuration.note.kind == REMOVED:
                self.tunnels.end_access_from(revoked.node_id)

    def _acquire_tenure(
        self, command: commands.AcquireTenure | commands.PledgeTenure, now: int
    ) -> Outcome:
        attempts.end_leases_before(self._queue, command.term, now)
        return self.service_lease.acquire(command, now)

    def _set_retention(self, command: commands.SetRetention, _: int) -> Outcome:
        self._queue.retention_ms = max(command.task_retention_ms, 1)
        if self._queue.retention is not None:
            self._queue.retention = TaskRetention(command.is_upper_bound)
        self._session_gc_ms = max(command.session_gc_ms, 1)
        return TimeOutcome()

    @property
    def retention(self) -> commands.SetRetention:
        """The retention settings in force."""
        queue = self._queue
        return commands.SetRetention(queue.retention_ms, self._session_gc_ms, queue.may_evict)

    def _record_sightings(self, command: commands.RecordSightings, now: int) -> Outcome:
        outcome = self.tunnels.record_sightings(command, now)
        self.tunnels.connection_log.shrink_to(room_bytes(self.budget.limit_bytes))
        return outcome

    def _change_together(self, command: commands.ChangeTogether, now: int) -> Outcome:
        if objection := take_all(self.tunnels, command.steps, now):
            return objection
        for event in command.events:
            self._record_event(event, now)
        return AnswerOutcome(command.answer)

    def _change_with_history(self, command: commands.ChangeWithHistory, now: int) -> Outcome:
        outcome: Outcome = TimeOutcome()
        for made, change in enumerate(command.changes):
            outcome = self._handlers[type(change)](change, now)
            if isinstance(outcome, Refusal | Denial):
                break
            if not made:
                for event in command.events:
                    self._record_event(event, now)
        return outcome

    def _release_claim(self, command: commands.ReleaseClaim, now: int) -> Outcome:
        return attempts.release(self._queue, self._requests.withdraw(command), now)

    def _advance_time(self, _: commands.AdvanceTime, now: int) -> Outcome:
        if self._pending_restore is not None and self._pending_restore.end_ms <= now:
            self._pending_restore = None
        return TimeOutcome()

    # Restoring a saved snapshot (see `state.restore`).

    @property
    def restoring(self) -> bool:
        """True while a restore is incomplete. Only the log has its parts, so it must not be
        compacted."""
        return self._pending_restore is not None

    @property
    def pending_restore(self) -> PendingRestore | None:
        return self._pending_restore

    @property
    def last_token(self) -> int:
        return self._queue.last_token

    def _begin_restore(self, command: commands.BeginRestore, now: int) -> Outcome:
        try:
            command.check()
        except InvalidArgument as error:
            return Refusal(error.code, error.message)
        self._pending_restore = PendingRestore(command, now)
        return TimeOutcome()

    def _restore_part(self, command: Part, now: int) -> Outcome:
        pending = self._pending_restore
        if pending is None or not pending.is_next(command):
            return Refusal(
                "conflict", f"This is not the next part of restore {command.restore_id}."
            )
        try:
            pending.add(command, now)
        except InvalidArgument as error:
            self._pending_restore = None
            return Refusal(error.code, f"{error.message} The restore has ended.")
        return TimeOutcome()

    def _end_restore(self, command: commands.EndRestore, _: int) -> Outcome:
        """Install the restored state. Request ids are dropped, since it lacks their effects."""
        new = self._pending_restore
        if new is None or (new.begin.restore_id, new.parts) != (command.restore_id, command.parts):
            return Refusal("conflict", f"Restore {command.restore_id} is not complete.")
        ahead = epoch_of(max(command.first, new.begin.last_token)) - epoch_of(self.last_token)
        if ahead > MAX_EPOCHS_AHEAD:
            self._pending_restore = None
            return Refusal(
                "conflict",
                f"The snapshot is {ahead} epochs ahead, and members believe {MAX_EPOCHS_AHEAD}.",
            )
        old = self._queue
        self._pending_restore = None
        if conflict := find_conflict(new.peers.values(), new.begin.time_ms):
            return Refusal("invalid_argument", f"{conflict} The restore has ended.")
        if command.vpn == "fill" and self.tunnels.table.records:
            return Refusal("conflict", "This cluster has VPN peers by now. The restore has ended.")
        now = max(self.time_ms, new.begin.time_ms)
        self.tunnels = self._tunnels_after(command, new, now)
        self.time_ms = now
        transitions.take_over_from(new.queue, old)
        new.queue.last_token = max(new.queue.last_token, command.first)
        new.sessions.table.observe = self._sessions.table.observe
        new.kv.entry_term = self.kv.entry_term
        self.kv = new.kv
        self._sessions = new.sessions
        self._queue = new.queue
        self._requests = RequestCache(())
        self.schedules.void(self._queue, now)
        self._connect(self.budget.limit)
        self.budget.rebase_reserves()
        self.replaced += 1
        return TimeOutcome()

    def _tunnels_after(self, end: commands.EndRestore, new: PendingRestore, now: int) -> Tunnels:
        """Return the VPN as a restore leaves it, which raises the cluster time to `now`."""
        if end.vpn is None:
            replaced = vpn_restores.replaced_by(self.tunnels, new.tunnel_records(), new.level, now)
            if end.keeps_last_rights:
                vpn_restores.keep_last_rights(replaced, self.tunnels)
            return replaced
        kept = postponed(self.tunnels, now - self.time_ms)
        if end.vpn == "keep":
            return kept
        saved = postponed(Tunnels(new.tunnel_records()), now - new.begin.time_ms)
        return filled(kept, saved, now)

    def _record_event(self, command: commands.RecordEvent, now: int) -> Outcome:
        return self._history.record(self.applied_index, now, command)

    @property
    def host(self) -> Host | None:
        """The factory of the embedding program's machine; None in a daemon."""
        return self.application.host if self.application else None

    @property
    def machine_name(self) -> str:
        """The name of the embedding program's machine; empty in a daemon."""
        return self.application.state.machine if self.application else ""

    def _apply_to_application(self, command: commands.ApplicationCommand, now: int) -> Outcome:
        if self.application is None:
            raise other_machine(command.machine, "")
        return self.application.apply(command, now)

    def skip(self, index: int) -> None:
        """Apply an entry that changes nothing, such as a leader's no-op."""
        assert index == self.applied_index + 1, (index, self.applied_index)
        self.applied_index = index

    # Reading.

    def digest(self) -> str:
        """Return the digest as 64 hex digits. It hashes only the records changed since the last
        call."""
        total = (
            hash_sum([self._counters()])
            + hash_sum([self.budget.limit])
            + self._sessions.table.digest()
            + self._queue.digest()
            + self.kv.table.digest()
            + self._requests.table.digest()
            + self._requests.slots.table.digest()
            + self._history.table.digest()
            + self.tunnels.digest()
            + self.service_lease.table.digest()
            + self.statements.digest()
            + self.trials.digest()
            + self.schedules.digest()
            + (self.application.digest() if self.application else 0)
        )
        return f"{total % DIGEST_MODULUS:0{2 * DIGEST_BYTES}x}"

    def next_expiry_ms(self) -> int | None:
        """Return the cluster time from which `AdvanceTime` has work to do, or None if nothing
        expires.

        A result at or before `time_ms` means that something is overdue. The times are those of
        sessions and their periodic collection, task leases and delays, the retention of finished
        tasks and their eviction, request ids, tunnel peers, grants, the connection log, and an
        abandoned restore.
        """
        times = (
            self._sessions.next_expiry_ms(self.time_ms, self._session_gc_ms),
            expiry.next_expiry_ms(self._queue),
            self.budget.next_eviction_ms,
            self._requests.next_expiry_ms,
            self.tunnels.next_expiry_ms(self.time_ms),
            self.tunnels.grants.next_expiry_ms,
            self.tunnels.connection_log.next_expiry_ms,
            self._pending_restore.end_ms if self._pending_restore else None,
        )
        return min((time for time in times if time is not None), default=None)

    def remembers(self, request_id: str) -> bool:
        """Return whether an answer to this request id is stored."""
        return request_id in self._requests

    def first_outcome(self, request_id: str, command: commands.ChangeTogether) -> Outcome | None:
        """Return what a retry with this request id would get, or None if it is no retry."""
        return self._requests.first_outcome(request_id, command, self.time_ms)

    def get_session(self, session_id: str) -> Session:
        """Return the session with this id, or the only one with this prefix of 8 or more digits.

        Raises NotFound, or Conflict if several match.
        """
        return unless_refused(self._sessions.find(session_id, self.time_ms))

    def list_sessions(
        self, host: str = "", limit: int = 100, cursor: str = ""
    ) -> tuple[tuple[Session, ...], str | None]:
        """Return a page of sessions ordered by id, and the cursor of the next page or None.

        An empty `host` means all. A page may end early (see `page_of`). Raises InvalidArgument.
        """
        return self._sessions.page(host, limit, cursor, self.time_ms)

    def get_task(self, task_id: str) -> Task:
        """Raises NotFound."""
        found = self._queue.find(task_id)
        number = task_number(task_id) or 0
        if isinstance(found, Refusal) and 0 < number <= self._queue.last_task:
            if number in self._queue.successes:
                raise NotFound(
                    f"Task {task_id} has succeeded without a result, and is no longer kept.",
                    is_gone=True,
                    has_succeeded=True,
                )
            raise NotFound(
                f"Task {task_id} has gone, and its outcome is no longer kept.",
                hint="Ask sooner, or write a task_retention into nefia.yaml, which keeps every "
                "finished task that long.",
                is_gone=True,
            )
        return unless_refused(found)

    def is_redone(self, task: Task) -> bool:
        """Tell whether a later task, which has gone, has done the work of this failed one."""
        return self._queue.failed.is_redone(task)

    def retried_as(self, task: Task) -> int | None:
        """Return the number of the task that repeats this failed one. It may have been evicted."""
        return self._queue.retried_as(task, self.time_ms)

    def list_tasks(
        self,
        queue: str = "",
        state: TaskState | None = None,
        host: str = "",
        limit: int = 100,
        cursor: str = "",
    ) -> tuple[tuple[Task, ...], str | None]:
        """Return a page of tasks, oldest first, and the cursor of the next page or None.

        An empty `queue`, `host` or `state` means all. A page may end early (see `page_of`). Raises
        InvalidArgument.
        """
        after = task_number(cursor) if cursor else 0
        if after is None:
            raise InvalidArgument(f'"{cursor}" is not a cursor of an earlier page.')
        return self._queue.page(queue, state, host, limit, after)

    def queue_stats(
        self, queue: str = "", limit: int | None = None, cursor: str = ""
    ) -> dict[str, QueueStats]:
        """Return statistics by queue name, in order.

        Without `queue`, they cover the first `limit` queues after `cursor` that hold any task.
        """
        following = self._queue.index.queues.irange(cursor, inclusive=(False, True))
        names = [queue] if queue else islice(following, limit)
        return {name: self._queue.stats(name) for name in names}

    def outstanding_tasks(self) -> list[tuple[Task, int]]:
        """Return the newest outstanding task of each queue and host, and how many it has."""
        queue = self._queue
        return [(queue.table[each[-1]], len(each)) for each in queue.dead.outstanding.values()]

    @property
    def dead_task_keeping(self) -> DeadTaskKeeping | None:
        return self._queue.keeping

    @property
    def host_orders(self) -> HostOrders:
        """The order of each host's tasks. Only read it."""
        return self._queue.order

    @property
    def detached_tasks(self) -> DetachedTasks:
        """Only read them."""
        return self._queue.detached

    def unserved_queues(self, before_ms: int) -> Iterator[Unserved]:
        return unserved_queues(self._queue, before_ms)

    def scheduled_jobs(self) -> list[Job]:
        return [*scheduled_jobs(self._queue)]

    def last_run(self, queue: str) -> Task | None:
        return last_run(self._queue, queue)

    def expiry_ms_of(self, task: Task) -> int:
        """Return when the retention of a finished task ends."""
        return expiry.expiry_ms_of(self._queue, task)

    def largest_queue(self) -> tuple[str, TaskState] | None:
        """See `TaskIndex.largest_queue`."""
        return self._queue.index.largest_queue()

    def largest_finished_queue(self) -> tuple[str, TaskState]:
        """Return the queue whose finished tasks and keys take the most, and the state of most."""
        name = share.largest_queue(self._queue)
        counts = {state: self._queue.index.bucket(name, "").count(state) for state in _FINISHED}
        counts[TaskState.DONE] += self._queue.spent.count(name)
        return name, max(counts, key=counts.__getitem__)

    def key_lifetime_ms(self, queue: str) -> int | None:
        """Return the lifetime that a queue has chosen for its keys, if any."""
        chosen = self._queue.key_lifetimes.records.get(queue)
        return chosen.lifetime_ms if chosen else None

    def streak_of(self, queue: str) -> Streak:
        """Return the failures since the queue's last success, as far as this node has seen them."""
        return self._queue.streaks.of(queue)

    def queue_rates(self, queue: str) -> QueueRates:
        """Return the recent throughput of a queue."""
        return self._queue.index.bucket(queue, "").counter.rates(self.time_ms)

    def next_ready_ms(self, queue: str = "", host: str = "", in_order: bool = False) -> int | None:
        """Return the earliest known time at which a claim with these filters ("": any) finds a
        task.

        It is `time_ms` if a task is ready, and otherwise the end of the next delay. That task
        becomes ready with the first change at or after that time. None means that no task is
        pending: leased tasks are expected to complete.
        """
        bucket = self._queue.index.bucket(queue, host)
        if bucket.ready and self.ready(queue, host, in_order):
            return self.time_ms
        return timer_ms(bucket.delayed[0]) if bucket.delayed else None

    def take_offers(self) -> Collection[tuple[str, str]]:
        """Return the queue and host of the tasks that became ready or delayed since the last
        call.
        """
        index = self._queue.index
        offers = index.offers
        index.offers = {}
        return offers

    @property
    def largest_task_bytes(self) -> int:
        """The size of the largest task that this process has seen. Nodes may differ in it."""
        return self._queue.index.largest_bytes

    def has_backlog(self, time_ms: int) -> bool:
        """Return True if more tasks may be overdue at `time_ms` than one change can expire."""
        return expiry.has_backlog(self._queue, time_ms) or self.budget.has_backlog(time_ms)

    def take_work(self) -> int:
        """Return how many changes of tasks were applied since the last call."""
        changes = self._queue.changes
        self._queue.changes = 0
        return changes

    def ready(self, queue: str, host: str, in_order: bool = False) -> int:
        """Return how many tasks a claim with these filters ("": any) could take."""
        if in_order:
            return self._queue.order.claimable(queue, host)
        return sum(map(len, claims.ready(self._queue, queue, host)))

    @property
    def never_had_peers(self) -> bool:
        """See `History.never_had_peers`."""
        return self._history.never_had_peers

    def history(self, limit: int) -> list[Event]:
        """Return the newest `limit` events, oldest first."""
        return self._history.newest(limit)

    def history_after(self, number: int) -> list[Event]:
        """Return the retained events after event `number`, oldest first."""
        return self._history.after(number)

    def watch(self, notify: Callable[[WatchEvent], object] | None) -> None:
        """Call `notify` for each later change of a session or task. None stops the calls."""
        if notify is None:
            self._queue.table.observe = self._sessions.table.observe = None
        else:
            machine = weakref.proxy(self)

            def observe_task(old: Task | None, new: Task | None) -> None:
                if not (old and new and is_unseen(old, new)):
                    notify(task_event(old, new))

            self._queue.table.observe = observe_task
            self._sessions.table.observe = lambda old, new: notify(
                session_event(old, new, machine.time_ms)
            )

    # Snapshots.

    def snapshot_records(self) -> Iterator[tuple[str, Record]]:
        """Return the whole current state as (kind, record) pairs, in the same order on all nodes.

        The call only takes references: to blocks of records, which costs a millisecond for a
        million tasks, and to each spent key and each record of the key-value store. The iterator is
        lazy, and later changes do not affect it.
        """
        tasks = self._queue.table.snapshot()
        of_queue = self._queue.records()
        spent_keys = of_queue.pop(SpentKey)  # Released snapshots have them after the store's keys.
        requests = self._requests.table.snapshot()
        sessions = self._sessions.table.records
        session_ids = list(self._sessions.ids)
        events = self._history.table.records
        event_numbers = self._history.numbers()
        own: Iterator[Record] = chain(
            filter(None, (self._counters(), self.budget.limit)),
            self._queue.settings,
            self.statements.in_order(),
            self.trials.in_order(),
            self.schedules.in_order(),
            map(sessions.__getitem__, session_ids),
            *of_queue.values(),
            self.kv.table.snapshot(),
            spent_keys,
            (without_texts(request, tasks.get) for request in requests),
            self._requests.slots.in_order(),
            map(events.__getitem__, event_numbers),
            [memory for _, memory in self.service_lease.in_order()],
        )
        application = self.application.records() if self.application else ()
        return chain(((it.stored.kind, it) for it in own), self.tunnels.records(), application)

    @classmethod
    def from_records(
        cls, records: Iterable[tuple[str, Record]], host: Host | None = None
    ) -> Machine:
        """Build a machine from the output of `snapshot_records`. Raises DataDamaged if it is
        invalid.

        `host` creates the embedded machine, with the errors of `application.hosted`. No record is
        held twice, even briefly, because the allocator seldom returns freed memory to the system.
        """
        source = checked(records)
        _, counters = next(source)
        assert isinstance(counters, Counters)
        of: defaultdict[type[Record], list[Any]] = defaultdict(list)
        tasks: dict[int, Task] = {}
        orphans: dict[int, bytes] = {}
        for _, record in source:
            match record:
                case Task():
                    tasks[record.number] = interned(record)
                case Request():
                    of[Request].append(with_texts(record, tasks, orphans))
                case _:
                    of[type(record)].append(record)
        of[Task] = list(tasks.values())
        application = hosted(host, next(iter(of[ApplicationState]), None), of[ApplicationPart])
        return cls(counters, of, application)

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
            tenure_term=self.service_lease.term,
            tenure_held=self.service_lease.held,
        )
