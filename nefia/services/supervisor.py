"""Starts services in order, keeps them running, and stops them in reverse order.

A service that is not ready holds up the later ones, since they may need it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Any

import structlog
import trio
from attrs import define, evolve, field

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NotFound, ServiceFailed
from nefia.config import EXTERNAL_KINDS
from nefia.services.interface import HealthSource, Service, ServiceState, Tenure

FIRST_RETRY_SECONDS = 0.5
MAX_RETRY_SECONDS = 30.0
GUARD_SECONDS = 0.5
"""The guard enforces the same `start_timeout` and gives a better error, so it gets this much
longer."""
CHECK_AGAIN_SECONDS = 0.1
"""The pause between health checks while a service starts."""
OBSTACLE_SECONDS = 0.2
"""The pause between checks of an obstacle that keeps a service from starting."""
STABLE_SECONDS = 30.0
"""After running for this long, a service's back-off is reset."""

_log = structlog.get_logger("nefia.services")


@define(eq=False)
class Supervised:
    """A service with its state on this node."""

    service: Service
    state: ServiceState = ServiceState.STOPPED
    since: float = 0.0
    """The time of the last change of state, on the node's clock."""
    term: int = 0
    """The term in which it was last started or scheduled."""
    error: str = ""
    """The last error, which stays when the service runs again."""
    failures: int = 0
    """The failures that count towards the back-off."""
    check_error: str = ""
    """The last error of its check during the current start."""
    is_wanted: bool = True
    """False if an operator has stopped it (`state.cluster.placement`)."""
    restart: trio.Event = field(factory=trio.Event)
    """Set when an operator restarts, stops or starts it. It also ends a back-off."""
    unblocks_next: trio.Event = field(factory=trio.Event)
    """Set once the later services need not wait for it any more in this tenure."""

    @property
    def name(self) -> str:
        return self.service.config.name

    @property
    def is_external(self) -> bool:
        return self.service.config.kind in EXTERNAL_KINDS

    @property
    def is_as_wanted(self) -> bool:
        return self.state is (ServiceState.RUNNING if self.is_wanted else ServiceState.STOPPED)


