"""Starts services in order, keeps them running, and stops them in reverse order.

A service that is not ready holds up the later services, since they may need it. So a service that
is not *vital*, such as the portal, starts last, wherever it is listed. The list of services may
change at any time: the services that leave it are stopped before the new services start.

If the lease lapses for a moment, the guard leaves virtual IPs and tunnels in place. Such a *kept*
service stays running, and the next `run` goes on with it.

Two things can delay a start. An *obstacle*, such as an interface that is down, concerns one
service. A *hold*, such as a pushed configuration that is not installed yet, concerns all.

A *companion* is not in nefia.yaml: a feature adds it to another service. It starts as soon as that
service runs, and holds up no other. It is not vital, but its failures move the services too.

A queue worker's planned stop lasts as long as its jobs. So it takes place in the worker's own task,
while `run` goes on looking after all other services.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial

import structlog
import trio
from attrs import evolve

from nefia.api.services import ServiceStatus
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NotFound, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.queue_worker import planned_stop_seconds
from nefia.services import phases
from nefia.services.interface import HealthSource, Interruptible, Service, ServiceState, Tenure
from nefia.services.phases import Event, Phase
from nefia.services.supervised import Supervised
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
REFRESH_SECONDS = 10.0
"""How long a reload waits for the files of one service, since a disk may hang."""
STABLE_SECONDS = 30.0
"""After running for this long, a service's back-off is reset."""

_log = structlog.get_logger("nefia.services")


