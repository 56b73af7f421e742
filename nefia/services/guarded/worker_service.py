"""The daemon's objects for workers, whose jobs can be interrupted (`interface.Interruptible`).

A worker may also exit with 0 in order to be started afresh (`interface.BatchEnded`).
"""

from contextlib import suppress

from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.queue_worker import isolated
from nefia.guard.commands import IN_BACKGROUND
from nefia.guard.ipc import Interrupt, Start
from nefia.services import systemd_units, worker_units
from nefia.services.guarded.external_service import CommandService, UnitService
from nefia.services.interface import BATCH_SECONDS, BatchEnded, Tenure


class WorkerCommand(CommandService):
    _started_at = 0.0
    _ended_at = 0.0

    async def _start_message(self, tenure: Tenure, config: ServiceConfig) -> Start:
        return await super()._start_message(tenure, isolated(config))

    async def _start(self, start: Start) -> str:
        self._started_at = self._guard.now()
        return await super()._start(start)

    async def _finish(self) -> str:
        error = await super()._finish()
        self._started_at = self._guard.now()  # The time of `before_start` is no part of the batch.
        return error

    def has_failed(self, detail: str) -> None:
        self._ended_at = self._guard.now()
        super().has_failed(detail)

    async def failed(self) -> ServiceFailed:
        error = await super().failed()
        has_worked = self._ended_at - self._started_at >= BATCH_SECONDS
        has_ended = not self._failure.endswith(IN_BACKGROUND)
        if has_worked and has_ended and self._failure.startswith("exit code 0"):
            return BatchEnded(error.message)
        return error

    def interrupt(self, reason: str) -> None:
        self._guard.send(Interrupt(self.config.name, reason))


class WorkerUnit(UnitService):
    async def failed(self) -> ServiceFailed:
        error = await super().failed()
        with suppress(ServiceFailed):
            [shown] = await systemd_units.show([self.config.unit], *worker_units.LAST_RUN)
            if worker_units.has_ended_batch(shown):
                return BatchEnded(error.message)
        return error

    def interrupt(self, reason: str) -> None:
        self.fence()
