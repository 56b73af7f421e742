"""Decides from when and until when a leader runs its services: its tenure.

A tenure begins after these steps:

1. An entry of the leader's own term is applied, so that it knows what earlier leaders committed.
2. The tenures of all earlier leaders are over. That is so at once if the last one has committed
   `released`, or its guard has proven it (`node.fence_proofs`). Otherwise the leader
   waits for as long as the votes said (`raft.timing`, `services.turn`).
3. A better leader, if there is one, has had a moment to take over.
4. The guard has cleaned up, and the node is not drained.
5. The guard, if there is one, has accepted the tenure, and `acquired` for this term is committed,
   with the guard's commitment.

A tenure ends with a planned stop, which commits `released`, or with the lease. The guard's view of
the lease counts, since only that is certain to be enforced. `_End` lists the ends, and what the
leader does after each. Before a planned stop, the running tenure waits for its workers' jobs
(`node.job_wait`). After it, `released` waits until the services' shares have all their writes
(`services.shares.claims`).

A tenure that ends with the lease has **lapsed**, and the guard **keeps** its virtual IPs and
tunnels for a moment. If the node resumes its term in time, they go on. Everything else needs a new
tenure, without steps 1 and 2. After any other end the guard refuses that term, so the leader
resigns, unless it lost the guard too and gets a new one.

A later term that this leader did not ask for ends the tenure by force. No clock shows a
hypervisor's pause, so the lease may seem to hold while a successor already serves.

Begin reading at `TenureManager.lead`, and then `_tenure`. The phases and their transitions are in
`tenure_state`, and the times in `tenure_deadlines`. docs/design/tenures.md has examples, and
docs/design/fencing.md explains why this is safe.
"""

import math
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from contextlib import suppress
from enum import Enum

import structlog
import trio

from nefia.api.remarks import causes
from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.fencing import FencingFailed
from nefia.api.services import SETTLE_SECONDS, ServiceDetail, ServiceStatus
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost, NefiaError, ServiceFailed
from nefia.config import ServiceConfig
from nefia.guard.ipc import FencingSupport
from nefia.guard.share_fence.protocol import View
from nefia.guard.stop_budget import extension_of
from nefia.node.cluster import followers
from nefia.node.job_wait import JobWait, State
from nefia.node.leader_services import LeaderServices
from nefia.node.node import Node
from nefia.node.outages.attendance import Attendance
from nefia.raft.timing import epoch_of
from nefia.services import fencing_status
from nefia.services.interface import (
    NO_SOCKETS,
    CallsDevices,
    Guard,
    HealthSource,
    Remains,
    Service,
    ServiceState,
    SetDeadline,
    Sockets,
    Tenure,
    TenureTask,
    WritesAnywhere,
)
from nefia.services.kinds import kind_of
from nefia.services.phases import STARTED
from nefia.services.reports import Reports
from nefia.services.supervised import Supervised, check_says
from nefia.services.supervisor import Supervisor
from nefia.services.tenure_deadlines import TenureDeadlines
from nefia.services.tenure_state import TenureState
from nefia.services.turn import NO_GUARD, Turn
from nefia.services.workers import SupervisedWorkers
from nefia.state.commands import AcquireTenure, Command, PledgeTenure, ReleaseTenure
from nefia.state.records import Refusal

POLL_SECONDS = 0.02
"""The pause between checks of a service that an operator has just started or stopped."""
RETRY_SECONDS = 0.2
"""The pause between attempts at a commit that a tenure needs."""
HOLD_SECONDS = 0.02
"""How long other changes may wait for `acquired` or `released`. Each write that went ahead of those
would prolong a failover."""
UNWIND_SECONDS = 0.1
"""How long the services inside this process have to handle their cancellation when a tenure ends by
force. They need some time, because fencing an embedded service kills the whole program."""
AFTER_LAPSE = "the lease had lapsed, so it starts again once a change commits; check the disks"
STILL_THERE = "the guard still finds parts of them, or is waiting for the kernel"
TERM_IS_OVER = "this node will not lead its term again"
TO_SEE_IT_SAVE = "nefia has yet to see where it saves its data"

_log = structlog.get_logger("nefia.services")


