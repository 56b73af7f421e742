"""The driver of the Raft core: it feeds inputs to the core and performs the core's effects.

The work is done in passes, each of which handles all inputs that have accumulated. The task that
brings a message, a finished write or a proposal runs the pass itself, and `run` adds the passes
that timers need. This module makes no protocol decisions.
"""

import math
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import assert_never

import structlog
import trio

from nefia.api.remarks import Cause
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import (
    DataDamaged,
    DiskFailed,
    NefiaError,
    NewerFormat,
    NoLeader,
    NoQuorum,
    NotInitialized,
    NotLeader,
    Overloaded,
)
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.node.monitors.lease_monitor import LeaseMonitor
from nefia.node.monitors.losses import LossMonitor
from nefia.node.replication.applier import Applier
from nefia.node.replication.promise import Promise
from nefia.node.replication.proposals import ChangeResult, Proposal, Proposals, Settle
from nefia.node.snapshot.installer import Installer
from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.effects import (
    ConfigurationChanged,
    Effects,
    Fetch,
    LeaderChanged,
    LogWentBack,
    Notice,
    Removed,
    RepairFinished,
    RepairStarted,
    RoleChanged,
    SendSnapshot,
    Superseded,
    TransferAborted,
    TransferSent,
)
from nefia.raft.entries import EMPTY_BASE
from nefia.raft.messages import AppendEntries, InstallSnapshot, Message
from nefia.raft.validation import CommitConflict, ProtocolViolation
from nefia.state.cluster.clock import ClusterClock
from nefia.state.commands import GROWN_COMMANDS, Command, PushBeaconEvent, PushTasks, validate
from nefia.state.machine import Machine
from nefia.state.records import Outcome
from nefia.storage.interface import LogStore

MAX_PENDING_READS = 16_384
FETCH_BYTES = 1024 * 1024
EXIT_DELAY_SECONDS = 0.2
"""How long a node with a failed disk keeps running, so that its TimeoutNow can leave."""

_log = structlog.get_logger("nefia.node")

Lead = Callable[[int], Awaitable[None]]
SendTo = Callable[[SendSnapshot], Awaitable[None]]


