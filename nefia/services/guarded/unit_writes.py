"""Notices a unit that keeps its data outside the directories that it declares.

Suppose that a unit has `shared_data: [/var/nas/influxdb]`, while its own configuration still says
/var/lib/influxdb. The share has its token and the health check passes, but the next node starts an
empty database. So the daemon asks which files the unit really holds open for writing.

That is a fault, and stops nothing. To refuse the writes instead, as Landlock does for a command,
would lose the very data of a program that saves only at its stop.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from nefia.api.remarks.data import DataUndeclared
from nefia.base.errors import GuardLost
from nefia.base.text import printable
from nefia.config.schema.service_base import SCRATCH
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.ipc import GuardMessageMalformed, OpenFile
from nefia.guard.sandbox import MAIL_SPOOLS

LOOK_SECONDS = 2.0
"""The pause between two looks. The trial of a push has time for several."""
SECOND_LOOK_SECONDS = 0.2
"""The pause between two looks before a planned move. It is short, since somebody waits."""
REST_FACTOR = 50
LONGEST_REST_SECONDS = 60.0
"""A look at a unit with many descriptors is followed by a pause that many times as long."""
MAX_PATH_CHARACTERS = 200


class Looker(Protocol):
    async def open_files(self, unit: str, allowed: tuple[str, ...]) -> tuple[OpenFile, ...]: ...
    def now(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...


class UnitWrites:
    """The writes of one service. `config` returns its settings, which a reload may change."""

    def __init__(self, guard: Looker, config: Callable[[], SystemdConfig]) -> None:
        self.fault: DataUndeclared | None = None
        self._guard = guard
        self._config = config

    async def watch(self) -> None:
        """Keep `fault` up to date until cancelled."""
        before: dict[bytes, bytes] = {}
        pause = LOOK_SECONDS
        try:
            while True:
                await self._guard.sleep(pause)
                began = self._guard.now()
                with suppress(GuardLost, GuardMessageMalformed):
                    found = await self._look()
                    self.fault = self._fault_for(before, found)
                    pause = LOOK_SECONDS
                    if found.keys() <= before.keys():
                        rest = REST_FACTOR * (self._guard.now() - began)
                        pause = min(max(pause, rest), LONGEST_REST_SECONDS)
                    before = found
        finally:
            self.fault = None

    async def look_now(self) -> DataUndeclared | None:
        """Look afresh, since `fault` is seconds behind a unit that has only just started."""
        with suppress(GuardLost, GuardMessageMalformed):
            if not (before := await self._look()):
                return None
            await self._guard.sleep(SECOND_LOOK_SECONDS)
            found = await self._look()
            return self._fault_for(before, found)
        return self.fault

    async def _look(self) -> dict[bytes, bytes]:
        """Return a file for each undeclared directory. A change of `files` shows as drift."""
        config = self._config()
        allowed = (*SCRATCH, *MAIL_SPOOLS, *config.declared.places, *config.all_files)
        files = await self._guard.open_files(config.unit, allowed)
        return {each.directory: each.path for each in files}

    def _fault_for(
        self, before: dict[bytes, bytes], found: dict[bytes, bytes]
    ) -> DataUndeclared | None:
        """Return the fault for the directories that two looks in a row have found.

        One look is not enough, since a temporary file may be about to move into place.
        """
        files = {directory: path for directory, path in found.items() if directory in before}
        if not files:
            return None
        config = self._config()
        return DataUndeclared(
            service=config.name,
            directories=tuple(map(_shown, sorted(files))),
            file=_shown(files[min(files)]),
            shares=config.declared.shared_data,
        )


def _shown(path: bytes) -> str:
    return printable(path.decode(errors="replace"), MAX_PATH_CHARACTERS)
