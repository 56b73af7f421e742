"""The service of a program that embeds a node: one async function, run only by the leader.

It has no process of its own, so the guard cannot fence it, and the only graceful stop is
cancellation. If it still runs at its deadline, the whole process is killed: a dead program runs no
service, and the successor can rely on that (docs/reference/python.md). A blocked event loop could
not do even that, so a kernel timer enforces the deadline.
"""

import math
import os
import signal
from collections.abc import Awaitable, Callable

import structlog
import trio
from attrs import define, field, frozen

from nefia.api.services import ServiceDetail
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.service_base import RETRY
from nefia.linux.syscalls import KillTimer
from nefia.services.interface import Tenure

PROGRAM_STOP_SECONDS = 10.0
"""The time limit for a planned stop."""

_log = structlog.get_logger("nefia.services")

Serve = Callable[[Tenure], Awaitable[None]]


@frozen
class EmbeddedConfig:
    """The settings that the supervisor needs. The service is ready as soon as it has started."""

    name: str
    kind: str = "program"
    is_external: bool = False
    is_vital: bool = True
    start_timeout: float = PROGRAM_STOP_SECONDS
    stop_timeout: float = PROGRAM_STOP_SECONDS
    on_failure: str = RETRY
    requires: None = None


@define(eq=False)
class _Running:
    timer: KillTimer
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    ended: trio.Event = field(factory=trio.Event)
    failure: ServiceFailed | None = None


def end_process() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class EmbeddedService:
    """A `Service` that runs `serve` in `nursery`. `end` is called if it does not stop in time."""

    def __init__(
        self,
        name: str,
        serve: Serve,
        nursery: trio.Nursery,
        end: Callable[[], None] = end_process,
    ) -> None:
        self.config = EmbeddedConfig(name)
        self._serve = serve
        self._nursery = nursery
        self._end = end
        self._running: _Running | None = None
        self._gone_by = math.inf

    def must_be_gone_by(self, when: float) -> None:
        """Set the time at which the process is killed if the service still runs."""
        self._gone_by = when
        if self._running is not None and not self._running.ended.is_set():
            self._running.timer.set(when)

    async def start(self, tenure: Tenure) -> None:
        assert self._running is None or self._running.ended.is_set()
        await trio.lowlevel.checkpoint()  # Start nothing if the lease has already ended.
        try:
            timer = KillTimer()
        except OSError as error:
            raise ServiceFailed(
                f"cannot create the timer that enforces the lease: {error}"
            ) from None
        timer.set(self._gone_by)
        self._running = _Running(timer)
        self._nursery.start_soon(self._run, self._running, tenure)

    async def _run(self, running: _Running, tenure: Tenure) -> None:
        """Run the program's function. An exception from it fails the service, not the node."""
        name = self.config.name
        try:
            with running.scope:
                await self._serve(tenure)
                running.failure = ServiceFailed(f"{name} has returned")
        except Exception as error:
            if not isinstance(error, NefiaError):
                _log.exception("program_failed", service=name)
            running.failure = ServiceFailed(f"{name} raised {type(error).__name__}: {error}")
        finally:
            running.timer.close()
            running.ended.set()

    async def failed(self) -> ServiceFailed:
        assert self._running is not None
        await self._running.ended.wait()
        if self._running.failure is None:
            await trio.sleep_forever()
        assert self._running.failure is not None
        return self._running.failure

    async def stop(self, reason: str) -> None:
        if self._running is not None:
            self._running.scope.cancel()
            await self._running.ended.wait()

    def fence(self) -> None:
        if self._running is not None and not self._running.ended.is_set():
            _log.critical("program_does_not_end", service=self.config.name, meaning="process ends")
            self._end()

    def adopt(self, config: ServiceConfig) -> bool:
        raise AssertionError("an embedded service is not in nefia.yaml")

    async def refresh(self) -> bool:
        return True

    async def reload(self) -> str | None:
        return "a program's own service has nothing to reload"

    def status(self) -> ServiceDetail:
        return ServiceDetail()
