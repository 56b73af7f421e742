"""Starts services in order, keeps them running, and stops them in reverse order.

Each service is in one phase, and `phases` has the table of their transitions. Read that first. Four
methods here then decide everything:

* `_work` is what a service's own task does in each phase. Its result is the next event.
* `_next_step` says why a waiting service does not start yet.
* `advance` gives the services their turns: first to stop, and then to start.
* `_take` follows the table, and cancels the work of the old phase.

`start_order` says whose turn it is to start. A service that is not *vital*, such as the portal,
starts last, wherever it is listed. A *companion* is not in nefia.yaml: a feature adds it to another
service. It starts as soon as that service runs, and holds up no other. It is not vital, but its
failures move the services too. A *dependent* declares a directory of an earlier service, and
restarts with that one (`dependents`).

Two things can block a start. An *obstacle*, such as an interface that is down, concerns one
service. A *hold*, such as a pushed configuration that is not installed yet, concerns all.

A failed service is retried here. Its `on_failure` also says when the services move to another node:
by default at the third failure in a row (`reports`).

A switchover or the daemon's exit has two steps. First `pause_workers` lets the workers finish their
jobs, while all else goes on. Then `stop` has the services leave in turn. That second step begins
early if a failure moves the services, or if a virtual IP or tunnel fails at all (`workers`).

A reload may replace the list at any time. The services that it removes are *outgoing*: they are
looked after until their turn to leave, and the new services start after that. A service whose files
have changed is replaced in the same way, unless it can reload them (`reload`). A push stops those
services first, and only then changes their files (`switch`).
"""

from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial

import structlog
import trio
from attrs import evolve

from nefia.api.services import ServiceStatus
from nefia.base import race
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NotFound, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.queue_worker import job_seconds, planned_stop_seconds, queues_worked_by
from nefia.services import phases
from nefia.services.consoles import Consoles
from nefia.services.dependents import holds_up_dependents
from nefia.services.interface import (
    BatchEnded,
    HealthSource,
    Interruptible,
    Migrates,
    Service,
    ServiceState,
    Tenure,
)
from nefia.services.kinds import kind_of
from nefia.services.phases import OPERATOR_RESTARTS, OPERATOR_STOPS, Event, Phase
from nefia.services.reload import Reload
from nefia.services.start_order import StartOrder
from nefia.services.supervised import Files, Supervised, check_says, graph_of_supervised
from nefia.services.switch import Switch
from nefia.state.cluster.placement import AUTO_FAILURES

FIRST_RETRY_SECONDS = 0.5
MAX_RETRY_SECONDS = 30.0
GUARD_SECONDS = 0.5
"""The guard enforces the same `start_timeout` and gives a better error, so it gets this much
longer."""
CHECK_AGAIN_SECONDS = 0.1
"""The pause between health checks while a service starts."""
OBSTACLE_SECONDS = 0.2
"""The pause between checks of an obstacle that keeps a service from starting."""
HOLD_SECONDS = 0.05
"""The pause between checks of a hold on all services, which usually ends within moments."""
STABLE_SECONDS = 30.0
"""After running for this long, a service's back-off is reset."""
RECONFIGURED = "the configuration has changed"
_AT_WORK = (Phase.STARTING, Phase.RUNNING, Phase.BETWEEN_BATCHES)

_log = structlog.get_logger("nefia.services")


