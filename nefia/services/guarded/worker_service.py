"""The daemon's objects for workers, whose jobs can be interrupted (`interface.Interruptible`).

A worker may also exit with 0 in order to be started afresh (`interface.BatchEnded`).
"""

import sys
from contextlib import suppress
from os.path import basename

from attrs import evolve

from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.services import ISOLATED_NEFIA, CommandConfig
from nefia.guard.commands import IN_BACKGROUND
from nefia.guard.ipc import Interrupt, Start
from nefia.services import systemd_units, worker_units
from nefia.services.guarded.external_service import CommandService, UnitService
from nefia.services.interface import BATCH_SECONDS, BatchEnded, Tenure

NEFIA = (sys.executable, *ISOLATED_NEFIA)
"""The service's PYTHONPATH and its directory are meant for the job, and not for nefia."""


def _isolated(config: CommandConfig) -> CommandConfig:
    """Return the service so that its PYTHONPATH reaches the tasks' command, but not the worker.

    The launcher that pip writes obeys that variable before any code of nefia runs: it would import
    a `sitecustomize` from there, or a vendored nefia. So the daemon's own Python takes its place.
    A Python that the service names itself stays, since it may find nefia only through that path.
    """
    is_launched = config.is_queue_worker and basename(config.run[0]) == "nefia"
    if is_launched and "PYTHONPATH" in dict(config.env):
        return evolve(config, run=(*NEFIA, *config.run[1:]))
    return config


class WorkerCommand(CommandService):
    _started_at = 0.0
    _ended_at = 0.0

    async def _start_message(self, tenure: Tenure, config: ServiceConfig) -> Start:
        assert isinstance(config, CommandConfig)
        return await super()._start_message(tenure, _isolated(config))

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
