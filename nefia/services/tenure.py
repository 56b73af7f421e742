"""Decides from when and until when a leader runs its services: its tenure.

A tenure begins after these steps:

1. An entry of the leader's own term is applied, so that it knows what earlier leaders committed.
2. The tenures of all earlier leaders are over. That is so at once if the last one has committed
   `released`, or its guard has proven it (`node.fence_proofs`). Otherwise the leader
   waits for as long as the votes said (`raft.timing`, `services.turn`).
3. The guard, if there is one, has accepted the tenure.
4. `acquired` for this term is committed, with the guard's commitment.

A tenure ends with a planned stop, which commits `released`, or with the lease. The guard's view of
the lease counts, since only that is certain to be enforced.

A tenure that ends with the lease has **lapsed**, and the guard keeps its virtual IPs and tunnels
for a moment. If the node resumes its term in time, they go on. Everything else needs a new tenure,
from step 3. After any other end the guard refuses that term, so the leader resigns, unless it lost
the guard too and gets a new one.

A later term that this leader did not ask for ends the tenure by force. No clock shows a
hypervisor's pause, so the lease may seem to hold while a successor already serves.

docs/design/fencing.md explains why this is safe.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from enum import Enum

import structlog
import trio

from nefia.api.remarks import causes
from nefia.api.services import FencingFailed, ServiceDetail, ServiceStatus
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost, NefiaError
from nefia.config import ServiceConfig
from nefia.guard.ipc import FencingSupport
from nefia.guard.state_machine import extension_of
from nefia.node.leader_services import LeaderServices
from nefia.node.node import Node
from nefia.services import fencing_status
from nefia.services.interface import (
    Guard,
    HealthSource,
    Remains,
    Service,
    ServiceState,
    SetDeadline,
    Tenure,
    TenureTask,
)
from nefia.services.kinds import kind_of
from nefia.services.reports import Reports
from nefia.services.supervisor import Supervised, Supervisor
from nefia.services.turn import NO_GUARD, Turn
from nefia.state.commands import AcquireTenure, Command, PledgeTenure, ReleaseTenure
from nefia.state.records import Refusal

POLL_SECONDS = 0.02
"""The pause between checks of a service that an operator has just started or stopped."""
RETRY_SECONDS = 0.2
"""The pause between attempts at a commit that a tenure needs."""
HOLD_SECONDS = 0.02
"""How long other changes may wait for `acquired` or `released`. Each write that went ahead of those
would prolong a failover."""
GONE_AT = 0.75
"""The fraction of the stop budget after which the kernel kills a process whose embedded service
still runs. The daemon fences at half of the budget, which can log the reason."""
UNWIND_SECONDS = 0.1
"""How long the services inside this process have to handle their cancellation when a tenure ends by
force. They need some time, because fencing an embedded service kills the whole program."""
ANSWER_WITHIN = 0.2
"""The fraction of the lease in which a guard that works acknowledges a renewal."""
AFTER_LAPSE = "the lease had lapsed, so it starts again once a change commits; check the disks"
STILL_THERE = "the guard still finds something, or waits for the kernel"
TERM_IS_OVER = "this node will not lead its term again"

_log = structlog.get_logger("nefia.services")


class _End(Enum):
    """The reason why a tenure has ended."""

    RELEASED = str(causes.TenureReleased())
    NO_GUARD = "there is no guard"
    REFUSED = str(causes.TenureRefused())
    EXPIRED = str(causes.TenureExpired())
    LAPSED = "a renewal has come too late"


_CAUSES = {
    _End.RELEASED: causes.TenureReleased(),
    _End.REFUSED: causes.TenureRefused(),
    _End.EXPIRED: causes.TenureExpired(),
}
"""The ends after which a leader resigns."""


class TenureManager(LeaderServices):
    """Runs a node's services while it leads and holds a tenure."""

    def __init__(
        self,
        node: Node,
        clock: NodeClock,
        services: Sequence[Service],
        *,
        guard: Guard | None,
        set_deadline: SetDeadline = lambda gone_by: None,
        health: HealthSource | None = None,
        before_services: TenureTask | None = None,
    ) -> None:
        self._before_services = before_services
        self._guard = guard
        self._node = node
        self._replica = node.replica
        self._clock = clock
        self._health = health or HealthSource()
        self._turn = Turn(node, clock, lambda: self._guard)
        self._reports = Reports(node, lambda: self.supervisor)
        self.supervisor: Supervisor = Supervisor(
            services,
            clock,
            self._memory,
            self._on_state_change,
            self._reports.failed,
            self._health,
            self._hold,
            lambda name: self._guard is not None and name in self._guard.remains,
            self._keeps,
        )
        self.supervisor.want(node.member_health.placement.stopped)
        self._reconfigured = trio.Event()
        """Set and replaced when the list of services has been replaced."""
        self._set_deadline = set_deadline
        self._lease_end = -math.inf
        self._gone_by = math.inf
        """The deadline for the services inside this process; see `SetDeadline`."""
        self._scope: trio.CancelScope | None = None
        """The current tenure's scope. Its deadline is the lease's end as the guard knows it."""
        self._begun = False
        """The guard has accepted the current tenure, and so needs its renewals."""
        self._unanswered_since = math.inf
        """The time of the oldest renewal that the guard has not acknowledged."""
        self._lapsed_term = 0
        """The term of a lapsed tenure, until the next one runs or the term is over. Otherwise 0."""
        self._were_up: list[str] = []
        """The vital services that were starting or running when a tenure last ran."""
        self._inner_stop, self._inner_stop_due = trio.CancelScope(), math.inf
        """The scope in which the current tenure's services inside this process stop after a lost
        lease, and its deadline."""
        self._guard_added = trio.Event()
        self._stop_reason: str | None = None
        """Set by a planned stop. Nothing is started any more in this term."""
        self._stop_term = 0
        """The term of that stop."""
        self._resigns_when_stopped = False
        """True if the request for that stop was cancelled, so that nobody else will move on."""
        self._idle_stop_term = 0
        """The last term in which a planned stop found no services, and so nobody resigned."""
        self._stop_wanted = trio.Event()
        self._stopped = trio.Event()
        """Set while there is no tenure."""
        self._stopped.set()
        self._replica.observers.append(self._end_lapse_with_term)
        if guard is not None:
            self._observe(guard)

    def _observe(self, guard: Guard) -> None:
        guard.on_lease, guard.on_remains = self._acknowledged, self.supervisor.note_remains
        self.supervisor.note_remains()

    # Calls from the node.

    def leadership_begins(self) -> None:
        if not self.supervisor.all:
            return
        self._replica.hold_proposals(HOLD_SECONDS)
        leader, are_kept = self._replica.raft.leader, all(map(self._keeps, self._were_up))
        if leader and leader.lapse and self._lapsed_term and not are_kept:
            self._replica.lease_monitor.note_interruption(self._clock.now(), leader.term_start)
        if self._replica.raft.term == self._stop_term:
            # A sole voter leads on after a freeze, which has cancelled whoever asked for the stop.
            self.resign_when_stopped()

    def renewed(self, lease_end: float) -> None:
        self._lease_end = lease_end
        is_resumed = self._lapsed_term == self._replica.raft.term
        if self._guard is not None and (self._begun or is_resumed):
            self._unanswered_since = min(self._unanswered_since, self._clock.now())
            self._guard.renew(lease_end)
        else:
            self._prolong(lease_end)

    def _acknowledged(self, lease_end: float) -> None:
        assert self._guard is not None
        self._unanswered_since = math.inf
        if self._guard.lease_end > -math.inf:  # Otherwise only kept services have that lease.
            self._prolong(lease_end)

    def _prolong(self, lease_end: float) -> None:
        if self._scope is not None:
            self._clock.move_deadline(self._scope, lease_end)
            self._move_deadline(lease_end)

    def _move_deadline(self, lease_end: float) -> None:
        raft = self._replica.raft
        is_alone = len(raft.log.configuration.voters) == 1
        gone_by = lease_end + GONE_AT * raft.options.stop_budget
        self._gone_by = math.inf if is_alone else gone_by
        self._set_deadline(self._gone_by)

    def superseded(self, node_id: str, term: int) -> None:
        now, budget = self._clock.now(), self._replica.raft.options.stop_budget
        keeps_any = self._guard is not None and bool(self._guard.kept)
        if not self.is_serving or (now >= self._lease_end + budget / 2 and not keeps_any):
            return  # The lease's end has fenced them.
        if self._guard is not None:
            self._guard.end(f"{node_id} has a newer term", force=True)
        self._stop_inner_by(now + UNWIND_SECONDS)
        _log.warning(
            "tenure_superseded",
            by=node_id,
            term=term,
            then="the services are fenced now, since another node may already run them",
            hint="check whether this machine was paused, as by a hypervisor",
        )

    def _stop_inner_by(self, when: float) -> None:
        self._inner_stop_due = min(self._inner_stop_due, when)
        self._clock.move_deadline(self._inner_stop, self._inner_stop_due)

    async def stand_down(self, reason: str) -> bool:
        self._stop_reason, was_serving = reason, self.is_serving
        self._stop_term = self._replica.raft.term
        self._replica.raft.forbid_resumption()
        self._stop_wanted.set()
        if self._lapsed_term and self._guard is not None and self._guard.kept:
            self._end_lapse(reason)  # There is no tenure that would stop them.
            await self._await_fencing(self._clock.now())
        await self._stopped.wait()
        if not (was_serving or self.supervisor.all):
            self._idle_stop_term = self._replica.raft.term
            return False
        return True

    def resign_when_stopped(self) -> None:
        self._resigns_when_stopped = self._stop_reason is not None and bool(self.supervisor.all)
        if self._resigns_when_stopped and not self.is_serving:
            self._replica.resign(causes.StopCancelled())

    def status(self) -> list[ServiceStatus]:
        shown, unfenced = self.supervisor.status(), self.unfenced()
        budget = self._replica.raft.options.stop_budget
        own = {e.name: e.service.config for e in self.supervisor.all if not e.is_external}
        for each in shown:
            # The guard's client does this for the other services.
            if each.detail is not None and (config := own.get(each.name)):
                each.detail = fencing_status.describe(
                    each.kind, kind_of(config).fences, each.detail, FencingSupport(), budget
                )
            if self._turn.waits_for and each.state != "running":
                each.error = self._turn.waits_for
            if self._guard is not None and each.name in unfenced:
                failure = FencingFailed(unfenced, self._guard.why_missing or STILL_THERE)
                each.error, each.detail = str(failure), ServiceDetail().with_remarks(failure)
        return shown

    def unfenced(self, seconds: float = 0.0) -> list[str]:
        remains = self._guard.remains if self._guard else {}
        due = self._clock.now() - self._replica.raft.options.stop_budget - seconds
        late = (each.name for each, since in self.supervisor.lingering.items() if since <= due)
        return [name for name in dict.fromkeys(late) if remains[name] is Remains.SERVICE]

    @property
    def is_serving(self) -> bool:
        return not self._stopped.is_set() or bool(self.supervisor.kept)

    @property
    def has_tenure(self) -> bool:
        return self._scope is not None or not self.supervisor.all

    @property
    def has_no_failure(self) -> bool:
        return self.supervisor.has_no_failure

    @property
    def is_held(self) -> bool:
        return bool(self._hold())

    def _hold(self) -> str:
        """Return why no service may start now, or ""."""
        lacks_guard = self._guard is not None and self._scope is not None and not self._begun
        return NO_GUARD if lacks_guard else self._health.hold()

    def running_seconds(self, name: str) -> float:
        running = (each for each in self.supervisor.all if each.state is ServiceState.RUNNING)
        return next((self._clock.now() - each.since for each in running if each.name == name), 0.0)

    def view(self, name: str) -> ServiceStatus:
        self.supervisor.find(name)
        return next(each for each in self.status() if each.name == name)

    async def settle(self, name: str) -> None:
        each = self.supervisor.find(name)
        timeout = each.service.config.start_timeout + each.service.config.stop_timeout
        with self._clock.deadline_scope(self._clock.now() + timeout):
            while self.is_serving and not each.is_as_wanted:
                await sleep(self._clock, POLL_SECONDS)

    def restart(self, name: str) -> None:
        self.supervisor.restart(name)

    async def reload(self, name: str) -> str | None:
        return await self.supervisor.reload(name)

    def reconfigure(
        self, configs: Sequence[ServiceConfig], make: Callable[[ServiceConfig], Service]
    ) -> None:
        """Apply a new list of services, without waiting for their stops and starts.

        The tenure goes on, so the lease fences old and new services alike. `Supervisor.refresh`
        must follow.
        """
        self.supervisor.replace(configs, make, self._node.member_health.placement.stopped)
        self._reconfigured.set()
        self._reconfigured = trio.Event()
        raft = self._replica.raft
        if configs and raft.leader is not None and raft.term == self._idle_stop_term:
            self._replica.resign(causes.ServicesAdded())

    def add_guard(self, guard: Guard) -> None:
        """Take the daemon's first guard. It joins a running tenure, whose services go on."""
        assert self._guard is None
        self._guard = guard
        self._observe(guard)
        self._guard_added.set()

    async def lead(self, term: int) -> None:
        if term != self._stop_term:
            self._stop_reason, self._resigns_when_stopped = None, False
            self._stop_wanted = trio.Event()
        while not (self.supervisor.all or self.supervisor.kept):
            await self._reconfigured.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reports.run)
            nursery.start_soon(self._follow_stopped_services)
            if term != self._lapsed_term:  # Otherwise they were over before the lapsed tenure.
                await self._turn.await_previous_tenures()
            if not self.supervisor.kept:
                await self._turn.await_better_leader()
            await self._tenures(term)
            nursery.cancel_scope.cancel()

    async def _tenures(self, term: int) -> None:
        """Run this term's tenure. Run another after a lapse, or with the next guard."""
        end = _End.NO_GUARD
        while end in (_End.NO_GUARD, _End.LAPSED):
            if not self.supervisor.kept:  # Those cannot be left alone for so long.
                await self._turn.await_readiness()
            if self._stop_reason is not None:
                return
            end = await self._tenure(term)
            _log.info("tenure_ended", term=term, reason=end.value)
        if end is _End.REFUSED:  # Otherwise a suspect successor would hand the lead straight back.
            await self._node.placement.records.note_fault(self._node.node_id, is_suspect=True)
        if self._stop_reason is None:
            self._replica.resign(_CAUSES[end])

    async def _follow_stopped_services(self) -> None:
        """Tell the supervisor which services operators have stopped, until cancelled."""
        member_health = self._node.member_health
        while True:
            changed = member_health.changed
            self.supervisor.want(member_health.placement.stopped)
            await changed.wait()

    async def _commit(self, command: Command) -> None:
        """Retry until the command is committed. Losing the leadership cancels this."""
        self._replica.hold_proposals(0)
        while True:
            try:
                outcome = await self._replica.change(command)
                if not isinstance(outcome, Refusal) or outcome.code == "conflict":
                    return
                _log.info("services_wait", reason=outcome.message)
            except NefiaError as error:
                _log.info("services_wait", reason=error.message)
            await sleep(self._clock, RETRY_SECONDS)

    # One tenure.

    async def _tenure(self, term: int) -> _End:
        raft = self._replica.raft
        reason = str(raft.campaign_cause or "it was elected")
        tenure = Tenure(raft.node_id, self._node.cluster_id, term, reason)
        self._stopped = trio.Event()
        self._inner_stop, self._inner_stop_due = trio.CancelScope(shield=True), math.inf
        self._node.member_health.notify()  # The cluster records which node serves.
        end, overdue_since = _End.EXPIRED, None
        try:
            with self._turn.waiting_for(AFTER_LAPSE if self._lapsed_term else ""):
                early_end = await self._acquire(tenure)
            if early_end:
                end = early_end
                return end
            self._lapsed_term = 0
            lease_end = self._guard.lease_end if self._guard and self._begun else self._lease_end
            self._scope = self._clock.deadline_scope(lease_end)
            self._move_deadline(lease_end)
            self._unanswered_since = math.inf
            with self._scope:
                end = await self._run(tenure)
            overdue_since = self._overdue_since
        except GuardLost as error:
            _log.warning("guard_lost", error=error.message)
            end = _End.NO_GUARD
        finally:
            is_lapse = end in (_End.EXPIRED, _End.LAPSED) and self._has_lapsed(term)
            if self._scope is not None:
                up = ServiceState.STARTING, ServiceState.RUNNING
                self._were_up = [it.name for it in self.supervisor.vital if it.state in up]
            self._scope, self._begun = None, False
            self._lapsed_term = term if is_lapse else 0
            if end is _End.RELEASED:
                self._report_uptime()
            else:
                await self._stop_at_once(end.value)
            self._stopped.set()
            if self._resigns_when_stopped:
                self._replica.resign(causes.StopCancelled())
        # If it was this process that stood still, it has read the guard's answer by now.
        is_guard_slow = overdue_since == self._unanswered_since
        return _End.LAPSED if self._lapsed_term and not is_guard_slow else end

    async def _acquire(self, tenure: Tenure) -> _End | None:
        """Do `_begin`, and return None, or else how the tenure has ended before it could run.

        A clean-up or a stalled disk can make this slow, so kept services are watched meanwhile.
        """
        if not self.supervisor.kept:
            return None if await self._begin(tenure) else _End.REFUSED
        is_acquired = False
        async with trio.open_nursery() as nursery:

            async def yield_to_stop() -> None:
                await self._stop_wanted.wait()
                nursery.cancel_scope.cancel()

            nursery.start_soon(yield_to_stop)
            nursery.start_soon(self.supervisor.watch_kept, tenure)
            await self._turn.await_guard()
            is_acquired = await self._begin(tenure)
            nursery.cancel_scope.cancel()
        if self._stop_reason is not None:
            self._end_lapse(self._stop_reason)
            await self._turn.await_guard()
            return await self._release(tenure)
        if is_acquired:
            return None
        # The guard refuses a tenure while it stops kept services whose renewal came too late.
        return _End.REFUSED if self.supervisor.kept else _End.LAPSED

    async def _begin(self, tenure: Tenure) -> bool:
        """Have the guard accept the tenure, and commit `acquired`. Return False if it refuses."""
        acquired: Command = AcquireTenure(tenure.term)
        if self._guard is not None:
            budget = self._replica.raft.options.stop_budget
            try:
                commitment = await self._guard.begin(tenure.term, self._lease_end, budget)
            except GuardLost as error:
                _log.warning("tenure_refused", term=tenure.term, error=error.message)
                return False
            self._begun = True
            self._guard.renew(self._lease_end)  # The lease may have been extended meanwhile.
            if self._node.replica.feature_level >= PledgeTenure.level:
                acquired = PledgeTenure(tenure.term, commitment)
        await self._commit(acquired)
        return True

    async def _run(self, tenure: Tenure) -> _End:
        """Run the services until a planned stop has finished. Raises GuardLost."""
        lost: list[GuardLost] = []
        async with trio.open_nursery() as nursery:

            async def watch_guard() -> None:
                lost.append(await self._guard_lost(tenure))
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch_guard)
            if self._before_services is not None:
                await nursery.start(self._before_services)
            nursery.start_soon(self.supervisor.run, tenure)
            self._report_uptime()
            await self._stop_wanted.wait()
            nursery.cancel_scope.cancel()
        if lost:
            raise lost[0]
        return await self._release(tenure)

    async def _release(self, tenure: Tenure) -> _End:
        """Stop the services gracefully, and commit that once the guard finds nothing left."""
        reason = self._stop_reason or "planned"
        await self.supervisor.stop(reason)
        self._replica.hold_proposals(HOLD_SECONDS)
        if self._guard is not None and self._begun:
            self._guard.end(reason)
            await self._guard.over()
        # The lease may hold although nothing commits. Without `released`, a successor only waits.
        seconds = self._replica.raft.options.heartbeat_timeout
        with self._clock.deadline_scope(self._clock.now() + seconds):
            await self._commit(ReleaseTenure(tenure.term))
        return _End.RELEASED

    async def _guard_lost(self, tenure: Tenure) -> GuardLost:
        """Wait until the guard is lost. A guard that a reload adds first joins the tenure.

        Until it has, only services inside this process run, and the daemon's lease fences them.
        """
        if self._guard is None:
            await self._guard_added.wait()
        assert self._guard is not None
        if not self._begun:
            await self._guard.over()
            if not await self._begin(tenure):
                return GuardLost("it has refused to join the tenure")
        return await self._guard.lost()

    async def _stop_at_once(self, reason: str) -> None:
        """Stop all services within the stop budget. The guard may have begun at the lease's end.

        After a lapse the guard keeps what it can, and this does not wait for those services.

        The services inside this process are fenced however late this runs, and whatever happens to
        their graceful stop. After a freeze, the event loop finds all deadlines expired at once.
        """
        budget = self._replica.raft.options.stop_budget
        now = self._clock.now()
        if self._guard is not None:
            (self._guard.lapse if self._lapsed_term else self._guard.end)(reason)
        self._report_uptime()
        self._stop_inner_by(min(now + budget / 2, self._gone_by))
        try:
            with self._inner_stop:
                await self.supervisor.stop_at_once(reason)
        finally:
            self.supervisor.fence()
        await self._await_fencing(now)

    async def _await_fencing(self, ended_at: float) -> None:
        """Wait until the guard has stopped what it does not keep, at most for the stop budget."""
        if self._guard is not None:
            budget = self._replica.raft.options.stop_budget
            with self._clock.deadline_scope(ended_at + budget) as timeout:
                timeout.shield = True
                await self._guard.over()
            remains = self._guard.remains
            if left := [n for n in remains if remains[n] is Remains.SERVICE and not self._keeps(n)]:
                _log.error("fencing_failed", services=left)

    def _memory(self, service: str) -> dict[str, str]:
        return self._replica.applier.machine.service_lease.remembered(service)

    # After a lapse.

    def _may_lead(self, term: int) -> bool:
        """Return True if this node leads `term`, or may yet resume it."""
        raft = self._replica.raft
        return raft.term == term and (raft.leader is not None or raft.lapse is not None)

    def _has_lapsed(self, term: int) -> bool:
        """Return True if only the lease has ended the tenure, and not, say, the node's exit."""
        lease_end = self._guard.lease_end if self._guard else -math.inf
        has_expired = self._replica.raft.lapse is not None or self._clock.now() >= lease_end
        has_expired |= self._scope is not None and self._scope.cancel_called
        return has_expired and self._may_lead(term) and self._stop_reason is None

    @property
    def _overdue_since(self) -> float | None:
        """The time of a renewal that the guard should have acknowledged by now, if there is one."""
        seconds = ANSWER_WITHIN * self._replica.raft.options.leader_lease
        is_overdue = self._clock.now() >= self._unanswered_since + seconds
        return self._unanswered_since if is_overdue else None

    def _keeps(self, name: str) -> bool:
        return self._guard is not None and name in self._guard.kept

    def _end_lapse_with_term(self) -> None:
        if self._lapsed_term and not self._may_lead(self._lapsed_term):
            self._end_lapse(TERM_IS_OVER)

    def _end_lapse(self, reason: str) -> None:
        """Have the guard stop the kept services, and refuse their term from now on."""
        self._lapsed_term = 0
        if self._guard is not None:
            self._guard.end(reason)

    # Reports.

    def _on_state_change(self, each: Supervised) -> None:
        self._reports.state_changed(each)
        self._report_uptime()

    def _report_uptime(self) -> None:
        wanted = [each for each in self.supervisor.vital if each.is_wanted]
        are_kept = bool(wanted) and all(self._keeps(each.name) for each in wanted)
        go_on = (self._scope is not None or are_kept) and self._stop_reason is None
        if go_on and self.supervisor.all_run:
            self._node.failovers.services_up()
            return
        at_latest = self._lease_end  # This process may have been frozen since.
        if all(kind_of(each.service.config).is_kept for each in wanted):
            at_latest += extension_of(self._replica.raft.options.stop_budget)
        self._node.failovers.services_down(min(self._clock.now(), at_latest))