class Supervisor:
    """Runs the services of this node, in order.

    `memories(name)` returns the values that a service stored in earlier tenures. `on_failure` is
    called at each failure, before the phase changes. `on_phase_change` follows every transition,
    and `on_state_change` those that status shows. `on_jobs_timeout` gets a worker whose jobs have
    outlasted its `stop_timeout`. While `hold` returns a reason, no service starts.
    `remains(name)` and `keeps(name)` say whether the guard still finds parts of a service, and
    whether it keeps the service after a lapse. Call `note_remains` when one of these two changes.
    """

    def __init__(
        self,
        services: Sequence[Service],
        clock: NodeClock,
        *,
        memories: Callable[[str], dict[str, str]],
        on_failure: Callable[[Supervised], None],
        on_phase_change: Callable[[Supervised], None],
        on_state_change: Callable[[Supervised], None],
        on_jobs_timeout: Callable[[Supervised], None],
        health: HealthSource,
        hold: Callable[[], str],
        remains: Callable[[str], bool],
        keeps: Callable[[str], bool],
    ) -> None:
        self.all = [Supervised(service, since=clock.now()) for service in services]
        self.all.sort(key=lambda each: not each.is_vital)
        self._removed: list[Supervised] = []
        """The services that a reload has taken out of `all`, until nothing is left of them."""
        self._to_start = StartOrder(health.versions.is_changed)
        self._graph = graph_of_supervised(self.all)
        self._to_stop: list[Supervised] = []
        """The services that have to leave, in order. The first has its turn."""
        self._reload = Reload(self, clock)
        self.switch = Switch(self, clock)
        self.consoles = Consoles(clock, health.data, lambda name: self._hold_of(self.find(name)))
        self._advanced = trio.Event()
        """Set and replaced when one of those two queues may have changed."""
        self._changed = trio.Event()
        """Set and replaced when a service has changed its phase, or nothing is left of it."""
        self._running: tuple[trio.Nursery, Tenure] | None = None
        """The nursery for the services' tasks and their tenure, while `run` runs."""
        self._pause_reason: str | None = None
        """Set while the workers may take no new job, because a planned stop is to follow."""
        self._stop_reason: str | None = None
        """Set once that stop has begun."""
        self._all_have_run = False
        """All vital services have been as the operator wants them at some time in this tenure."""
        self._clock = clock
        self._memories = memories
        self._on_failure = on_failure
        self._on_phase_change = on_phase_change
        self._on_state_change = on_state_change
        self._on_jobs_timeout = on_jobs_timeout
        self._health = health
        self._hold = hold
        self._remains = remains
        self._keeps = keeps

    # The work of each phase.

    async def _supervise(self, each: Supervised, tenure: Tenure) -> None:
        """Be the task of one service, until it has left."""
        while each.phase is not Phase.IDLE:
            with trio.CancelScope() as each.activity:
                await trio.lowlevel.checkpoint_if_cancelled()
                event = await self._work(each, tenure)
                if not each.activity.cancel_called:  # Otherwise a request has come first.
                    self._take(each, event)
                    self._reconsider(each)
                    self.advance()

    async def _work(self, each: Supervised, tenure: Tenure) -> Event:
        match each.phase:
            case Phase.STARTING:
                return await self._start(each, tenure)
            case Phase.RUNNING | Phase.KEPT:
                return await self._watch(each, tenure)
            case Phase.BETWEEN_BATCHES:
                await self._stop(each)
                may_start = self._next_step(each) is Event.START
                return await self._start(each, tenure) if may_start else Event.GONE
            case Phase.FAILED | Phase.FINISHING_JOBS:
                await self._stop(each)
                return Event.GONE
            case Phase.STOPPING | Phase.LEAVING:
                await self._until_dependents_stop(each)
                await self._stop(each)
                return Event.GONE
            case Phase.BACKING_OFF:
                doublings = min(each.failures - 1, 16)
                await sleep(self._clock, min(FIRST_RETRY_SECONDS * 2**doublings, MAX_RETRY_SECONDS))
                await self._health.versions.until_judged(each.name)
                return Event.RETRY
            case Phase.BLOCKED:
                await sleep(self._clock, HOLD_SECONDS if self._hold_of(each) else OBSTACLE_SECONDS)
                return self._next_step(each)
            case _:  # Whoever ends the reason for any other wait calls `_reconsider`.
                await trio.sleep_forever()
                raise AssertionError

    async def _start(self, each: Supervised, tenure: Tenure) -> Event:
        """Try once to start the service, unless its data is not here, or goes meanwhile."""
        each.stop_reason = ""
        each.files = Files.CURRENT
        await self._until_dependents_stop(each)
        if self._health.data.has_data(each.name):
            if obstacle := await self._health.data.examine(each.name):
                each.error = obstacle
                return Event.BLOCK
            await trio.lowlevel.checkpoint_if_cancelled()
        why_data_lost = partial(self._health.data.why_lost, each.name)
        tenure = evolve(tenure, memory=self._memories(each.name), why_data_lost=why_data_lost)
        is_newest = not self.switch.restarts_on_old_files(each)
        if is_newest and (end := await self._migrate(each, tenure)):
            return end
        await self._health.data.note_local_directories(each.name)
        if is_newest and (obstacle := await self._health.versions.clearance(each.service.config)):
            each.error = obstacle
            return Event.BLOCK
        each.check_error = ""
        began = self._clock.now()
        error = await self._while_data_stays(each, partial(self._attempt, each, tenure))
        if not error:
            return Event.READY
        if not each.check_error:
            return await self._end_failed_start(each, error)
        error += f"; {check_says(each.check_error)}"
        is_excused = self._health.versions.excuses_check(each.name, began, is_start=True)
        return await self._end_failed_start(each, error, is_excused=is_excused)

    async def _while_data_stays(self, each: Supervised, step: Callable[[], Awaitable[str]]) -> str:
        """Return the error of a step of the start, or end that step if the service's data goes."""
        if not self._health.data.has_data(each.name):
            return await step()
        return await race.first(step, partial(self._health.data.until_lost, each.name))

    async def _attempt(self, each: Supervised, tenure: Tenure) -> str:
        """Start the service, and repeat its check until that passes. Return the error, or ""."""
        config = each.service.config

        async def check_passes() -> None:
            while each.check_error:
                await sleep(self._clock, CHECK_AGAIN_SECONDS)
                each.check_error = await self._health.check(config, tenure)

        async def until_ready() -> None:
            each.check_error = await self._health.check(config, tenure)
            if each.check_error and (ended := await race.first(each.service.failed, check_passes)):
                raise ended

        seconds = config.start_timeout + (GUARD_SECONDS if each.is_external else 0)
        before = kind_of(config).before_start_seconds
        with self._clock.deadline_scope(self._clock.now() + before + seconds):
            try:
                await each.service.start(tenure)
                # The checks do not inherit the time that `before_start` has left over.
                with self._clock.deadline_scope(self._clock.now() + seconds):
                    await until_ready()
                    return ""
            except ServiceFailed as failure:
                return failure.message
        return f"not ready within its start_timeout of {config.start_timeout:g} s"

    async def _migrate(self, each: Supervised, tenure: Tenure) -> Event | None:
        """Run the service's migration if one is due. Return None if the start may go on."""
        versions = self._health.versions
        seconds = kind_of(each.service.config).migrate_seconds
        version = versions.migration_due(each.name) if seconds else None
        each.awaits_migration = False
        if version is None or not isinstance(each.service, Migrates):
            return None
        if self._hold_of(each):  # The files are not those of that version yet.
            return Event.BLOCK
        if not await versions.note_migration(each.name, version, only_begins=True):
            return Event.BLOCK
        each.awaits_migration = True
        self.advance()
        migrate = each.service.migrate

        async def migration() -> str:
            with self._clock.deadline_scope(self._clock.now() + seconds + GUARD_SECONDS):
                try:
                    await migrate(tenure)
                except ServiceFailed as failure:
                    return failure.message
                return await tenure.why_data_lost()  # A run on the empty mount point is no success.
            return f"migrate has not ended within its migrate_timeout of {seconds:g} s"

        if error := await self._while_data_stays(each, migration):
            return await self._end_failed_start(each, error)
        if not await versions.note_migration(each.name, version):
            return Event.BLOCK  # The next version may have a migration of its own.
        each.awaits_migration = False
        return None

    async def _end_failed_start(
        self, each: Supervised, error: str, *, is_excused: bool = False
    ) -> Event:
        """A start that `is_excused` lets the later services go first, and counts for nothing."""
        await trio.lowlevel.checkpoint_if_cancelled()
        each.service.fence()
        if each.files is Files.STALE and each.phase is Phase.STARTING:
            # A reload has overtaken this start, so the failure may be the former version's.
            each.stop_reason = RECONFIGURED
            return Event.STOP
        if is_excused:
            each.error = error
            each.has_failed = True
            each.stop_reason = "it did not start"
            return Event.FAIL
        return self._fail(each, error, stop_reason="it did not start")

    async def _watch(self, each: Supervised, tenure: Tenure) -> Event:
        """Wait until the running service ends by itself, or its check finds it broken."""

        async def broken() -> ServiceFailed:
            reason = await self._health.failure(each.service.config, tenure)
            each.service.fence()  # A broken service gets no graceful stop.
            return ServiceFailed(f"{each.name} does not work: {reason}")

        async def shut_out() -> ServiceFailed:
            """It gets a graceful stop, since it may have other data to save."""
            reason = await self._health.data.until_local_replaced(each.name)
            return ServiceFailed(f"{each.name} does not work: {reason}")

        if each.stop_reason:  # It was asked while it was kept; see `_ask_to_stop`.
            return Event.STOP
        if each.files is Files.STALE:
            await self._reload.compare_running(each)
        failure = await race.first(each.service.failed, broken, shut_out)
        await trio.lowlevel.checkpoint_if_cancelled()
        if isinstance(failure, BatchEnded):
            _log.info("batch_ended", service=each.name)
            each.failures = 0
            each.stop_reason = "its batch has ended"
            return Event.END_BATCH
        if self._clock.now() - each.since > STABLE_SECONDS:
            each.failures = 0
        return self._fail(each, failure.message, stop_reason="it has failed")

    def _fail(self, each: Supervised, error: str, *, stop_reason: str) -> Event:
        error += kind_of(each.service.config).failure_hint(error)
        each.error = error
        each.failures += 1
        each.has_failed = True
        each.stop_reason = stop_reason
        _log.warning("service_failed", service=each.name, error=error, failures=each.failures)
        self._on_failure(each)
        return Event.FAIL

    async def _stop(self, each: Supervised) -> None:
        """Stop the service gracefully, and fence it if that takes longer than `stop_timeout`."""
        seconds = planned_stop_seconds(each.service.config)
        began = self._clock.now()
        with self._clock.deadline_scope(began + seconds) as timeout:
            await each.service.stop(each.stop_reason)
        is_late = timeout.cancelled_caught or (
            self._clock.now() >= began + job_seconds(each.service.config)
        )
        if is_late and each.phase is Phase.FINISHING_JOBS:
            self._on_jobs_timeout(each)
        if timeout.cancelled_caught:
            _log.warning("service_fenced", service=each.name, after_seconds=seconds)
            each.service.fence()
        self._note_lingering(each)

    async def _until_dependents_stop(self, provider: Supervised) -> None:
        """A worker is not awaited, since its jobs may take minutes, which would be downtime."""

        def is_awaited(each: Supervised) -> bool:
            is_dependent = provider.name in self._graph.providers.get(each.name, ())
            return is_dependent and not each.is_worker and each.phase in phases.STARTED

        while self._graph.providers and any(map(is_awaited, self._active)):
            await self._advanced.wait()

    # Who waits, and whose turn it is.

    def _next_step(self, each: Supervised) -> Event:
        """Return what a waiting service is to do now. The first case that applies decides."""
        if each.is_worker and each in self._removed:
            return Event.LEAVE
        if not each.is_wanted:
            each.error = ""
            return Event.DISABLE
        if self.is_paused(each) or (each.is_worker and self.switch.pauses(each)):
            return Event.PAUSE
        if self._follows_jobs(each):
            return Event.HOLD_FOR_JOBS
        if self._awaits_turn(each):
            return Event.QUEUE
        if self._hold_of(each):
            return Event.BLOCK
        if self._is_name_taken(each):  # The guard goes by names.
            return Event.BLOCK
        if each.companion_of and each.companion_of.state is not ServiceState.RUNNING:
            return Event.BLOCK
        health = self._health
        if obstacle := health.obstacle(each.service.config) or health.data.obstacle(each.name):
            each.error = obstacle
            return Event.BLOCK
        if self._missing_provider(each):
            return Event.BLOCK
        return Event.START

    def _hold_of(self, each: Supervised) -> str:
        if self.switch.restarts_on_old_files(each):
            return ""
        return self._hold() or self.switch.hold(each)

    def _missing_provider(self, each: Supervised) -> Supervised | None:
        names = self._graph.providers.get(each.name, ())
        providers = (self._in_force(self.find(name)) for name in names)
        return next(filter(holds_up_dependents, providers), None)

    def _awaits_turn(self, each: Supervised) -> bool:
        """Only a service's first start has a turn. A restart waits for no other service.

        It waits only until a reload has looked at its files, since new ones need a turn again.
        """
        if each.has_run and self._reload.is_comparing and each.files is not Files.CURRENT:
            return True
        if each.has_run or each not in self._to_start:
            return False
        return not self._has_turn(each)

    def _has_turn(self, each: Supervised) -> bool:
        if self._to_stop or self._reload.is_comparing:
            return False
        return self._to_start.has_turn(each)

    def _follows_jobs(self, each: Supervised) -> bool:
        """Return whether a new service must wait for the jobs of a worker that a reload removed.

        A new worker must, since it may be the old one under another name. So must a service that
        takes the old one's name.
        """
        busy = [worker.name for worker in self._removed if worker.may_have_jobs]
        if not busy or each.has_run:
            return False
        if each.is_worker or each.name in busy:
            return True
        return each in self._to_start and self._outgoing_serve_on

    @property
    def _outgoing(self) -> list[Supervised]:
        """The removed services that have yet to leave. Workers are not among them."""
        return [it for it in self._removed if it.phase is not Phase.IDLE and not it.is_worker]

    @property
    def _outgoing_serve_on(self) -> bool:
        """True while the outgoing services stay, because a removed worker's jobs may need them.

        That lasts only while all of them run. Otherwise their replacements must not wait.
        """
        if self._to_stop or not self._all_have_run:
            return False
        has_jobs = any(each.may_have_jobs for each in self._removed)
        return has_jobs and {each.phase for each in self._outgoing} == {Phase.RUNNING}

    def advance(self) -> None:
        """Give out the turns that are due. This follows every event that may end a wait."""
        if not self._running:
            return
        self._stop_in_turn()
        self._stop_dependents()
        if any(each.is_worker for each in self._removed):
            for each in self.all:  # Whether they follow its jobs may have changed.
                self._reconsider(each)
        self._forget_removed()
        if not self._to_stop and not self._outgoing:
            self._start_in_turn()
        self._advanced.set()
        self._advanced = trio.Event()

    def _stop_in_turn(self) -> None:
        """Have the next service leave, once the one before it is gone."""
        if not self._to_stop and not self._outgoing_serve_on and not self._reload.is_comparing:
            self._to_stop = self._outgoing
        while self._to_stop:
            first, *others = self._to_stop
            self._leave(first)
            if first.phase is not Phase.IDLE:
                return
            self._to_stop = others or self._outgoing  # Another reload may have come meanwhile.

    def _stop_dependents(self) -> None:
        """Stop each service whose provider has failed, or is about to stop or start."""
        for each in self._active if self._graph.providers else ():
            if each.phase in _AT_WORK and (provider := self._missing_provider(each)):
                self._ask_to_stop(each, f"it restarts with {provider.name}")

    def _start_in_turn(self) -> None:
        """Let the next service start, once the one before it runs, fails or has a reason not to."""
        for each in self._to_start.turns():
            self._reconsider(each)
            if self._reload.is_comparing or each.awaits_files:
                return
            if each.phase is Phase.BLOCKED and self._hold_of(each):
                return  # Unlike an obstacle, a hold keeps the order.
            if each.phase in phases.LET_LATER_ONES_START or each.companion_of:
                self._to_start.leave(each)

    def _reconsider(self, each: Supervised) -> None:
        if self._running and each.phase in phases.WAITING:
            self._take(each, self._next_step(each))

    def reconsider_all(self) -> None:
        for each in self.all:
            self._reconsider(each)
        self.advance()

    def _leave(self, each: Supervised) -> None:
        if each.phase is not Phase.LEAVING:
            each.stop_reason = self._stop_reason or RECONFIGURED
            self._take(each, Event.LEAVE)

    def _ask_to_stop(self, each: Supervised, reason: str) -> None:
        """Stop the service now, or end its back-off. `_next_step` says whether it starts again."""
        each.stop_reason = reason
        if each.phase is Phase.KEPT:
            each.activity.cancel()  # It may have no task yet, and must count as kept until then.
        else:
            self._take(each, Event.FINISH_JOBS if each.may_have_jobs else Event.STOP)
            self._reconsider(each)

    def _take(self, each: Supervised, event: Event) -> None:
        """Follow the table. This is the only place where a phase changes."""
        phase = phases.after(each.phase, event)
        if phase is each.phase:
            return
        before = each.state
        each.phase = phase
        each.activity.cancel()
        if phase is Phase.RUNNING:
            each.has_run = True
            each.has_failed = False
        elif event is Event.END:
            self._note_lingering(each)
        self._report(each, before)

    def _report(self, each: Supervised, before: ServiceState) -> None:
        if self._running and self._stop_reason is None and self.all_run:
            self._all_have_run = True
        if each.state is not before:
            each.since = self._clock.now()
            if not self._is_name_taken(each):
                _log.info("service_" + each.state.value, service=each.name, term=each.term)
                self._on_state_change(each)
        self._on_phase_change(each)
        self._changed.set()
        self._changed = trio.Event()

    # A tenure, from its beginning to its end.

    async def run(
        self, tenure: Tenure, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Start the services in order and keep them running, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._running = nursery, tenure
            self.consoles.tenure_begins(tenure)
            try:
                resumed = self._active
                for each in resumed:
                    self._take(each, Event.RESUME)
                    nursery.start_soon(self._supervise, each, tenure)
                self._enqueue([each for each in self.all if each not in resumed])
                self._all_have_run = self.all_run
                self.advance()
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._running = None
                self.consoles.tenure_ends()
                self.switch.tenure_ends()
                self._stop_reason = None
                self._all_have_run = False
                self._to_start = StartOrder(self._health.versions.is_changed)
                self._to_stop = []

    def _enqueue(self, services: Sequence[Supervised]) -> None:
        """Give idle services their tasks, and their places in the order of starts."""
        if not self._running or self._stop_reason is not None:
            return
        nursery, tenure = self._running
        self._to_start.line_up(services, self.all)
        for each in services:
            each.clear_record()
            each.term = tenure.term
            step = self._next_step(each)
            self._take(each, Event.QUEUE if step is Event.START else step)  # `advance` follows.
            nursery.start_soon(self._supervise, each, tenure)

    def pause_workers(self, reason: str) -> None:
        """Have all workers finish their jobs and stop, and start none until `resume_workers`."""
        self._pause_reason = reason
        for each in self.all:
            if each.is_worker:
                self._ask_to_stop(each, reason)
        self.advance()

    def resume_workers(self) -> None:
        """Let the workers start again. A worker that still has jobs finishes them first."""
        self._pause_reason = None
        self.reconsider_all()

    def is_paused(self, each: Supervised) -> bool:
        return self._pause_reason is not None and each.is_worker

    async def stop(self, reason: str) -> None:
        """Have all services leave: the workers at once, and then the others in reverse order.

        The jobs that still run now are interrupted. Any other service gets its whole
        `stop_timeout`, since it may be a database. `run` must go on until this returns.
        """
        await self.consoles.end_all(reason)  # One may use a volume that a service unmounts.
        if not self._running:  # The stop has come before the tenure could start anything.
            self.fence()
            return
        self._stop_reason = reason
        self._all_have_run = False
        self.switch.tenure_ends()
        services = [*self._removed, *reversed(self.all)]
        self._to_stop = sorted(services, key=lambda each: not each.is_worker)
        self.interrupt(services)
        while self._to_stop:
            await self._advanced.wait()

    def interrupt(self, services: Sequence[Supervised]) -> None:
        """Have the workers among these services give up their jobs, and leave."""
        reason = self._stop_reason or RECONFIGURED
        for each in services:
            if isinstance(each.service, Interruptible):
                if each.may_have_jobs:
                    _log.warning("workers_interrupted", service=each.name, reason=reason)
                    each.service.interrupt(reason)
                self._leave(each)
        self.advance()

    async def stop_at_once(self, reason: str) -> None:
        """Stop the services inside this process together, after a lost lease. `fence` must follow.

        The guard stops the external services, by the same deadlines.
        """
        async with trio.open_nursery() as nursery:
            for each in (*self._removed, *self.all):
                if not each.is_external and each.state is not ServiceState.STOPPED:
                    nursery.start_soon(each.service.stop, reason)

    def fence(self) -> None:
        """Fence the services inside this process, whatever their phase, and give all up.

        The exception are the running services that the guard keeps.
        """
        for each in (*self._removed, *self.all):
            is_kept = self._keeps(each.name)
            if is_kept and each.state is ServiceState.RUNNING:
                self._take(each, Event.KEEP)
                continue
            # The guard cannot tell that a service still waits for its check, or is about to stop.
            is_unready = each.phase in (Phase.STARTING, Phase.STOPPING, Phase.LEAVING)
            if (is_kept and is_unready) or not each.is_external:
                each.service.fence()
            self._take(each, Event.END)
        self._forget_removed()

    async def watch_kept(self, tenure: Tenure) -> None:
        """Watch the kept services until `run` takes over. They may be stopped, but not started."""
        async with trio.open_nursery() as nursery:
            for each in self.kept:
                nursery.start_soon(self._supervise, each, tenure)

    # What the guard still finds.

    def note_remains(self) -> None:
        """Update the services after `keeps` or `remains` has changed."""
        for each in (*self._removed, *self.all):
            if each.phase is Phase.KEPT and not self._keeps(each.name):
                self._take(each, Event.END)
            before = each.state
            if not self._remains(each.name):
                each.lingers_since = None
            elif before is ServiceState.STOPPED:
                self._note_lingering(each)
            if each.state is not before:
                self._report(each, before)
        self._forget_removed()

    def _note_lingering(self, each: Supervised) -> None:
        """Note if something remains of a service that should be gone now."""
        has_remains = self._remains(each.name) and not self._is_name_taken(each)
        if has_remains and each.lingers_since is None:
            each.lingers_since = self._clock.now()

    def _is_name_taken(self, each: Supervised) -> bool:
        """Return whether a removed service is still looked after under this one's name."""
        namesakes = (it for it in self._removed if it.name == each.name and it is not each)
        return any(other.phase is not Phase.IDLE for other in namesakes)

    def _forget_removed(self) -> None:
        self._removed = [
            each
            for each in self._removed
            if each.phase is not Phase.IDLE or each.lingers_since is not None
        ]

    # The requests of operators, and of `reports`.

    def want(self, stopped: Container[str]) -> None:
        """Keep exactly the services in `stopped` stopped, as operators have asked."""
        for each in (*self._removed, *self.all):
            main = each.companion_of or each
            is_wanted = each.name not in stopped and main.name not in stopped
            if each.is_wanted != is_wanted:
                each.is_wanted = is_wanted
                self._ask_to_stop(each, OPERATOR_RESTARTS if is_wanted else OPERATOR_STOPS)
                self.advance()

    def restart(self, name: str, reason: str = OPERATOR_RESTARTS) -> None:
        """Restart a service. If it waits for its next attempt, start it at once.

        Raises NotFound and ServiceFailed.
        """
        each = self._in_force(self.find(name))
        if not each.is_wanted:
            raise ServiceFailed(
                f"an operator has stopped {name}", hint=f"run nefia service start {name}"
            )
        if self.is_paused(each):
            raise ServiceFailed(
                f"{name} takes no new tasks here, because the services are about to move or stop",
                hint="it starts again with the next leader; see nefia service list",
            )
        if each.state is ServiceState.STOPPED:
            raise ServiceFailed(f"{name} does not run here: it is {each.state.value}")
        self._ask_to_stop(each, reason)
        self.advance()

    async def reload(self, name: str) -> str | None:
        """Reload a running service, as `Service.reload` does. Raises NotFound and ServiceFailed."""
        each = self.find(name)
        if each.state is not ServiceState.RUNNING:
            raise ServiceFailed(f"{name} does not run here: it is {each.state.value}")
        return await each.service.reload()

    # Reloads.

    def replace(
        self,
        configs: Sequence[ServiceConfig],
        make: Callable[[ServiceConfig], Service],
        stopped: Container[str],
    ) -> None:
        """Make `configs` the list of services, and begin to stop and start what has changed.

        A service that cannot adopt its new settings is replaced by a new one from `make`. For
        `stopped`, see `want`.

        Suppose that `ip`, `app` and the worker `jobs` run, and that the last two are changed.

        1. `ip` stays in `all`, beside a new `app` and a new `jobs`. The old two go to `_removed`.
        2. The old `jobs` is FINISHING_JOBS. Those may need the old `app`, so that stays RUNNING
           (`_outgoing_serve_on`). Both new services are HELD_FOR_JOBS.
        3. Once the jobs have ended, the old `app` is LEAVING, and the new services are QUEUED.
        4. Once it is gone, the new services start in order.

        If the old `app` fails during step 2, it is replaced at once, and only the new `jobs` waits
        on. If the old `jobs` had failed before the reload, there is no step 2, but the new one is
        BLOCKED until nothing is left of it.
        """
        self._note_positions()
        removed = {each.name: each for each in self.all}
        companions = self.companions
        added = []
        kept = []
        self.all = []
        for config in sorted(configs, key=lambda config: not config.is_vital):
            each = removed.get(config.name)
            if each is not None and each.service.adopt(config):
                del removed[config.name]
                kept.append(each)
            else:
                is_wanted = config.name not in stopped
                each = Supervised(make(config), since=self._clock.now(), is_wanted=is_wanted)
                added.append(each)
            self.all.append(each)
            self.all += [removed.pop(it.name) for it in companions if it.companion_of is each]
        self._reload.begin(kept)
        self._list_changed(added, [*removed.values()])

    def add_companion(self, service: Service, of: str, stopped: Container[str]) -> None:
        """Add a companion to the service `of`.

        It stays until `remove_companion`, or until that service is replaced.
        """
        main = self.find(of)
        each = Supervised(service, since=self._clock.now(), companion_of=main)
        self.all.insert(self.all.index(main) + 1, each)
        self.want(stopped)
        self._list_changed([each], [])

    def remove_companion(self, each: Supervised) -> None:
        self.all = [other for other in self.all if other is not each]
        self._list_changed([], [each])

    def _list_changed(self, added: Sequence[Supervised], removed: Sequence[Supervised]) -> None:
        """Removed workers begin to finish their jobs. The others leave when `advance` says so."""
        if added or removed:
            _log.info(
                "services_changed", new=[e.name for e in added], old=[e.name for e in removed]
            )
        self._graph = graph_of_supervised(self.all)
        self.consoles.end_those_of({each.name for each in removed})
        self._removed += reversed(removed)
        self._removed.sort(key=lambda each: each.position, reverse=True)
        for each in reversed(removed):
            self._to_start.leave(each)
            if each.phase in phases.WAITING:
                self._leave(each)
            elif each.is_worker:
                self._ask_to_stop(each, RECONFIGURED)
        self._forget_removed()
        self._enqueue(added)
        self.advance()

    def _note_positions(self) -> None:
        for position, each in enumerate(self.all):
            each.position = position

    async def refresh(self) -> None:
        """Make the services that `replace` has kept use their files as they are now."""
        await self._reload.compare()
        await self.consoles.compare_files()

    # What a reload and a switch have the supervisor do.

    def restart_in_order(self, services: Sequence[Supervised]) -> None:
        """Have services leave and start again, as if a reload had changed their settings."""
        replacements: dict[Supervised, Supervised] = {}
        for old in services:
            if self._running and old in self.all:
                now = self._clock.now()
                replacements[old] = Supervised(old.service, since=now, is_wanted=old.is_wanted)
            else:
                self.restart_afresh(old)
        if not replacements:
            return
        if not self._reload.is_comparing:  # Otherwise the order before the reload counts.
            self._note_positions()
        self.all[:] = [replacements.get(each, each) for each in self.all]
        for each in self.companions:
            if each.companion_of in replacements:
                each.companion_of = replacements[each.companion_of]
        self._list_changed([*replacements.values()], [*replacements])

    def restart_afresh(self, each: Supervised) -> None:
        each.failures = 0
        self._ask_to_stop(each, RECONFIGURED)
        self.advance()

    def finish_jobs_of(self, workers: Sequence[Supervised]) -> None:
        for each in workers:
            self._ask_to_stop(each, RECONFIGURED)
        self.advance()

    def run_in_turn(self, each: Supervised, work: Callable[[], Awaitable[None]]) -> None:
        """Give a running service a place in the order of starts, and do `work` in its turn."""

        async def run() -> None:
            while each in self._to_start and (self._outgoing or not self._has_turn(each)):
                await self._advanced.wait()
            await work()
            self.advance()

        assert self._running is not None
        self._to_start.line_up([each], self.all)
        self._running[0].start_soon(run)

    async def until_changed(self) -> None:
        await self._changed.wait()

    # What others ask. Nothing below changes anything.

    def find(self, name: str) -> Supervised:
        """Return the service with that name. Raises NotFound."""
        for each in self.all:
            if each.name == name:
                return each
        known = ", ".join(each.name for each in self.all) or "none"
        raise NotFound(f"no service is named {name}; there are: {known}")

    def has_left_last(self, each: Supervised) -> bool:
        """Return whether this service has just ended a planned stop of all services."""
        is_last = self._stop_reason is not None and self._to_stop[-1:] == [each]
        return is_last and each.phase is Phase.IDLE

    def _in_force(self, each: Supervised) -> Supervised:
        """Return the outgoing service that is still there under this one's name, or else this."""
        return next((other for other in self._outgoing if other.name == each.name), each)

    @property
    def _active(self) -> list[Supervised]:
        return [each for each in (*self._removed, *self.all) if each.phase is not Phase.IDLE]

    @property
    def removed(self) -> Sequence[Supervised]:
        return self._removed

    @property
    def is_running(self) -> bool:
        """True during a tenure."""
        return self._running is not None

    @property
    def may_start(self) -> bool:
        """True during a tenure, until its planned stop begins."""
        return self.is_running and self._stop_reason is None

    @property
    def kept(self) -> list[Supervised]:
        return [each for each in self._active if each.phase is Phase.KEPT]

    @property
    def vital(self) -> list[Supervised]:
        return [each for each in self.all if each.is_vital]

    @property
    def companions(self) -> list[Supervised]:
        return [each for each in self.all if each.companion_of]

    @property
    def lingering(self) -> list[tuple[str, float]]:
        """The names of the services that should be gone and are not, each with the time since."""
        services = (*self._removed, *self.all)
        return [(it.name, it.lingers_since) for it in services if it.lingers_since is not None]

    @property
    def may_have_jobs(self) -> bool:
        return any(each.may_have_jobs for each in self._active)

    @property
    def all_run(self) -> bool:
        # The last service starts last and stops first, so this is quick during a start or a stop.
        return all(each.is_as_wanted for each in reversed(self.all) if each.is_vital)

    @property
    def all_serve(self) -> bool:
        """Like `all_run`, but the wait for jobs counts too, since it is no downtime."""
        return all(each.serves for each in reversed(self.all) if each.is_vital)

    @property
    def has_no_failure(self) -> bool:
        """Like `all_serve`, but a service that was added or restarted counts until it fails."""
        if any(it.failures >= AUTO_FAILURES and not it.is_as_wanted for it in self.companions):
            return False
        return all(it.serves or (self._all_have_run and not it.failures) for it in self.vital)

    def is_started(self, name: str) -> bool:
        """True from the service's start until its stop is over, also if a reload has removed it."""
        return any(each.name == name and each.phase in phases.STARTED for each in self._active)

    async def until_passed(self, each: Supervised) -> None:
        """Wait until the service is ready, or is known not to be ready soon."""
        while self._to_start.is_due(each):
            await self._advanced.wait()

    def waiting_for(self, broken: Supervised) -> list[Supervised]:
        """Return the services that do not start because they need this one."""
        wanted = (each for each in self.vital if each.is_wanted)
        return [each for each in wanted if self._to_start.cause_of_wait(each) is broken]

    def why_not_launched(self, each: Supervised) -> str:
        """Name the broken service, if any, for which this one waits."""
        cause = self._held_up_by(each)
        if cause is None:
            return ""
        if each.phase is Phase.BLOCKED:
            return f"it waits for {cause.name}, with which it shares a directory"
        return f"it waits for {cause.name}"

    def _held_up_by(self, each: Supervised) -> Supervised | None:
        if each.phase is Phase.BLOCKED:
            return self._missing_provider(each)
        return self._to_start.cause_of_wait(each) if each.phase is Phase.QUEUED else None

    def status(self) -> list[ServiceStatus]:
        return [self._status_of(each) for each in self._shown().values()]

    def shown(self, name: str) -> Supervised:
        """Return the service that status shows under this name. Raises NotFound."""
        return self._shown()[self.find(name).name]

    def _shown(self) -> dict[str, Supervised]:
        """Return the services by name. One that a reload has replaced counts until it is gone.

        An outgoing service that an operator has stopped counts too, since its replacement cannot
        start before it has left. Of several replaced namesakes, only the oldest has ever started.
        """
        shown = {each.name: each for each in self.all}
        for each in self._removed:
            if each.state is not ServiceState.STOPPED or each in self._outgoing:
                shown[each.name] = each
        return shown

    def stop_seconds(self, name: str) -> float:
        """Return how long a planned stop may take. A replaced worker has its old `stop_timeout`."""
        namesakes = (it for it in (*self.all, *self._removed) if it.name == name)
        return max(planned_stop_seconds(it.service.config) for it in namesakes)

    def with_dependents(self, name: str) -> set[str]:
        """Return the names of the services that a stop of this one stops, with its own."""
        return {name, *self._graph.restarting_with([name])}

    def _status_of(self, each: Supervised) -> ServiceStatus:
        hold = self._hold_of(each) if each.phase is Phase.BLOCKED else ""
        cause = None if hold else self._held_up_by(each)
        return ServiceStatus(
            name=each.name,
            kind=each.service.config.kind,
            state=each.state.value,
            wanted=each.is_wanted,
            since_ms=round((self._clock.now() - each.since) * 1000),
            term=each.term or None,
            error=hold or each.error or self.why_not_launched(each) or None,
            # The old failures of a replaced service say nothing about the new configuration.
            failures=0 if each in self._removed else each.failures,
            stop_timeout_ms=round(self.stop_seconds(each.name) * 1000),
            awaits_jobs=each.awaits_jobs,
            waits_for=each.waits_for,
            held_up_by=cause.name if cause else "",
            queues=tuple(queues_worked_by(each.service.config)),
            detail=each.service.status() if each.state is ServiceState.RUNNING else None,
        )
