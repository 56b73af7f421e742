"""A stand-in for `nefia queue work` under a guard, for in-memory clusters."""

from __future__ import annotations

import math

import trio

from nefia.config import ServiceConfig
from nefia.config.queue_worker import launcher_of_worker
from nefia.services.interface import Remains, Tenure
from tests.node.service_stubs import StubGuard, StubService


class StubWorker(StubService):
    """Once it is told to stop, its job needs `job_seconds` more, unless it is interrupted."""

    def __init__(self, config: ServiceConfig, guard: StubGuard) -> None:
        super().__init__(config, guard)
        self.job_seconds = 0.0
        self.interruptions = 0
        self._job_ends_at = math.inf
        self._ended = trio.Event()

    @property
    def takes_tasks(self) -> bool:
        return self.runs and self._job_ends_at == math.inf

    async def start(self, tenure: Tenure) -> None:
        await super().start(tenure)
        self._job_ends_at = math.inf
        self._ended = trio.Event()
        self._guard.remains[self.config.name] = Remains.SERVICE

    async def stop(self, reason: str) -> None:
        self._job_ends_at = min(self._job_ends_at, trio.current_time() + self.job_seconds)
        if self.runs:
            with trio.move_on_at(self._job_ends_at):
                await self._ended.wait()
        await super().stop(reason)

    def interrupt(self, reason: str) -> None:
        if self.runs and self.job_seconds:
            self.interruptions += 1
        self._ended.set()

    def end(self) -> None:
        if self.runs:
            self._guard.remains.pop(self.config.name, None)
        super().end()
        self._ended.set()


class GuardWithWorkers(StubGuard):
    def __init__(self, configs: list[ServiceConfig], *arguments) -> None:
        super().__init__(*arguments)
        for config in configs:
            self.service(config)

    def service(self, config: ServiceConfig) -> StubService:
        kind = StubWorker if launcher_of_worker(config) else StubService
        self.services.append(kind(config, self))
        return self.services[-1]