class Supervisor:
    """Runs the services of this node, in order.

    `memories(name)` returns the values that a service stored in earlier tenures. `on_state_change`
    is called at each change of state, and `on_failure` at each failure, before the state changes.
    """

    def __init__(
        self,
        services: Sequence[Service],
        clock: NodeClock,
        memories: Callable[[str], dict[str, str]],
        on_state_change: Callable[[Supervised], None],
        on_failure: Callable[[Supervised], None],
        health: HealthSource,
    ) -> None:
        self.all = [Supervised(service, since=clock.now()) for service in services]
        self._on_failure = on_failure
        self._health = health
        self._clock = clock
        self._memories = memories
        self._on_state_change = on_state_change

    def status(self) -> list[dict[str, Any]]:
        now = self._clock.now()
        return [
            {
                "name": each.name,
                "kind": each.service.config.kind,
                "state": each.state.value,
                "wanted": each.is_wanted,
                "since_ms": round((now - each.since) * 1000),
                "term": each.term or None,
                "error": each.error or None,
                "failures": each.failures,
                **({"detail": each.service.status()} if each.state is ServiceState.RUNNING else {}),
            }
            for each in self.all
        ]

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
            if each.is_wanted == (each.name in stopped):
                each.is_wanted = not each.is_wanted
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
        if each.state is ServiceState.STOPPED:
            raise ServiceFailed(f"{name} does not run here: it is {each.state.value}")
        each.restart.set()

    async def reload(self, name: str) -> str | None:
        """Reload a running service, as `Service.reload` does. Raises NotFound and ServiceFailed."""
        each = self.find(name)
        if each.state is not ServiceState.RUNNING:
            raise ServiceFailed(f"{name} does not run here: it is {each.state.value}")
        return await each.service.reload()

    # Running.

    async def run(self, tenure: Tenure) -> None:
        """Start the services in order and keep them running, until cancelled.

        A service that an operator has stopped, or that has an obstacle here, holds up no other.
        """
        for each in self.all:
            each.failures, each.error = 0, ""
            if each.is_wanted:
                self._enter(each, ServiceState.WAITING, tenure.term)
        async with trio.open_nursery() as nursery:
            for each in self.all:
                each.unblocks_next = trio.Event()
                nursery.start_soon(self._keep_running, each, tenure)
                await each.unblocks_next.wait()

    async def _start(self, each: Supervised, tenure: Tenure) -> None:
        """Try to start the service until it runs."""
        while True:
            await self._await_startable(each, tenure)
            self._enter(each, ServiceState.STARTING, tenure.term)
            error = await self._attempt(each, evolve(tenure, memory=self._memories(each.name)))
            if error is None:
                return self._enter(each, ServiceState.RUNNING, tenure.term)
            if each.is_wanted:
                self._failed(each, error)
                await self._back_off(each, tenure)

    async def _await_startable(self, each: Supervised, tenure: Tenure) -> None:
        """Wait until the service is wanted and has no obstacle."""
        while True:
            each.restart = trio.Event()
            obstacle = self._health.obstacle(each.service.config)
            if each.is_wanted and not obstacle:
                return
            each.unblocks_next.set()
            each.error = obstacle if each.is_wanted else ""
            state = ServiceState.WAITING if each.is_wanted else ServiceState.STOPPED
            self._enter(each, state, tenure.term)
            with self._clock.deadline_scope(self._clock.now() + OBSTACLE_SECONDS):
                await each.restart.wait()

    async def _back_off(self, each: Supervised, tenure: Tenure) -> None:
        """Wait until the next attempt is due, or an operator intervenes."""
        self._enter(each, ServiceState.WAITING, tenure.term)
        seconds = min(FIRST_RETRY_SECONDS * 2.0 ** min(each.failures - 1, 16), MAX_RETRY_SECONDS)
        with self._clock.deadline_scope(self._clock.now() + seconds):
            await each.restart.wait()

    async def _attempt(self, each: Supervised, tenure: Tenure) -> str | None:
        """Try once to start the service. Return the error, or None on success."""
        seconds = each.service.config.start_timeout
        error, each.check_error = f"not ready within its start_timeout of {seconds:g} s", ""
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
        await self._start(each, tenure)
        each.unblocks_next.set()
        while True:
            failure = await self._failure_or_restart(each, tenure)
            if failure is None:
                verb = "restarts" if each.is_wanted else "stops"
                await self._stop(each, f"an operator {verb} it")
            else:
                if self._clock.now() - each.since > STABLE_SECONDS:
                    each.failures = 0
                self._failed(each, failure.message)
                await self._stop(each, "it has failed")
                await self._back_off(each, tenure)
            await self._start(each, tenure)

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
        _log.warning("service_failed", service=each.name, error=error, failures=each.failures)
        self._on_failure(each)

    # Stopping.

    async def stop(self, reason: str) -> None:
        """Stop the services gracefully, one by one in reverse order."""
        for each in reversed(self.all):
            if each.state is not ServiceState.STOPPED:
                await self._stop(each, reason)

    async def _stop(self, each: Supervised, reason: str) -> None:
        self._enter(each, ServiceState.STOPPING, each.term)
        seconds = each.service.config.stop_timeout
        with self._clock.deadline_scope(self._clock.now() + seconds) as scope:
            await each.service.stop(reason)
        if scope.cancelled_caught:
            _log.warning("service_fenced", service=each.name, after_seconds=seconds)
            each.service.fence()
        self._enter(each, ServiceState.STOPPED, each.term)

    async def stop_at_once(self, reason: str) -> None:
        """Stop the services inside this process together, after a lost lease. `fence` must follow.

        The guard stops the external services, by the same deadlines.
        """
        async with trio.open_nursery() as nursery:
            for each in self.all:
                if not each.is_external and each.state is not ServiceState.STOPPED:
                    nursery.start_soon(each.service.stop, reason)

    def fence(self) -> None:
        """Fence the services inside this process, whatever their state, and mark all as stopped."""
        for each in self.all:
            if not each.is_external:
                each.service.fence()
            if each.state is not ServiceState.STOPPED:
                self._enter(each, ServiceState.STOPPED, each.term)

    def _enter(self, each: Supervised, state: ServiceState, term: int) -> None:
        if (each.state, each.term) != (state, term):
            each.state, each.term, each.since = state, term, self._clock.now()
            _log.info("service_" + state.value, service=each.name, term=term)
            self._on_state_change(each)