class _End(Enum):
    """The reason why a tenure has ended."""

    RELEASED = str(causes.TenureReleased())
    """A planned stop has finished. Whoever asked for it passes the leadership on."""
    LAPSED = "a renewal has come too late"
    """The lease has ended, but the node may lead on. It then begins another tenure."""
    NO_GUARD = "there is no guard"
    """The guard has died. The leader begins another tenure with the next guard."""
    REFUSED = str(causes.TenureRefused())
    """The guard has not accepted the tenure. The leader resigns."""
    EXPIRED = str(causes.TenureExpired())
    """The leadership is over, or the guard let the lease run out although it was renewed in time. A
    node that still leads resigns."""
    UNSYNCED = "a share has not taken a stopped service's writes"
    """The leader resigns without `released`, so its successor waits until the lease has ended."""


_CAUSES = {
    _End.RELEASED: causes.TenureReleased(),
    _End.REFUSED: causes.TenureRefused(),
    _End.EXPIRED: causes.TenureExpired(),
    _End.UNSYNCED: causes.TenureExpired(),
}
"""The cause for which a leader resigns after each of these ends.

During a planned stop it does not, since whoever asked for that stop passes the leadership on.
"""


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
        sockets: Sockets = NO_SOCKETS,
    ) -> None:
        self._sockets = sockets
        self._before_services = before_services
        self._guard = guard
        self._node = node
        self._replica = node.replica
        self._clock = clock
        self._health = health or HealthSource()
        self._state = TenureState()
        self._deadlines = TenureDeadlines(node.replica.raft, clock, set_deadline)
        self._turn = Turn(node, clock, lambda: self._guard)
        self._reports = Reports(node, clock, lambda: self.supervisor, self._health.versions)
        self.supervisor: Supervisor = Supervisor(
            services,
            clock,
            memories=self._memory,
            on_failure=self._reports.failed,
            on_phase_change=self._on_phase_change,
            on_state_change=self._reports.state_changed,
            on_jobs_timeout=self._on_jobs_timeout,
            health=self._health,
            hold=self._hold,
            remains=self._has_remains,
            keeps=self._keeps,
        )
        self.supervisor.want(node.member_health.placement.stopped)
        self._workers = SupervisedWorkers(self.supervisor, node)
        self.job_wait = JobWait(self._workers)
        self._job_timeouts: Counter[str] = Counter()
        self._lease_end = -math.inf
        """The end of the lease that Raft has earned. The guard may not have heard of it yet."""
        self._informed_term = 0
        """The last term in which this node has led and has known all earlier tenures."""
        self._were_up: list[str] = []
        """The vital services that were starting or running when a tenure last ran."""
        self._has_lost_term = False
        """True from a lapse that has cost this node its term, until some node leads again."""
        self._reconfigured = trio.Event()
        """Set and replaced when the list of services has been replaced."""
        self._guard_added = trio.Event()
        self._replica.observers.append(self._end_lapse_with_term)
        self._replica.observers.append(self._show_tenures_to_shares)
        if guard is not None:
            self._observe(guard)

    def _observe(self, guard: Guard) -> None:
        guard.on_lease = self._acknowledged
        guard.on_remains = self.supervisor.note_remains
        self.supervisor.note_remains()

    def _has_remains(self, name: str) -> bool:
        """A service counts as stopping until its shares are synced."""
        guard = self._guard
        return guard is not None and (name in guard.remains or guard.shares.awaits_sync(name))

    # One leadership, from the beginning of a lease to its end.

    def leadership_begins(self) -> None:
        if not self.supervisor.all:
            return
        self._replica.hold_proposals(HOLD_SECONDS)
        self._note_interruption()
        stop = self._state.planned_stop
        if stop is not None and stop.term == self._replica.raft.term:
            # A sole voter leads on after a freeze, which has cancelled whoever asked for the stop.
            self.resign_when_stopped()

    async def lead(self, term: int) -> None:
        self._state.forget_stop_of_other_term(term)
        while not (self.supervisor.all or self.supervisor.kept):
            await self._reconfigured.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._reports.run)
            nursery.start_soon(self._open_shares, term)
            nursery.start_soon(self._follow_stopped_services)
            # In a resumed term, the earlier tenures were over before the one that has lapsed.
            if term != self._state.lapsed_term:
                await self._turn.await_previous_tenures()
            if not self.supervisor.kept:
                await self._turn.await_better_leader()
            await self._tenures(term)
            nursery.cancel_scope.cancel()

    async def _tenures(self, term: int) -> None:
        """Run this term's tenure. Run another after a lapse, or with the next guard."""
        while True:
            if not self.supervisor.kept:  # Nobody would watch kept services during this wait.
                await self._turn.await_readiness()
            if self._state.planned_stop is not None:
                return
            end = await self._tenure(term)
            _log.info("tenure_ended", term=term, reason=end.value)
            if end not in (_End.LAPSED, _End.NO_GUARD):
                break
        if end is _End.REFUSED:  # Otherwise a suspect successor would hand the lead straight back.
            await self._node.placement.records.note_strike(self._node.node_id, is_suspect=True)
        if self._state.planned_stop is None:
            self._replica.resign(_CAUSES[end])

    async def _follow_stopped_services(self) -> None:
        """Tell the supervisor which services operators have stopped, until cancelled."""
        member_health = self._node.member_health
        while True:
            changed = member_health.changed
            self.supervisor.want(member_health.placement.stopped)
            await changed.wait()

    # One tenure.

    async def _tenure(self, term: int) -> _End:
        """Take one tenure through all its phases. Even a cancelled call stops the services."""
        raft = self._replica.raft
        reason = str(raft.campaign_cause or "it was elected")
        tenure = Tenure(raft.node_id, self._node.cluster_id, term, reason, sockets=self._sockets)
        self._state.begin()
        self._deadlines.reset_inner_stop()
        self._node.member_health.notify()  # The cluster records which node serves.
        end = _End.EXPIRED  # A cancellation leaves it at this.
        overdue_since = None
        try:
            early_end = await self._acquire(tenure)
            if early_end is not None:
                end = early_end
            else:
                self._state.acquired()
                with self._deadlines.open_scope(self._enforced_lease_end):
                    end = await self._run(tenure)
                overdue_since = self._deadlines.overdue_since
        except GuardLost as error:
            _log.warning("guard_lost", error=error.message)
            end = _End.NO_GUARD
        finally:
            await self._finish(term, end)
        # A renewal can be overdue because the guard is slow, or because this process stood still.
        # In the second case the answer was waiting, and has been read during the stop.
        is_guard_slow = overdue_since == self._deadlines.unanswered_since
        if self._state.lapsed_term and not is_guard_slow:
            return _End.LAPSED
        return end

    # Acquiring.

    async def _acquire(self, tenure: Tenure) -> _End | None:
        """Return None once the tenure may run, or else how it has ended before that."""
        with self._turn.waiting_for(AFTER_LAPSE if self._state.lapsed_term else ""):
            if self.supervisor.kept:
                return await self._acquire_beside_kept(tenure)
            if await self._begin(tenure):
                return None
            return _End.REFUSED

    async def _acquire_beside_kept(self, tenure: Tenure) -> _End | None:
        """Like `_acquire`, while services of the lapsed tenure still run.

        A clean-up or a stalled disk can make this slow. So the kept services are watched meanwhile,
        and a planned stop does not wait for the tenure.
        """
        is_acquired = False
        async with trio.open_nursery() as nursery:

            async def yield_to_stop() -> None:
                await self._state.wait_for_planned_stop()
                nursery.cancel_scope.cancel()

            nursery.start_soon(yield_to_stop)
            nursery.start_soon(self.supervisor.watch_kept, tenure)
            await self._turn.await_guard()
            is_acquired = await self._begin(tenure)
            nursery.cancel_scope.cancel()
        if stop := self._state.planned_stop:
            self._end_lapse(stop.reason)
            await self._turn.await_guard()
            self.supervisor.fence()
            return await self._release(tenure)
        if is_acquired:
            return None
        if self.supervisor.kept:
            return _End.REFUSED
        # The guard refuses a tenure while it stops kept services whose renewal came too late.
        return _End.LAPSED

    async def _begin(self, tenure: Tenure) -> bool:
        """Have the guard accept the tenure, and commit `acquired`. Return False if it refuses."""
        acquired: Command = AcquireTenure(tenure.term)
        # The share fence must not take this node's own `acquired` for another node's.
        self._informed_term = tenure.term
        self._renew_shares()
        if self._guard is not None:
            try:
                commitment = await self._guard.begin(tenure.term, self._lease_end, self._budget)
            except GuardLost as error:
                _log.warning("tenure_refused", term=tenure.term, error=error.message)
                return False
            self._state.guard_accepted()
            self._guard.shares.tenure_begins()
            self._guard.renew(self._lease_end)  # The lease may have been extended meanwhile.
            acquired = PledgeTenure(tenure.term, commitment)
        await self._commit(acquired)
        return True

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

    # Running.

    async def _run(self, tenure: Tenure) -> _End:
        """Run the services until a planned stop has finished. Raises GuardLost."""
        lost: list[GuardLost] = []
        unsynced: list[str] = []

        async def watch_guard() -> None:
            lost.append(await self._guard_lost(tenure))
            supervision.cancel_scope.cancel()

        async def watch_syncs() -> None:
            unsynced.append(await (await self._some_guard()).shares.failure())
            supervision.cancel_scope.cancel()

        async with trio.open_nursery() as supervision:
            supervision.start_soon(watch_syncs)
            async with trio.open_nursery() as until_stop:
                until_stop.start_soon(watch_guard)
                if self._before_services is not None:
                    await until_stop.start(self._before_services)
                if self._state.planned_stop is None:
                    await supervision.start(self.supervisor.run, tenure)
                self._report_uptime()
                await self._state.wait_for_planned_stop()
                until_stop.cancel_scope.cancel()
            if self._guard is not None:
                supervision.start_soon(self._guard.shares.watch_stop)
            await self.supervisor.stop(self._stop_reason)
            supervision.cancel_scope.cancel()
        if lost:
            raise lost[0]
        if unsynced:
            return _End.UNSYNCED
        return await self._release(tenure)

    async def _some_guard(self) -> Guard:
        """Return the guard. A node without one gets it from a reload, if ever."""
        if self._guard is None:
            await self._guard_added.wait()
        assert self._guard is not None
        return self._guard

    async def _guard_lost(self, tenure: Tenure) -> GuardLost:
        """Wait until the guard is lost. A guard that a reload adds first joins the tenure.

        Until it has, only services inside this process run, and the daemon's lease fences them.
        """
        guard = await self._some_guard()
        if not self._state.guard_has_accepted:
            await guard.over()
            if not await self._begin(tenure):
                return GuardLost("it has refused to join the tenure")
        return await guard.lost()

    def _hold(self) -> str:
        """Return why no service may start now, or ""."""
        if self._state.is_running and self._guard is not None and self._tenure_guard is None:
            return NO_GUARD  # A reload has added the guard, which has yet to join.
        return self._health.hold()

    def _memory(self, service: str) -> dict[str, str]:
        return self._replica.applier.machine.service_lease.remembered(service)

    # The lease.

    def renewed(self, lease_end: float) -> None:
        self._lease_end = lease_end
        self._renew_shares()
        is_resumed = self._state.lapsed_term == self._replica.raft.term
        if self._guard is not None and (self._state.guard_has_accepted or is_resumed):
            self._deadlines.renewal_sent()
            self._guard.renew(lease_end)  # The tenure is prolonged once the guard acknowledges it.
        else:
            self._deadlines.prolong(lease_end)

    def _acknowledged(self, lease_end: float) -> None:
        assert self._guard is not None
        self._deadlines.renewal_acknowledged()
        if self._guard.lease_end > -math.inf:  # Otherwise only kept services have that lease.
            self._deadlines.prolong(lease_end)

    @property
    def _tenure_guard(self) -> Guard | None:
        """The guard, if it has accepted the current tenure."""
        return self._guard if self._state.guard_has_accepted else None

    @property
    def _enforced_lease_end(self) -> float:
        """The end of the lease as the guard knows it, if it takes part in the tenure."""
        if guard := self._tenure_guard:
            return guard.lease_end
        return self._lease_end

    @property
    def _budget(self) -> float:
        """The stop budget, in seconds."""
        return self._replica.raft.options.stop_budget

    # The gate before the shares.

    async def _open_shares(self, term: int) -> None:
        """Open the gate without waiting for a tenure.

        After a cut, a killed service may hang in `close` behind the gate, and the next tenure waits
        for that process. The fence keeps the gate shut if another node has had a tenure since.
        """
        await self._replica.inherited_state()
        self._informed_term = term
        self._renew_shares()

    def _renew_shares(self) -> None:
        """Like a virtual IP, the gate has most of the stop budget too."""
        if self._guard is not None and self._informed_term == self._replica.raft.term:
            self._guard.shares.renew(self._view(), self._lease_end + extension_of(self._budget))

    def _show_tenures_to_shares(self) -> None:
        if self._guard is not None and self._node.cluster_id:
            self._guard.shares.seen(self._view())

    def why_shares_are_blocked(self) -> str:
        return self._guard.shares.why_blocked() if self._guard else ""

    def _view(self) -> View:
        term = self._replica.raft.term
        tenure_term = self._replica.applier.machine.service_lease.term
        return View(self._node.cluster_id, epoch_of(term), term, tenure_term)

    # A planned stop.

    async def stand_down(self, reason: str) -> bool:
        term = self._replica.raft.term  # If the wait outlasts it, no later term must be stopped.
        with self.job_wait.begun(reason):
            await self.job_wait.until_over()
            return await self._stop_as_planned(term, reason)

    async def _stop_as_planned(self, term: int, reason: str) -> bool:
        was_serving = self.is_serving
        stop = self._state.plan_stop(term, reason)
        self._replica.raft.forbid_resumption()
        if self._state.lapsed_term and self._keeps_any:
            self._end_lapse(reason)  # There is no tenure that would stop the kept services.
            await self._await_fencing(self._clock.now())
        await self._state.wait_until_stopped()
        if was_serving or self.supervisor.all:
            return True
        stop.found_no_services = True
        return False

    def resign_when_stopped(self, successor: str | None = None) -> None:
        stop = self._state.planned_stop
        if stop is None:
            return
        stop.successor = successor or stop.successor
        stop.is_abandoned = bool(self.supervisor.all)
        if stop.is_abandoned and not self.is_serving:
            self._resign_after_stop()

    def _resign_after_stop(self) -> None:
        """Nobody else will pass the leadership on. An exit goes on all the same, so it is named."""
        exiting = causes.DaemonStopping()
        is_exit = self._stop_reason == str(exiting)
        assert self._state.planned_stop is not None
        successor = self._state.planned_stop.successor
        if successor not in followers.answering(self._replica.raft, self._clock.now()):
            successor = None
        self._replica.resign(exiting if is_exit else causes.StopCancelled(), successor)

    @property
    def resigns_when_stopped(self) -> bool:
        stop = self._state.planned_stop
        return stop is not None and stop.is_abandoned

    @property
    def _stop_reason(self) -> str:
        assert self._state.planned_stop is not None
        return self._state.planned_stop.reason or "planned"

    async def _release(self, tenure: Tenure) -> _End:
        """Commit that the services have stopped, once the guard finds nothing left of them."""
        await self._wait_for_syncs()  # The guard's tenure has to last, or the lease would end this.
        self._replica.hold_proposals(HOLD_SECONDS)
        if guard := self._tenure_guard:
            guard.end(self._stop_reason)
            await guard.over()
        await self._wait_for_syncs()  # A service that had to be killed has ended only now.
        if self._guard is not None and not self._guard.shares.are_settled:
            return _End.UNSYNCED
        # The lease may hold although nothing commits. Without `released`, a successor only waits.
        seconds = self._replica.raft.options.heartbeat_timeout
        with self._clock.deadline_scope(self._clock.now() + seconds):
            await self._commit(ReleaseTenure(tenure.term))
        return _End.RELEASED

    async def _wait_for_syncs(self) -> None:
        if self._guard is not None:
            await self._guard.shares.wait_for_syncs()

    # Ending.

    async def _finish(self, term: int, end: _End) -> None:
        """End the tenure, or let it lapse, and stop the services that still run."""
        if self._state.is_running:
            up = (ServiceState.STARTING, ServiceState.RUNNING)
            self._were_up = [each.name for each in self.supervisor.vital if each.state in up]
        if end in (_End.EXPIRED, _End.LAPSED) and self._has_lapsed(term):
            self._state.lapse(term)
        else:
            self._state.end()
        self._deadlines.close_scope()
        if end is _End.RELEASED:
            self._report_uptime()
        else:
            await self._stop_at_once(end.value)
        self._state.stopped()
        if self.resigns_when_stopped:
            self._resign_after_stop()

    async def _stop_at_once(self, reason: str) -> None:
        """Stop all services within the stop budget. The guard may have begun at the lease's end.

        After a lapse the guard keeps what it can, and this does not wait for those services.

        The services inside this process are fenced however late this runs, and whatever happens to
        their graceful stop. After a freeze, the event loop finds all deadlines expired at once.
        """
        now = self._clock.now()
        if self._guard is not None:
            if self._state.lapsed_term:
                self._guard.lapse(reason)
            else:
                self._guard.end(reason)
        self._report_uptime()
        try:
            with self._deadlines.inner_stop(now):
                await self.supervisor.stop_at_once(reason)
        finally:
            self.supervisor.fence()
        await self._await_fencing(now)

    async def _await_fencing(self, ended_at: float) -> None:
        """Wait until the guard has stopped what it does not keep, at most for the stop budget."""
        if self._guard is None:
            return
        with self._clock.deadline_scope(ended_at + self._budget) as timeout:
            timeout.shield = True
            await self._guard.over()
        left = [
            name
            for name, remains in self._guard.remains.items()
            if remains is Remains.SERVICE and not (self._keeps(name) or self._saves(name))
        ]
        if left:
            _log.error("fencing_failed", services=left)

    def superseded(self, node_id: str, term: int) -> None:
        if not self.is_serving:
            return
        now = self._clock.now()
        if now >= self._lease_end + self._budget / 2 and not self._keeps_any:
            return  # The lease's end has fenced the services already.
        if self._guard is not None:
            self._guard.end(f"{node_id} has a newer term", force=True)
        self._deadlines.stop_inner_by(now + UNWIND_SECONDS)
        _log.warning(
            "tenure_superseded",
            by=node_id,
            term=term,
            then="the services are fenced now, since another node may already run them",
            hint="check whether this machine was paused, as by a hypervisor",
        )

    # A lapse.

    def _has_lapsed(self, term: int) -> bool:
        """Return True if only the lease has ended the tenure, and not, say, the node's exit."""
        if self._state.planned_stop is not None or not self._may_lead(term):
            return False
        if self._replica.raft.lapse is not None or self._deadlines.has_expired:
            return True
        # The guard's lease can end before Raft's, and before the tenure has a scope.
        return self._guard is None or self._clock.now() >= self._guard.lease_end

    def _may_lead(self, term: int) -> bool:
        """Return True if this node leads `term`, or may yet resume it."""
        raft = self._replica.raft
        return raft.term == term and (raft.leader is not None or raft.lapse is not None)

    def _keeps(self, name: str) -> bool:
        return self._guard is not None and name in self._guard.kept

    def _saves(self, name: str) -> bool:
        return self._guard is not None and self._guard.saving.is_in_time(name)

    @property
    def _keeps_any(self) -> bool:
        return self._guard is not None and bool(self._guard.kept)

    def _end_lapse_with_term(self) -> None:
        term = self._state.lapsed_term
        if term and not self._may_lead(term):
            self._end_lapse(TERM_IS_OVER)
            self._has_lost_term = True
        if self._replica.raft.leader_id not in (None, self._node.node_id):
            self._has_lost_term = False

    def _end_lapse(self, reason: str) -> None:
        """Have the guard stop the kept services, and refuse their term from now on."""
        self._state.give_up()
        if self._guard is not None:
            self._guard.end(reason)

    # Reloads, and the requests of operators.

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
        stop = self._state.planned_stop
        stays_stopped = stop is not None and stop.found_no_services and stop.term == raft.term
        if configs and raft.leader is not None and stays_stopped:
            self._replica.resign(causes.ServicesAdded())

    def add_guard(self, guard: Guard) -> None:
        """Take the daemon's first guard. It joins a running tenure, whose services go on."""
        assert self._guard is None
        self._guard = guard
        self._observe(guard)
        self._guard_added.set()

    async def settle(self, name: str) -> None:
        await self._settle_here(name)
        if name in self._node.member_health.placement.stopped:
            await self._health.data.until_saved(name)

    async def _settle_here(self, name: str) -> None:
        supervisor = self.supervisor
        config = supervisor.find(name).service.config
        started_by = self._clock.now() + config.start_timeout
        start_seconds = kind_of(config).before_start_seconds + config.start_timeout
        stop_seconds = sum(map(supervisor.stop_seconds, supervisor.with_dependents(name)))
        seconds = min(stop_seconds + start_seconds, SETTLE_SECONDS)
        with self._clock.deadline_scope(self._clock.now() + seconds):
            # A reload may replace the service meanwhile.
            while self.is_serving and not (each := supervisor.shown(name)).is_as_wanted:
                if each.is_wanted and supervisor.is_paused(each):
                    return  # It starts on the next leader.
                if each.state is ServiceState.WAITING and self._clock.now() > started_by:
                    return  # The rest of the time is for a stop or a start that is under way.
                await sleep(self._clock, POLL_SECONDS)

    def saving_obstacle(self, name: str, directories: Iterable[str]) -> str:
        return self._guard.saving.obstacle(name, directories) if self._guard else ""

    async def end_saving(self, names: Collection[str], *, forbids: bool) -> None:
        if self._guard is None:
            return
        if forbids:
            await self._guard.saving.forbid(names)
        else:
            await self._guard.saving.wait_for(names)

    def job_timeouts(self, name: str) -> int:
        return self._job_timeouts[name]

    def restart(self, name: str) -> None:
        if self._state.is_running and self._state.planned_stop is not None:
            raise ServiceFailed(
                f"{self.supervisor.find(name).name} is not restarted, because this node is "
                "stopping its services",
                hint="it starts again with the next leader; see nefia service list",
            )
        self.supervisor.restart(name)

    async def reload(self, name: str) -> str | None:
        return await self.supervisor.reload(name)

    # Status.

    @property
    def is_serving(self) -> bool:
        return not self._state.is_stopped or bool(self.supervisor.kept)

    @property
    def are_jobs_finishing(self) -> bool:
        is_awaited = any(each.awaits_jobs for each in self.supervisor.status())
        return is_awaited and self._state.planned_stop is None

    @property
    def has_tenure(self) -> bool:
        return self._state.is_running or not self.supervisor.all

    @property
    def has_no_failure(self) -> bool:
        return self.supervisor.has_no_failure

    @property
    def is_held(self) -> bool:
        return bool(self._hold())

    @property
    def is_cheap_to_move(self) -> bool:
        started = (each for each in self.supervisor.all if each.phase in STARTED)
        return all(kind_of(each.service.config).is_cheap_to_move for each in started)

    def pinned_here(self) -> list[str]:
        return self._health.data.pinned_here()

    async def shares_on_own_disk(self) -> list[str]:
        return await self._health.data.shares_on_own_disk()

    def running_seconds(self, name: str) -> float:
        for each in self.supervisor.all:
            if each.name == name and each.state is ServiceState.RUNNING:
                return self._clock.now() - each.since
        return 0.0

    def has_passed_check(self, name: str, since: float) -> bool:
        return self._health.has_passed_since(name, since)

    async def attendance(self, since: float, deadline: float) -> list[Attendance]:
        tunnels = [it.service for it in self.supervisor.all if isinstance(it.service, CallsDevices)]
        counts = [await each.attendance(since, deadline) for each in tunnels]
        return [each for each in counts if each is not None]

    def _unconfined(self) -> list[WritesAnywhere]:
        return [it.service for it in self.supervisor.all if isinstance(it.service, WritesAnywhere)]

    def has_undeclared_data(self) -> bool:
        return any(each.has_undeclared_data() for each in self._unconfined())

    async def undeclared_data(self) -> DataUndeclared | None:
        for each in self._unconfined():
            if fault := await each.undeclared_data():
                return fault
        return None

    async def try_stops(self, names: Container[str] | None = None) -> bool:
        has_restarted = False
        for each in [it for it in self.supervisor.all if names is None or it.name in names]:
            if isinstance(each.service, WritesAnywhere) and await each.service.needs_a_stop():
                with suppress(NefiaError):  # It does not run, or a reload has removed it.
                    self.supervisor.restart(each.name, TO_SEE_IT_SAVE)
                    has_restarted = True
                    await self.settle(each.name)
        return has_restarted

    def view(self, name: str) -> ServiceStatus:
        self.supervisor.find(name)
        return next(each for each in self.status() if each.name == name)

    def status(self) -> list[ServiceStatus]:
        shown = self.supervisor.status()
        unfenced = self.unfenced()
        inner = {
            each.name: each.service.config for each in self.supervisor.all if not each.is_external
        }
        for each in shown:
            # The guard's client describes the fencing of the other services.
            if each.detail is not None and (config := inner.get(each.name)):
                each.detail = fencing_status.describe(
                    each.kind, kind_of(config).fences, each.detail, FencingSupport(), self._budget
                )
            if each.state == "running" and (error := self._health.check_error(each.name)):
                each.waits_for = check_says(error)
            if self._turn.waits_for and each.state != "running":
                each.error = self._turn.waits_for
            if self._guard is not None and each.name in unfenced:
                failure = FencingFailed(unfenced, self._guard.why_missing or STILL_THERE)
                each.error = str(failure)
                each.detail = ServiceDetail().with_remarks(failure)
        return shown

    def unfenced(self, seconds: float = 0.0) -> list[str]:
        remains = self._guard.remains if self._guard else {}
        due = self._clock.now() - self._budget - seconds
        late = (name for name, since in self.supervisor.lingering if since <= due)
        late = (name for name in late if not self._saves(name))
        return [name for name in dict.fromkeys(late) if remains.get(name) is Remains.SERVICE]

    # Reports to the cluster.

    def _on_phase_change(self, each: Supervised) -> None:
        # During a downtime, only a failure or the end is news. That keeps a long start linear.
        is_up = self._node.member_health.own.serving_term
        if is_up or each.has_failed or self.supervisor.all_serve:
            self._report_uptime()
        if self.job_wait.state is State.AWAITING_JOBS:
            self._workers.notify()
        if self.supervisor.has_left_last(each):
            self._replica.hold_proposals(HOLD_SECONDS)  # Its event can share the entry `released`.

    def _on_jobs_timeout(self, worker: Supervised) -> None:
        self._reports.jobs_timed_out(worker)
        self.job_wait.timed_out.add(worker.name)
        self._job_timeouts[worker.name] += 1

    def _note_interruption(self) -> None:
        """Count a lapse that has stopped a vital service, if no other node has led since.

        This node has then resumed its term, or has won a new one.
        """
        leader = self._replica.raft.leader
        if leader is None:
            return
        if self._has_lost_term:
            has_stopped_any = bool(self._were_up)
        elif leader.lapse and self._state.lapsed_term:
            has_stopped_any = not all(self._keeps(name) for name in self._were_up)
        else:
            has_stopped_any = False
        self._has_lost_term = False
        if has_stopped_any:
            self._replica.lease_monitor.note_interruption(self._clock.now(), leader.term_start)

    def _report_uptime(self) -> None:
        """Report whether the vital services are up. A failover's downtime is measured by this."""
        wanted = [each for each in self.supervisor.vital if each.is_wanted]
        are_kept = bool(wanted) and all(self._keeps(each.name) for each in wanted)
        may_run = self._state.is_running or are_kept
        if may_run and self._state.planned_stop is None and self.supervisor.all_serve:
            self._node.failovers.services_up()
            return
        at_latest = self._lease_end  # This process may have been frozen since.
        if all(kind_of(each.service.config).is_kept for each in wanted):
            at_latest += extension_of(self._budget)
        since = min(self._clock.now(), at_latest)
        # A paused worker is not restarted, so its old failure would pass for a new one.
        failed = [it.name for it in wanted if it.has_failed and not self.supervisor.is_paused(it)]
        self._node.failovers.services_down(since, failed=failed)
