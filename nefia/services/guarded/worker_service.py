"""The daemon's objects for workers, whose jobs can be interrupted (`interface.Interruptible`)."""

from __future__ import annotations

from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import Interrupt
from nefia.services.guarded.external_service import ProgramService, UnitService


class WorkerCommand(ProgramService[CommandConfig]):
    def interrupt(self, reason: str) -> None:
        self._guard.send(Interrupt(self.config.name, reason))


class WorkerUnit(UnitService):
    def interrupt(self, reason: str) -> None:
        self.fence()
