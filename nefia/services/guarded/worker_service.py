"""The daemon's objects for workers, whose jobs can be interrupted (`interface.Interruptible`)."""

from __future__ import annotations

from msgspec.structs import replace

from nefia.config.schema.services import CommandConfig
from nefia.config.shell_wrappers import runs_wrapper_script
from nefia.guard.ipc import Interrupt, Start
from nefia.services.guarded.external_service import ProgramService, UnitService


class WorkerCommand(ProgramService[CommandConfig]):
    async def _start(self, start: Start) -> str:
        is_wrapper = await self._read(runs_wrapper_script, self.config)
        return await super()._start(replace(start, is_wrapper_script=is_wrapper))

    def interrupt(self, reason: str) -> None:
        self._guard.send(Interrupt(self.config.name, reason))


class WorkerUnit(UnitService):
    def interrupt(self, reason: str) -> None:
        self.fence()
