"""The daemon's object for a service that runs `nefia queue work`."""

from __future__ import annotations

from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import Interrupt
from nefia.services.guarded.external_service import ProgramService


class WorkerService(ProgramService[CommandConfig]):
    def interrupt(self, reason: str) -> None:
        self._guard.send(Interrupt(self.config.name, reason))