class Replica:
    """Drives one `Raft`. All methods must be called from the event loop of `run`."""

    def __init__(
        self,
        *,
        raft: Raft,
        store: LogStore,
        clock: NodeClock,
        cluster_clock: ClusterClock,
        applier: Applier,
        installer: Installer,
        apply_timeout: float,
        send: Callable[[Message], object],
        send_snapshot: SendTo,
        lead: Lead,
        on_lease_renewed: Callable[[float], None],
        on_configuration: Callable[[Configuration], None],
        why_stuck: Callable[[], Cause | None],
    ) -> None:
        self.raft = raft
        raft.why_unsupported = applier.decoder.why_unsupported
        self.applier = applier
        self.cluster_clock = cluster_clock
        self.apply_timeout = apply_timeout
        self.lead = lead
        """Runs while this node may act as the leader, given the term. Its cancel scope, the
        leadership scope, has the end of the lease as its deadline, and each renewal extends it."""
        self.changed = trio.Event()
        """Set, and replaced, when the role, leader, lapse, configuration or applied state
        changes."""
        self.observers: list[Callable[[], None]] = []
        """Called whenever `changed` is set."""
        self.noticed = trio.Event()
        """Set, and replaced, at each notice of the core. Unlike `changed`, it ignores writes."""
        self.notice_observers: list[Callable[[Notice], None]] = []
        """Called with each notice of the core."""
        self.why_stuck = why_stuck
        """Returns why nothing is committed, if that is known, for the errors of changes."""
        self.lease_monitor = LeaseMonitor(raft.options.leader_lease)
        self._losses = LossMonitor(raft, store, applier.machine)
        self._store = store
        self._installer = installer
        self._clock = clock
        self._send = send
        self._send_snapshot = send_snapshot
        """Sends a follower a snapshot, and tells the core the result."""
        self._on_lease_renewed = on_lease_renewed
        """Called with each new end of the lease."""
        self._on_configuration = on_configuration
        self._nursery: trio.Nursery | None = None
        self._wake = trio.Event()
        self._timer = trio.CancelScope()
        self._due = math.inf
        """The deadline of `_timer`."""
        self._fatal: Exception | None = None
        """The error that `run` is to raise."""
        self._messages: list[Message] = []
        self._violation: ProtocolViolation | None = None
        self._inputs: list[Callable[[float], None]] = []
        self._proposals = Proposals()
        self._held_until = -math.inf
        self._reads: dict[int, Promise[Machine]] = {}
        """The reads that wait for a majority to confirm the leadership, by token."""
        self._next_token = 0
        self._leadership: trio.CancelScope | None = None
        """The leadership scope, while `lead` runs."""
        self._lease_end = -math.inf
        self._lapse = raft.lapse
        self._configuration: Configuration | None = None
        self._failure: NefiaError | None = None
        """A disk failure that ends `run` after `EXIT_DELAY_SECONDS`."""

    # Inputs of the core.

    def post(self, action: Callable[[float], None]) -> None:
        """Call `action(now)` in the next pass, where it may give inputs to the core."""
        self._inputs.append(action)
        self._wake.set()

    def receive(self, messages: Sequence[Message]) -> None:
        """Give one peer's messages to the core, in order.

        Raises ProtocolViolation if one was refused; the others were processed.
        """
        self._violation = None
        self._messages.extend(messages)
        self._run_pass()
        if self._violation is not None:
            raise self._violation

    def learn_term(self, node_id: str, term: int) -> None:
        """Give the core a term that `node_id` has shown on any connection."""
        if term > self.raft.term:
            self._inputs.append(lambda now: self.raft.learn_term(now, node_id, term))
            self._run_pass()

    def resign(self, reason: Cause, successor: str | None = None, extra_seconds: float = 0) -> None:
        """Step down in the next pass, if this node leads. By default the best voter follows."""
        self.post(lambda now: self.raft.resign(now, reason, successor, extra_seconds))

    async def ask[T](self, action: Callable[[float], T]) -> T:
        """Like `post`, but wait for the action and return its result or raise its error."""
        promise: Promise[T] = Promise()

        def perform(now: float) -> None:
            try:
                promise.settle(action(now))
            except NefiaError as error:
                promise.settle(error)

        self.post(perform)
        return await promise.wait()

    async def pulse(self) -> None:
        """Wait for one pass, which proves that the loop is alive."""
        await self.ask(lambda now: None)

    async def until(self, done: Callable[[], bool], seconds: float) -> bool:
        """Wait up to `seconds` for `done()`, checking it whenever `changed` is set."""
        with self._clock.deadline_scope(self._clock.now() + seconds):
            while not done():
                await self.changed.wait()
        return done()

    # Changes and reads.

    def propose(
        self, changes: Iterable[tuple[Command, str]], settle: Settle, client: Hashable = None
    ) -> None:
        """Queue commands, each with its request id or "". Call `proceed` next.

        `settle` receives the outcome or the error of each, perhaps before this returns. The
        commands of one `client` keep their order; None stands for nefia itself.

        Every command is validated here. OutcomeUnknown means that the change was proposed but not
        confirmed within the apply timeout. After any other error nothing was changed: those of
        `validate`, NotInitialized, NotLeader, NoLeader, NoQuorum, NewerFormat and Overloaded.
        """
        deadline = self._clock.now() + self.apply_timeout
        may_refuse = self.raft.leader is None or self.applier.machine.budget.was_full
        proposals: list[Proposal] = []
        refused: list[tuple[int, ChangeResult]] = []
        for position, (command, request_id) in enumerate(changes):
            try:
                validate(command, request_id)
                if may_refuse or command.level > 1 or type(command) in GROWN_COMMANDS:
                    self._require_possible(command, request_id)
            except NefiaError as error:
                refused.append((position, error.with_traceback(None)))
            else:
                proposals.append(Proposal(command, request_id, position, settle, deadline, client))
        self._proposals.add(proposals)
        if refused:
            settle(refused)

    def _require_possible(self, command: Command, request_id: str) -> None:
        self.require_leader()
        if command.needed_level > self.feature_level:
            raise unknown_to_a_member(command.action)
        if self.applier.machine.budget.was_full or type(command) is PushBeaconEvent:
            self._require_room(command, request_id)

    def _require_room(self, command: Command, request_id: str) -> None:
        """Refuse a push before the log does, if the state has no room for it. Raises Overloaded.

        A producer that goes on pushing into a full state then causes no writes and no snapshots.
        """
        machine = self.applier.machine
        if not isinstance(command, PushTasks) or self.applier.failure is not None:
            return
        now_ms = max(machine.time_ms, self.cluster_ms(self._clock.now()))
        if refusal := machine.budget.early_refusal(command, request_id, now_ms):
            raise refusal.to_error()

    @property
    def feature_level(self) -> int:
        """The feature level up to which commands may be proposed (`codec.FEATURES`).

        It is the committed one, or `OLDEST_LEVEL` for older data (`_raise_level`).
        """
        _, committed = self.raft.log.configuration_at(self.raft.commit_index)
        return max(OLDEST_LEVEL, committed.features)

    def proceed(self) -> None:
        """Turn the queued proposals into an entry now, since the caller has no more to add."""
        # The end of a pending write runs a pass anyway.
        if self._proposals.waiting and not self.raft.write_in_flight:
            self._run_pass()

    def hold_proposals(self, seconds: float) -> None:
        """Queue proposals for this long, so that they share an entry with an urgent one to come.

        Each call replaces the last, so 0 ends the hold.
        """
        self._held_until = self._clock.now() + seconds if seconds else -math.inf

    async def change(
        self, command: Command, request_id: str = "", client: Hashable = None
    ) -> Outcome:
        """Propose `command`, wait for it and return its outcome. Raises the errors of `propose`."""
        promise: Promise[Outcome] = Promise()
        self.propose([(command, request_id)], lambda ended: promise.settle(ended[0][1]), client)
        self.proceed()
        return await promise.wait()

    async def change_all(
        self, commands: Sequence[Command], client: Hashable = None
    ) -> list[ChangeResult]:
        """Propose `commands` together, and return the outcome or the error of each."""
        results: dict[int, ChangeResult] = {}
        complete = trio.Event()

        def settle(ended: list[tuple[int, ChangeResult]]) -> None:
            results.update(ended)
            if len(results) == len(commands):
                complete.set()

        self.propose([(command, "") for command in commands], settle, client)
        self.proceed()
        if commands:
            await complete.wait()
        return [results[position] for position in range(len(commands))]

    async def read(self) -> Machine:
        """Return the machine for a linearizable read (6.4). Use it before the next checkpoint.

        Raises NotInitialized, NotLeader, NoLeader, NoQuorum and Overloaded.
        """
        self.require_leader()
        if len(self._reads) >= MAX_PENDING_READS:
            raise Overloaded(
                f"{MAX_PENDING_READS} reads are already waiting", hint="try again later"
            )
        self._next_token += 1
        promise: Promise[Machine] = Promise()
        self._reads[self._next_token] = promise
        ask = partial(self._ask_read, self._next_token)
        if len(self._reads) == 1:  # No other read could share its round of heartbeats.
            self._inputs.append(ask)
            self._run_pass()
        else:
            self.post(ask)
        with self._clock.deadline_scope(self._clock.now() + self.apply_timeout):
            return await promise.wait()
        raise NoQuorum("no majority has confirmed within the apply timeout that this node leads")

    async def inherited_state(self) -> Machine:
        """Return the machine once it has all that earlier leaders committed (5.4.2).

        Call it in the leadership scope. Unlike `read`, it needs no further round of heartbeats.
        """
        promise: Promise[Machine] = Promise()
        if self.raft.leader is not None:  # Otherwise that scope is being cancelled.
            self.applier.answer_at(self.raft.leader.term_start, promise)
        return await promise.wait()

    def _ask_read(self, token: int, now: float) -> None:
        try:
            self.raft.read(now, token)
        except NotLeader:
            self._reads.pop(token).settle(self.not_leader())

    def cluster_ms(self, now: float) -> int:
        """Return the cluster time. A leader's never precedes the stamps of its predecessors."""
        time_ms = self.cluster_clock.read(now)
        stamped_ms = self.applier.machine.time_ms
        if self.raft.leader is not None and stamped_ms > time_ms:
            self.cluster_clock.lead(now, stamped_ms)
            return stamped_ms
        return time_ms

    # Role checks.

    def require_leader(self) -> None:
        """Raise NotInitialized, NotLeader or NoLeader unless this node leads."""
        if self.raft.leader is None:
            self.require_member()
            raise self.not_leader()

    def require_member(self) -> None:
        """Raise NotInitialized if this node does not belong to a cluster yet."""
        if not self.raft.is_initialized:
            raise NotInitialized(
                "this node does not belong to a cluster yet",
                hint="nefia why says how to create or join one",
            )

    def not_leader(self) -> NotLeader | NoLeader:
        """Return the error for a request that needs the leader. It names the leader if known."""
        leader_id = self.raft.leader_id
        if leader_id is None and self.raft.lapse:
            return NoLeader(
                "no leader is known, because this node has lost its majority a moment ago",
                hint="it leads again as soon as a majority answers, unless another leader has been "
                "elected: try again, or see nefia why",
            )
        if leader_id is None or leader_id == self.raft.node_id:
            return NoLeader(
                "no leader is known at the moment",
                hint="an election takes about a second: try again. If no leader is elected, nefia "
                "why says what is missing",
            )
        member = self.raft.log.configuration.get(leader_id)
        address = member.address if member else None
        return NotLeader(
            f"this node is not the leader; the leader is {leader_id} at {address}",
            leader_id=leader_id,
            leader_addr=address,
        )

    # The loop.

    async def run(self) -> None:
        """Drive the core until cancelled. Raises DiskFailed or DataDamaged to reopen the node."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._store.run)
            self._nursery = nursery
            try:
                await self._run()
            finally:
                self._nursery = None  # Ignore a write that completes later.

    async def _run(self) -> None:
        self._follow_configuration()
        while self._fatal is None:
            self._due = self._next_deadline()
            with self._clock.deadline_scope(self._due) as self._timer:
                await self._wake.wait()
            self._wake = trio.Event()
            self._try_pass()
        raise self._fatal

    def _next_deadline(self) -> float:
        due = min(self.raft.deadline, self._proposals.deadline)
        if self._held_until > self.raft.now:
            return min(due, self._held_until)
        return due

    def _run_pass(self) -> None:
        """Run one pass in the calling task. Waking the loop instead would cost a Trio tick."""
        if not self._try_pass():
            return
        due = self._next_deadline()
        # Every message postpones a follower's deadline. Letting its timer fire early costs less.
        if due < self._due or (due > self._due and self.raft.leader is not None):
            self._due = due
            self._clock.move_deadline(self._timer, due)

    def _try_pass(self) -> bool:
        """Run a pass, and return True, unless the node has ended.

        An exception here is a bug or a disk failure. It ends `run`, and does not reach the caller.
        """
        if self._fatal is not None or self._nursery is None:
            return False
        try:
            self._pass(self._clock.now(), self._nursery)
        except Exception as error:
            self.end(error)
            return False
        return True

    def end(self, error: Exception) -> None:
        """Make `run` raise `error`."""
        self._fatal = error
        self._timer.cancel()

    def _pass(self, now: float, nursery: trio.Nursery) -> None:
        messages = self._messages
        self._messages = []
        inputs = self._inputs
        self._inputs = []
        self.raft.cluster_ms = self.cluster_ms(now)
        for message in messages:
            try:
                self._step(now, message)
            except ProtocolViolation as violation:
                self._violation = violation
                if isinstance(violation, CommitConflict):
                    self._losses.conflict_index = violation.index
        for action in inputs:
            action(now)
        self.raft.tick(now)
        if self._has_old_level:
            self._raise_level(now)
        if self._proposals.waiting:
            self._propose(now)
        self._proposals.expire(now, self.why_stuck)
        self._perform(self.raft.take(), nursery)
        self._update_leadership(now, nursery)
        if self._proposals.waiting and self._may_propose():
            self._wake.set()  # Applying entries has freed some of the apply budget.

    def _step(self, now: float, message: Message) -> None:
        if type(message) is InstallSnapshot and not self._installer.may_install(message.snapshot):
            return
        self.raft.step(now, message)
        if isinstance(message, AppendEntries) and message.term == self.raft.term:
            self.cluster_clock.heard(now, message.term, message.cluster_ms)

    @property
    def _has_old_level(self) -> bool:
        return self.raft.log.configuration.features < OLDEST_LEVEL

    def _raise_level(self, now: float) -> None:
        """Raise old data to `OLDEST_LEVEL`, without waiting for a voter that is absent.

        No older program takes part in this leader's majority, since it is refused as a peer.
        Commands wait for this entry (`_may_propose`), so no log has them without the level that
        keeps an older program from opening it.
        """
        leader = None if self.raft.halted else self.raft.leader
        if leader is not None and leader.may_change and not leader.transferring:
            self.raft.change(now, self.raft.log.configuration.raised_to(OLDEST_LEVEL))
            _log.info("feature_level_raised", feature_level=OLDEST_LEVEL)

    def _propose(self, now: float) -> None:
        """Put the queued changes into one entry. More accumulate while that entry is written.

        A flood is thus taken in batches that leave time for heartbeats. During a leadership
        transfer, all changes are held until its result is known.
        """
        if self.raft.leader is None:
            self._proposals.fail_waiting(self.not_leader())
        elif self._may_propose():
            payload, batch = self._proposals.next_batch(self.cluster_ms(now))
            index = self.raft.propose(now, [payload])
            self.applier.expect(index, self.raft.term, batch)
            self._proposals.budget.proposed(index)

    def _may_propose(self) -> bool:
        raft = self.raft
        if raft.leader is None or raft.leader.transferring or raft.write_in_flight:
            return False
        if raft.now < self._held_until or self._has_old_level:
            return False
        budget = self._proposals.budget
        machine = self.applier.machine
        return budget.slide(raft.term, raft.applied_index, machine, raft.cluster_ms)

    def _perform(self, effects: Effects, nursery: trio.Nursery) -> None:
        for message in effects.send:
            self._send(message)
        for fetch in effects.fetch:
            nursery.start_soon(self._fetch, fetch)
        if effects.restore is not None:
            self.applier.restore(self._installer.install(effects.restore))
            if effects.restore == EMPTY_BASE:
                nursery.start_soon(self._discard_snapshots)
        if effects.write is not None:
            write = self._losses.inspect(effects.write, self.applier.machine)
            self._store.begin_write(write, partial(self._written, write.sequence))
        self._losses.advance()
        for order in effects.snapshots:
            nursery.start_soon(self._send_snapshot, order)
        if effects.committed:
            self.applier.apply(effects.committed)
        for ready in effects.reads:
            self.applier.answer_at(ready.index, self._reads.pop(ready.token))
        for notice in effects.notices:
            self._report(notice)
        lapse = self._lapse
        self._lapse = self.raft.lapse
        is_changed = effects.restore is not None or lapse is not self._lapse
        if effects.notices or effects.committed or is_changed:
            self._notify_observers()
        self._follow_configuration()
        if self._failure is not None:
            nursery.start_soon(self._exit_after_delay, self._failure)
            self._failure = None

    def _notify_observers(self) -> None:
        self.changed.set()
        self.changed = trio.Event()
        for observe in self.observers:
            observe()

    def _follow_configuration(self) -> None:
        configuration = self.raft.log.configuration
        if configuration is not self._configuration:
            self._configuration = configuration
            self._on_configuration(configuration)

    def _update_leadership(self, now: float, nursery: trio.Nursery) -> None:
        """Start the leadership scope when a lease begins, and move its deadline with the lease."""
        lease_end = self.raft.lease_end
        if self.raft.leader is None:
            self._fail_reads()
        if lease_end != self._lease_end:
            self.lease_monitor.lease_replaced(now, self._lease_end)
        elif self._leadership is not None:
            return
        self._lease_end = lease_end
        if lease_end > now:
            self._on_lease_renewed(lease_end)
        if self._leadership is not None:
            self._clock.move_deadline(self._leadership, lease_end)
        elif lease_end > now:
            self._leadership = self._clock.deadline_scope(lease_end)
            nursery.start_soon(self._run_leadership, self._leadership, self.raft.term)

    async def _run_leadership(self, scope: trio.CancelScope, term: int) -> None:
        with scope:
            await self.lead(term)
        self._leadership = None
        self._wake.set()

    def _fail_reads(self) -> None:
        if self._reads:
            error = self.not_leader()
            for promise in self._reads.values():
                promise.settle(error)
            self._reads.clear()

    # Effects that wait for the disk.

    def _written(self, sequence: int, error: Exception | None) -> None:
        """Handle a completed write. The proposals that queued meanwhile are written at once."""
        if error is None:
            self._inputs.append(partial(self._persisted, sequence))
            self._run_pass()
        elif isinstance(error, DiskFailed | DataDamaged):
            self.fail(error)
        else:
            self.end(error)

    def fail(self, error: DiskFailed | DataDamaged) -> None:
        """Report a failed write or corrupt data. A leader resigns, and then `run` raises."""
        self.post(partial(self._disk_failed, error))

    def _persisted(self, sequence: int, now: float) -> None:
        self.raft.persisted(now, sequence)

    def _disk_failed(self, error: DiskFailed | DataDamaged, now: float) -> None:
        _log.error(error.code, error=error.message)
        self.raft.write_failed(now)
        self._failure = error
        self.applier.abandon_proposals(error.message)
        self._proposals.fail_waiting(error)

    async def _exit_after_delay(self, failure: NefiaError) -> None:
        await sleep(self._clock, EXIT_DELAY_SECONDS)
        raise failure

    async def _discard_snapshots(self) -> None:
        try:
            await self._installer.discard_snapshots()
        except (DiskFailed, DataDamaged) as error:
            self.fail(error)

    async def _fetch(self, fetch: Fetch) -> None:
        try:
            entries = await self._store.read(fetch.first, fetch.last, FETCH_BYTES)
        except KeyError:
            entries = ()
        except (DiskFailed, DataDamaged) as error:
            self.fail(error)
            return
        self.post(lambda now: self.raft.fetched(now, fetch.node_id, entries))

    # Logging.

    def _report(self, notice: Notice) -> None:
        self.noticed.set()
        self.noticed = trio.Event()
        for observe in self.notice_observers:
            observe(notice)
        match notice:
            case RoleChanged():
                _log.info(
                    "role_changed",
                    old=notice.old.value,
                    new=notice.new.value,
                    term=notice.term,
                    leader=notice.leader,
                    reason=str(notice.reason),
                )
            case LeaderChanged():
                _log.info("leader_changed", leader=notice.leader, term=notice.term)
            case ConfigurationChanged():
                _log.info(
                    "members_changed",
                    index=notice.index,
                    committed=notice.committed,
                    voters=sorted(notice.configuration.voters),
                    learners=sorted(notice.configuration.ids - notice.configuration.voters),
                )
            case Superseded():
                pass  # It matters only to running services, which report it.
            case TransferAborted():
                _log.warning("transfer_failed", target=notice.target, reason=notice.reason)
            case TransferSent():
                _log.info("handed_over", target=notice.target)
            case Removed():
                _log.warning("removed_from_cluster", index=notice.index)
            case RepairStarted():
                _log.warning("member_heals", node=notice.node_id)
            case RepairFinished():
                _log.info("log_healed", node=notice.node_id)
            case LogWentBack():
                self._store.record_loss(notice.loss)
            case _:
                assert_never(notice)


def unknown_to_a_member(action: str) -> NewerFormat:
    """Return the error for an action whose feature level is not in force yet."""
    return NewerFormat(
        f"a member runs a version of nefia that does not know {action}",
        hint="upgrade all members first; nefia cluster members -o json has their levels",
    )