class Supervisor:
    """Runs the services of this node, in order.

    `memories(name)` returns the values that a service stored in earlier tenures. `on_state_change`
    is called at each change of state, and `on_failure` at each failure, before the state changes.
    While `hold` returns a reason, no service starts. While `remains(name)` is true, a service that
    was stopped or fenced is still `stopping`. While `keeps(name)` is true, `fence` leaves a
    running service alone. Call `note_remains` when one of these two changes.
    """

    def __init__(
        self,
        services: Sequence[Service],
        clock: NodeClock,
        memories: Callable[[str], dict[str, str]],
        on_state_change: Callable[[Supervised], None],
        on_failure: Callable[[Supervised], None],
        health: HealthSource,
        hold: Callable[[], str],
        remains: Callable[[str], bool],
        keeps: Callable[[str], bool],
    ) -> None:
        self.all = [Supervised(service, since=clock.now()) for service in services]
        self.all.sort(key=lambda each: not each.is_vital)
        self._removed: list[Supervised] = []
        """The services that have left `all` and have yet to stop, in the order of their stops."""
        self.lingering: dict[Supervised, float] = {}
        """The services that should be gone and are not, each with the time since when."""
        self._remains = remains
        self._keeps = keeps
        self._term = 0
        """The term of the tenure while `run` runs, and 0 otherwise."""
        self._until_replaced = trio.CancelScope()
        """Cancelling this scope makes `run` look at the list of services again."""
        self._pause_reason: str | None = None
        """Set while the workers may take no new task, because a planned stop is to follow."""
        self._all_have_run = False
        """All vital services have been as the operator wants them at some time in this tenure."""
        self._on_failure = on_failure
        self._health = health
        self._hold = hold
        self._clock = clock
        self._memories = memories
        self._on_state_change = on_state_change

    def status(self) -> list[ServiceStatus]:
        now = self._clock.now()
        names = {each.name for each in self.all}
        leaving = (*self._removed, *self.lingering)
        removed = {each.name: each for each in leaving if each.name not in names}
        return [
            ServiceStatus(
                name=each.name,
                kind=each.service.config.kind,
                state=each.state.value,
                wanted=each.is_wanted,
                since_ms=round((now - each.since) * 1000),
                term=each.term or None,
                error=each.error or self.why_not_launched(each) or None,
                failures=each.failures,
                stop_timeout_ms=round(self._stop_seconds(each) * 1000),
                awaits_jobs=self._awaits_jobs(each),
                detail=each.service.status() if each.state is ServiceState.RUNNING else None,
            )
            for each in (*map(self._in_force, self.all), *removed.values())
        ]

    def disagreements(self) -> list[str]:
        """Return where the phases say something else than the flags."""
        found = []
        for each in (*self._removed, *self.all):
            if phases.STATES[each.phase] is not each.state and each not in self.lingering:
                found.append(f"{each.name} is {each.phase.name}, but {each.state.value}")
            if (each.phase is Phase.KEPT) != each.is_kept:
                found.append(f"{each.name} is {each.phase.name}, but is_kept is {each.is_kept}")
            has_jobs = each.is_worker and each.phase in phases.MAY_HAVE_JOBS
            if each.phase is not Phase.LEAVING and has_jobs != each.may_have_jobs:
                found.append(f"{each.name} is {each.phase.name}, but may_have_jobs differs")
            if each.phase in phases.AWAITING_JOBS[:2] and self._term and each.failures < 3:
                if not self._awaits_jobs(each) and (self._pause_reason or each.is_in_planned_stop):
                    found.append(f"{each.name} is {each.phase.name}, but awaits no jobs")
        return found

    def why_not_launched(self, each: Supervised) -> str:
        """Name the failing service, if any, behind which this one waits."""
        if each.state is not ServiceState.WAITING or each.scope is not None:
            return ""
        first = next((other for other in self.all if not other.unblocks_next.is_set()), each)
        if not first.failures:
            return ""
        return (
            f"it waits for {first.name}; to go on without it, run nefia service stop {first.name}"
        )

    def would_block_others(self, each: Supervised) -> bool:
        """Return True if the service has never run, although later services do.

        A reload has then added it, and its fault is probably in the configuration. On another node
        it would fail too, and the later services would wait for it.
        """
        vital = self.vital
        if each.has_run or each not in vital:
            return False
        later = vital[vital.index(each) + 1 :]
        return any(other.state is ServiceState.RUNNING for other in later)

    @property
    def kept(self) -> list[Supervised]:
        return [each for each in (*self._removed, *self.all) if each.is_kept]

    @property
    def vital(self) -> list[Supervised]:
        return [each for each in self.all if each.is_vital]

    @property
    def companions(self) -> list[Supervised]:
        return [each for each in self.all if each.companion_of]

    @property
    def all_run(self) -> bool:
        return all(each.is_as_wanted for each in self.vital)

    @property
    def all_serve(self) -> bool:
        """Like `all_run`, but a worker also counts while jobs finish, which is no downtime."""
        return all(map(self._serves, self.vital))

    @property
    def has_no_failure(self) -> bool:
        """Like `all_serve`, but a service that was added or restarted counts until it fails."""
        if any(it.failures >= AUTO_FAILURES and not it.is_as_wanted for it in self.companions):
            return False
        for each in self.vital:
            is_excused = self._all_have_run and not each.failures
            if not (self._serves(each) or is_excused):
                return False
        return True

    def _serves(self, each: Supervised) -> bool:
        return each.is_as_wanted or self._awaits_jobs(each)

    def is_started(self, name: str) -> bool:
        states = (ServiceState.STARTING, ServiceState.RUNNING)
        in_force = map(self._in_force, self.all)
        return any(each.name == name and each.state in states for each in in_force)

    def find(self, name: str) -> Supervised:
        """Return the service with that name. Raises NotFound."""
        for each in self.all:
            if each.name == name:
                return each
        known = ", ".join(each.name for each in self.all) or "none"
        raise NotFound(f"no service is named {name}; there are: {known}")

    def want(self, stopped: Container[str]) -> None:
        """Keep exactly the services in `stopped` stopped, as operators have asked."""
        for each in self.all:
            main = each.companion_of or each
            is_wanted = each.name not in stopped and main.name not in stopped
            if each.is_wanted != is_wanted:
                each.is_wanted = is_wanted
                each.restart.set()

    def restart(self, name: str) -> None:
        """Restart a service. If it waits for its next attempt, start it at once.

        Raises NotFound and ServiceFailed.
        """
        each = self.find(name)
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
        each.restart.set()

    async def reload(self, name: str) -> str | None:
        """Reload a running service, as `Service.reload` does. Raises NotFound and ServiceFailed."""
        each = self.find(name)
        if each.state is not ServiceState.RUNNING:
            raise ServiceFailed(f"{name} does not run here: it is {each.state.value}")
        return await each.service.reload()

    # Waiting for jobs.

    def pause_workers(self, reason: str) -> None:
        """Have all workers finish their jobs and stop, and start none until `resume_workers`."""
        self._pause_reason = reason
        for each in self.all:
            if each.is_worker:
                each.restart.set()

    def resume_workers(self) -> None:
        """Let the workers start again. A worker that still has jobs finishes them first."""
        self._pause_reason = None

    def is_paused(self, each: Supervised) -> bool:
        return self._pause_reason is not None and each.is_worker

    @property
    def may_have_jobs(self) -> bool:
        return any(each.may_have_jobs for each in (*self._removed, *self.all))

    def _awaits_jobs(self, each: Supervised) -> bool:
        """Return whether the service is down only until some worker's jobs have ended."""
        if each.state is ServiceState.RUNNING:
            return False
        if each.has_failed:  # Unless it keeps failing, only the pause prevents its restart.
            return self.is_paused(each) and each.failures < AUTO_FAILURES
        if each.is_in_planned_stop:
            return each.is_worker
        if not (self._term and each.is_wanted):
            return False
        if each.scope is None and self._outgoing:
            return True
        return self.is_paused(each) or self._follows_removed_worker(each)

    @property
    def _outgoing(self) -> list[Supervised]:
        """The removed services that serve on, because a removed worker's jobs may need them.

        That lasts only while all of them work. Otherwise their replacements must not wait.
        """
        if not (self._all_have_run and any(each.may_have_jobs for each in self._removed)):
            return []
        launched = [it for it in self._removed if it.scope is not None and not it.is_worker]
        all_work = all(it.state is ServiceState.RUNNING and not it.has_failed for it in launched)
        return launched if all_work else []

    def _in_force(self, each: Supervised) -> Supervised:
        """Return the outgoing service that still runs under this one's name, or else this one."""
        return next((other for other in self._outgoing if other.name == each.name), each)

    def _stop_seconds(self, each: Supervised) -> float:
        """Return the time limit of a planned stop.

        A replaced worker's jobs still have the old `stop_timeout`, which may be longer.
        """
        namesakes = (it for it in (each, *self._removed) if it.name == each.name)
        return max(planned_stop_seconds(it.service.config) for it in namesakes)

    def _follows_removed_worker(self, each: Supervised) -> bool:
        """Return whether the service must wait for the jobs of a removed worker.

        A new worker waits for all removed workers, since it may be one of them under another name.
        """
        if each.is_worker and not each.has_run:
            return any(other.may_have_jobs for other in self._removed)
        return self._is_name_taken(each)

    def _is_name_taken(self, each: Supervised) -> bool:
        """Return whether a removed worker still runs under this name. The guard goes by names."""
        namesakes = (it for it in self._removed if it.name == each.name and it is not each)
        return any(other.may_have_jobs for other in namesakes)

    # Changing the list.

    def replace(
        self,
        configs: Sequence[ServiceConfig],
        make: Callable[[ServiceConfig], Service],
        stopped: Container[str],
    ) -> None:
        """Make `configs` the list of services. `run` then stops and starts what has changed.

        A service that cannot adopt its new settings is replaced by a new one from `make`. For
        `stopped`, see `want`.
        """
        before = {each.name: each for each in self.all}
        self.all = []
        started = []
        removed = dict(before)
        for config in sorted(configs, key=lambda config: not config.is_vital):
            each = before.get(config.name)
            if each is not None and each.service.adopt(config):
                del removed[config.name]
                each.is_stale = True
            else:
                is_wanted = config.name not in stopped
                each = Supervised(make(config), since=self._clock.now(), is_wanted=is_wanted)
                if config.name in before:  # An operator's request must reach an outgoing one.
                    each.restart = before[config.name].restart
                started.append(each)
            self.all.append(each)
            for companion in before.values():
                if companion.companion_of is each:
                    self.all.append(removed.pop(companion.name))
        self._list_changed(started, [*removed.values()])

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

    def _list_changed(self, started: Sequence[Supervised], removed: Sequence[Supervised]) -> None:
        for each in reversed(removed):
            if each.scope is not None:
                each.scope.cancel()
            if each.state is not ServiceState.STOPPED and not self._is_name_taken(each):
                self._removed.append(each)
        if started or removed:
            _log.info(
                "services_changed", new=[e.name for e in started], old=[e.name for e in removed]
            )
        if self._term:
            self._schedule(started)
        self._until_replaced.cancel()

    async def refresh(self) -> None:
        """Make the services that `replace` has kept use their files as they are now.

        A service that is starting does so once it runs.
        """
        for each in self.all:
            if each.is_stale and each.state is ServiceState.RUNNING:
                await self._refresh(each)
            elif each.state is ServiceState.WAITING and each.failures:
                each.failures = 0  # The change may be the remedy.
                each.restart.set()

    async def _refresh(self, each: Supervised) -> None:
        each.is_stale = False
        restart = each.restart
        try:
            if await self._refresh_in_time(each.service):
                _log.info("service_reloaded", service=each.name)
            else:
                each.failures = 0
                restart.set()
        except ServiceFailed as error:
            why = {"error": error.message, "hint": error.hint}
            _log.error("service_not_reloaded", service=each.name, **why)

    async def _refresh_in_time(self, service: Service) -> bool:
        with self._clock.deadline_scope(self._clock.now() + REFRESH_SECONDS):
            return await service.refresh()
        raise ServiceFailed(f"its files were not read within {REFRESH_SECONDS:g} s")

    # Running.

    async def run(self, tenure: Tenure) -> None:
        """Start the services in order and keep them running, until cancelled.

        A service that an operator has stopped, or that has an obstacle here, holds up no other.
        """
        self._term = tenure.term
        try:
            self._schedule([each for each in self.all if not each.is_kept])
            self._all_have_run = self.all_run
            async with trio.open_nursery() as nursery:
                for each in self.kept:
                    each.is_kept = False
                    each.take(Event.RESUME)
                    if each in self.all:
                        self._give_task(nursery, each, partial(self._keep_running, each, tenure))
                while True:
                    await self._stop_removed(nursery, tenure)
                    with trio.CancelScope() as self._until_replaced:
                        await self._launch(nursery, tenure)
                        await trio.sleep_forever()
        finally:
            self._term = 0
            self._all_have_run = False

    async def watch_kept(self, tenure: Tenure) -> None:
        """Watch the kept services until `run` takes over. They may be stopped, but not started."""
        async with trio.open_nursery() as nursery:
            for each in self.kept:
                if each in self.all:
                    self._give_task(nursery, each, partial(self._until_stopped, each, tenure))

    def _give_task(
        self, nursery: trio.Nursery, each: Supervised, task: Callable[[], Awaitable[object]]
    ) -> None:
        scope = each.scope = trio.CancelScope()

        async def supervise() -> None:
            with scope:
                async with each.task_lock:
                    await task()

        nursery.start_soon(supervise)

    def _schedule(self, services: Sequence[Supervised]) -> None:
        for each in services:
            each.failures = 0
            each.error = ""
            each.has_failed = False
            each.is_in_planned_stop = False
            each.scope = None
            each.unblocks_next = trio.Event()
            each.has_run = False
            if each.companion_of:
                each.unblocks_next.set()
            each.take(Event.END)
            if each.is_wanted:
                each.take(Event.QUEUE)
                self._enter(each, ServiceState.WAITING, self._term)

    async def _stop_removed(self, nursery: trio.Nursery, tenure: Tenure) -> None:
        """Stop the removed services in turn. The workers begin first, and may still be stopping."""
        while True:
            for each in self._removed:
                has_task = each.scope is not None and not each.scope.cancel_called
                if each.is_worker and not has_task:
                    self._give_task(nursery, each, partial(self._remove, each))
            others = [each for each in self._removed if not each.is_worker]
            if not others:
                return
            if outgoing := self._outgoing:
                with trio.CancelScope() as self._until_replaced:
                    await self._watch_outgoing(outgoing, tenure)
                if self._until_replaced.cancelled_caught:
                    continue  # A worker has stopped, or the list has changed again.
            for each in others:
                async with each.task_lock:
                    await self._remove(each)

    async def _watch_outgoing(self, outgoing: Sequence[Supervised], tenure: Tenure) -> None:
        """Wait until one of them fails, or an operator stops or restarts it."""

        async def watch(each: Supervised) -> None:
            async with each.task_lock:
                if failure := await self._failure_or_restart(each, tenure):
                    self._failed(each, failure.message)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for each in outgoing:
                nursery.start_soon(watch, each)

    async def _remove(self, each: Supervised) -> None:
        each.take(Event.FINISH_JOBS if each.may_have_jobs else Event.LEAVE)
        await self._stop_as_planned(each, "the configuration has changed")
        self._removed.remove(each)
        self._until_replaced.cancel()

    async def _launch(self, nursery: trio.Nursery, tenure: Tenure) -> None:
        """Start a task for each service that has none, once the earlier services are ready."""
        for each in self.all:
            if self._until_replaced.cancel_called:  # The wait below may have ended just before.
                return
            if each.scope is None:
                self._give_task(nursery, each, partial(self._keep_running, each, tenure))
            await each.unblocks_next.wait()

    async def _start(self, each: Supervised, tenure: Tenure) -> None:
        """Try to start the service until it runs."""
        while True:
            await self._await_startable(each, tenure)
            each.take(Event.START)
            self._enter(each, ServiceState.STARTING, tenure.term)
            error = await self._attempt(each, evolve(tenure, memory=self._memories(each.name)))
            if error is None:
                each.has_failed = False
                each.take(Event.READY)
                return self._enter(each, ServiceState.RUNNING, tenure.term)
            if each.is_wanted:
                self._failed(each, error)
                await self._back_off(each, tenure)

    async def _await_startable(self, each: Supervised, tenure: Tenure) -> None:
        """Wait until the service is wanted, has no obstacle, and waits for no jobs."""
        while True:
            each.restart = trio.Event()
            each.is_stale = False
            if each.is_wanted and (hold := self._hold()):
                await self._await_hold(each, tenure, hold)
                continue
            if not each.is_wanted:
                each.error = ""
                each.take(Event.DISABLE)
                state = ServiceState.STOPPED
            elif self.is_paused(each):
                each.take(Event.PAUSE)
                state = ServiceState.STOPPED
            elif self._follows_removed_worker(each) or each.awaits_its_service:
                each.take(Event.BLOCK if each.awaits_its_service else Event.HOLD_FOR_JOBS)
                state = ServiceState.WAITING
            elif obstacle := self._health.obstacle(each.service.config):
                each.error = obstacle
                each.take(Event.BLOCK)
                state = ServiceState.WAITING
            else:
                return
            each.unblocks_next.set()
            self._enter(each, state, tenure.term)
            with self._clock.deadline_scope(self._clock.now() + OBSTACLE_SECONDS):
                await each.restart.wait()

    async def _await_hold(self, each: Supervised, tenure: Tenure, hold: str) -> None:
        """Unlike an obstacle, a hold keeps the later services waiting, so that the order stays."""
        error = each.error
        each.error = hold
        each.take(Event.BLOCK)
        self._enter(each, ServiceState.WAITING, tenure.term)
        try:
            await sleep(self._clock, HOLD_SECONDS)
        finally:
            each.error = error

    async def _back_off(self, each: Supervised, tenure: Tenure) -> None:
        """Wait until the next attempt is due, or an operator intervenes."""
        self._enter(each, ServiceState.WAITING, tenure.term)
        seconds = min(FIRST_RETRY_SECONDS * 2.0 ** min(each.failures - 1, 16), MAX_RETRY_SECONDS)
        with self._clock.deadline_scope(self._clock.now() + seconds):
            await each.restart.wait()
        each.take(Event.RETRY)

    async def _attempt(self, each: Supervised, tenure: Tenure) -> str | None:
        """Try once to start the service. Return the error, or None on success."""
        seconds = each.service.config.start_timeout
        error = f"not ready within its start_timeout of {seconds:g} s"
        each.check_error = ""
        if each.is_external:
            seconds += GUARD_SECONDS
        with self._clock.deadline_scope(self._clock.now() + seconds):
            try:
                await each.service.start(tenure)
                await self._await_check(each, tenure)
                return None
            except ServiceFailed as failure:
                error = failure.message
        if each.check_error:
            error += f"; its check says: {each.check_error}"
        each.service.fence()
        each.take(Event.FAIL if each.is_wanted else Event.STOP)
        await self._stop(each, "it did not start")
        return error

    async def _await_check(self, each: Supervised, tenure: Tenure) -> None:
        """Repeat the check until it passes. Raises ServiceFailed if the service ends first."""
        failures: list[ServiceFailed] = []
        async with trio.open_nursery() as nursery:

            async def await_failure() -> None:
                failures.append(await each.service.failed())
                nursery.cancel_scope.cancel()

            each.check_error = await self._health.check(each.service.config, tenure)
            if each.check_error:
                nursery.start_soon(await_failure)
            while each.check_error and each.is_wanted:
                await sleep(self._clock, CHECK_AGAIN_SECONDS)
                each.check_error = await self._health.check(each.service.config, tenure)
            nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]
        if each.check_error:
            raise ServiceFailed("an operator has stopped it")

    async def _keep_running(self, each: Supervised, tenure: Tenure) -> None:
        if each.state is not ServiceState.RUNNING:
            await self._start(each, tenure)
        each.has_run = True
        each.unblocks_next.set()
        while True:
            if await self._until_stopped(each, tenure):
                await self._back_off(each, tenure)
            await self._start(each, tenure)

    async def _until_stopped(self, each: Supervised, tenure: Tenure) -> bool:
        """Stop a running service when it fails or an operator asks. Return True if it failed."""
        if each.is_stale:
            await self._refresh(each)
        failure = await self._failure_or_restart(each, tenure)
        if failure is None or not each.is_wanted:  # An operator may stop it just as it fails.
            each.take(Event.FINISH_JOBS if each.is_worker else Event.STOP)
            await self._stop_as_planned(each, self._why_stopped(each))
            return False
        if self._clock.now() - each.since > STABLE_SECONDS:
            each.failures = 0
        self._failed(each, failure.message)
        each.take(Event.FAIL)
        await self._stop(each, "it has failed")
        return True

    def _why_stopped(self, each: Supervised) -> str:
        if self.is_paused(each):
            return self._pause_reason or "planned"
        return "an operator restarts it" if each.is_wanted else "an operator stops it"

    async def _failure_or_restart(self, each: Supervised, tenure: Tenure) -> ServiceFailed | None:
        failures: list[ServiceFailed] = []
        async with trio.open_nursery() as nursery:

            async def await_failure() -> None:
                failures.append(await each.service.failed())
                nursery.cancel_scope.cancel()

            async def await_check_failure() -> None:
                reason = await self._health.failure(each.service.config, tenure)
                failures.append(ServiceFailed(f"{each.name} does not work: {reason}"))
                each.service.fence()  # A broken service gets no graceful stop.
                nursery.cancel_scope.cancel()

            nursery.start_soon(await_failure)
            nursery.start_soon(await_check_failure)
            await each.restart.wait()
            nursery.cancel_scope.cancel()
        return failures[0] if failures else None

    def _failed(self, each: Supervised, error: str) -> None:
        each.error = error
        each.failures += 1
        each.has_failed = True
        _log.warning("service_failed", service=each.name, error=error, failures=each.failures)
        self._on_failure(each)

    # Stopping.

    async def stop(self, reason: str) -> None:
        """Stop the services gracefully, one by one in reverse order, but the workers first.

        Nothing is supervised any more, so the jobs that still run now are interrupted.
        """
        services = (*self._removed, *reversed(self.all))
        for each in services:
            is_gone = each.state in (ServiceState.STOPPED, ServiceState.WAITING)
            if isinstance(each.service, Interruptible) and not is_gone:
                _log.warning("workers_interrupted", service=each.name, reason=reason)
                each.service.interrupt(reason)
        for each in sorted(services, key=lambda each: not each.is_worker):
            if each.state is not ServiceState.STOPPED:
                each.take(Event.LEAVE)
                await self._stop_as_planned(each, reason)
        self._removed.clear()

    async def _stop_as_planned(self, each: Supervised, reason: str) -> None:
        """Stop the service. If cancelled, it stays `is_in_planned_stop`, as the guard goes on."""
        each.is_in_planned_stop = True
        await self._stop(each, reason)
        each.is_in_planned_stop = False

    async def _stop(self, each: Supervised, reason: str) -> None:
        if each.phase is Phase.IDLE:  # The table does not stop a service that only waits.
            return self._enter(each, ServiceState.STOPPED, each.term)
        self._enter(each, ServiceState.STOPPING, each.term)
        seconds = planned_stop_seconds(each.service.config)
        with self._clock.deadline_scope(self._clock.now() + seconds) as scope:
            await each.service.stop(reason)
        if scope.cancelled_caught:
            _log.warning("service_fenced", service=each.name, after_seconds=seconds)
            each.service.fence()
        each.take(Event.GONE)
        self._enter(each, ServiceState.STOPPED, each.term)

    async def stop_at_once(self, reason: str) -> None:
        """Stop the services inside this process together, after a lost lease. `fence` must follow.

        The guard stops the external services, by the same deadlines.
        """
        async with trio.open_nursery() as nursery:
            for each in (*self._removed, *self.all):
                if not each.is_external and each.state is not ServiceState.STOPPED:
                    nursery.start_soon(each.service.stop, reason)

    def fence(self) -> None:
        """Fence the services inside this process, whatever their state, and give all up.

        The exception are the running services that the guard keeps.
        """
        for each in (*self._removed, *self.all):
            each.is_kept = each.state is ServiceState.RUNNING and self._keeps(each.name)
            each.is_in_planned_stop = False
            each.take(Event.KEEP if each.is_kept else Event.END)
            if each.is_kept:
                continue
            # The guard cannot tell that a service still waits for its peers or for its check.
            is_unready = each.state is ServiceState.STARTING and self._keeps(each.name)
            if is_unready or not each.is_external:
                each.service.fence()
            if each.state is not ServiceState.STOPPED:
                self._enter(each, ServiceState.STOPPED, each.term)
        self._removed = [each for each in self._removed if each.is_kept]

    def note_remains(self) -> None:
        """Update the services' states after `keeps` or `remains` has changed."""
        for each in self.kept:
            if not self._keeps(each.name):
                if each.scope is not None:
                    each.scope.cancel()
                if each in self._removed:
                    self._removed.remove(each)
                each.take(Event.END)
                self._enter(each, ServiceState.STOPPED, each.term)
        for each in self.all:
            if each.state is ServiceState.STOPPED:
                # `_enter` turns this into STOPPING if something remains of the service.
                self._enter(each, ServiceState.STOPPED, each.term)
        for each in [each for each in self.lingering if not self._remains(each.name)]:
            del self.lingering[each]
            if each.state is ServiceState.STOPPING:
                self._enter(each, ServiceState.STOPPED, each.term)

    def _has_remains(self, each: Supervised) -> bool:
        return self._remains(each.name) and not self._is_name_taken(each)

    def _enter(self, each: Supervised, state: ServiceState, term: int) -> None:
        each.is_kept = False
        if state is ServiceState.STOPPED and self._has_remains(each):
            self.lingering.setdefault(each, self._clock.now())
            state = ServiceState.STOPPING
        if (each.state, each.term) != (state, term):
            each.state = state
            each.term = term
            each.since = self._clock.now()
            _log.info("service_" + state.value, service=each.name, term=term)
            if self._term and self.all_run:
                self._all_have_run = True
            self._on_state_change(each)
