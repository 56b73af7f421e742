"""Stand-ins for services with slow stops under a guard, for in-memory clusters."""

import math

import trio

from nefia.config import ServiceConfig
from nefia.services.interface import Remains, Tenure
from tests.node.service_stubs import StubGuard, StubService


class SlowService(StubService):
    """Once it is told to stop, it needs `job_seconds` more, unless it is killed."""

    def __init__(self, config: ServiceConfig, guard: StubGuard) -> None:
        super().__init__(config, guard)
        self.job_seconds = 0.0
        self.was_cut_short = False
        self._job_ends_at = math.inf
        self._ended = trio.Event()

    @property
    def was_told_to_stop(self) -> bool:
        """True if it has been told so while it ran, since its last start."""
        return self._job_ends_at < math.inf

    @property
    def takes_tasks(self) -> bool:
        return self.runs and not self.was_told_to_stop

    @property
    def finishes_a_job(self) -> bool:
        return self.runs and trio.current_time() < self._job_ends_at < math.inf

    async def start(self, tenure: Tenure) -> None:
        await super().start(tenure)
        self._job_ends_at = math.inf
        self._ended = trio.Event()
        self._guard.remains[self.config.name] = Remains.SERVICE

    async def stop(self, reason: str) -> None:
        if self.runs:
            await self._wind_down()
        await super().stop(reason)

    async def _wind_down(self) -> None:
        self._job_ends_at = min(self._job_ends_at, trio.current_time() + self.job_seconds)
        with trio.move_on_at(self._job_ends_at):
            await self._ended.wait()

    def fence(self) -> None:
        if self.finishes_a_job:
            self.was_cut_short = True
        super().fence()

    def end(self) -> None:
        if self.runs:
            self._guard.remains.pop(self.config.name, None)
        super().end()
        self._ended.set()


class StubWorker(SlowService):
    interruptions = 0

    def interrupt(self, reason: str) -> None:
        if self.runs and self.job_seconds:
            self.interruptions += 1
        self._ended.set()


class GuardWithWorkers(StubGuard):
    def __init__(self, configs: list[ServiceConfig], *arguments) -> None:
        super().__init__(*arguments)
        for config in configs:
            self.service(config)

    def service(self, config: ServiceConfig) -> SlowService:
        kind = StubWorker if config.is_worker else SlowService
        self.services.append(kind(config, self))
        return self.services[-1]
