"""Notices a unit that keeps its data outside the directories that it declares.

Suppose that a unit has `shared_data: [/var/nas/influxdb]`, while its own configuration still says
/var/lib/influxdb. The share has its token and the health check passes, but the next node starts an
empty database. So the daemon asks which files the unit really holds open for writing.

A program such as mosquitto holds none, and saves at its stop. So unless a unit holds a file open in
its declared directories, the files that have changed in its package's directories count too
(`saved_files`). Such a unit shows where its data is only once it has been stopped.

That is a fault, and stops nothing. To refuse the writes instead, as Landlock does for a command,
would lose the very data of a program that saves only at its stop.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from typing import Protocol

import trio

from nefia.api.remarks.data import DataUndeclared
from nefia.base.errors import GuardLost
from nefia.base.text import printable
from nefia.base.threads import in_thread
from nefia.config import ServiceConfig
from nefia.config.data_places import has_places
from nefia.config.schema.service_base import SCRATCH
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.ipc import GuardMessageMalformed, OpenFile
from nefia.guard.sandbox import MAIL_SPOOLS
from nefia.services.guarded import saved_files

LOOK_SECONDS = 2.0
"""The pause between two looks. The trial of a push has time for several."""
SECOND_LOOK_SECONDS = 0.2
"""The pause between two looks before a planned move. It is short, since somebody waits."""
REST_FACTOR = 50
LONGEST_REST_SECONDS = 60.0
"""A look at a unit with many descriptors is followed by a pause that many times as long."""
MAX_PATH_CHARACTERS = 200
NO_DATA = (*SCRATCH, *MAIL_SPOOLS)


class Looker(Protocol):
    @property
    def configured(self) -> Sequence[ServiceConfig]: ...
    async def open_files(self, unit: str, allowed: tuple[str, ...]) -> tuple[OpenFile, ...]: ...
    def now(self) -> float: ...
    async def sleep(self, seconds: float) -> None: ...


class _Phase(Enum):
    """What a unit has shown about the files that it saves and closes."""

    UNSTARTED = auto()
    """This daemon has not started it, so no file counts."""
    UNTRIED = auto()
    """It may save only at a planned stop, and has not had one under its present keys."""
    TRIED = auto()
    """It has had such a stop, so its files show where it saves."""
    AT_WORK = auto()
    """It has held a file open for writing in a declared directory, so its saved files do not count.
    That lasts until it starts with other settings."""


class UnitWrites:
    """The writes of one service. `config` returns its settings, which a reload may change."""

    def __init__(self, guard: Looker, config: Callable[[], SystemdConfig]) -> None:
        self.fault: DataUndeclared | None = None
        self._guard = guard
        self._config = config
        self._code: Mapping[str, object] = {}
        """The digests of the unit's files at its last start, by their paths."""
        self._started_at = 0.0
        """The time of day of its first start with those files."""
        self._phase = _Phase.UNSTARTED
        self._threads = trio.CapacityLimiter(1)

    def starts(self, code: Mapping[str, object]) -> None:
        if self._phase is _Phase.UNSTARTED or code != self._code:
            self._code = code
            self._started_at = time.time()
            if self._phase is not _Phase.TRIED:
                self._phase = _Phase.UNTRIED

    def has_ended(self, *, is_clean: bool) -> None:
        if is_clean and self._phase is _Phase.UNTRIED:
            self._phase = _Phase.TRIED

    async def needs_a_stop(self) -> bool:
        """Return whether only a stop would show that it saves in an undeclared directory."""
        with suppress(GuardLost, GuardMessageMalformed):
            return self._phase is _Phase.UNTRIED and bool(await self._doubtful_directories())
        return False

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
        if found := await self._open_files(self._config().declared.places):
            return found
        if not (directories := await self._doubtful_directories()):
            return {}
        return await in_thread(self._saved_in, directories, limiter=self._threads)

    def _saved_in(self, directories: list[str]) -> dict[bytes, bytes]:
        """Blocks."""
        allowed = self._of_any_service()
        found = {}
        for directory in directories:
            save = saved_files.last_save(directory, allowed)
            if save and self._is_current(save):
                found[os.fsencode(directory)] = os.fsencode(save.path)
        return found

    def _is_current(self, save: saved_files.Save) -> bool:
        """Blocks. A unit without data may have old files from its package's installation."""
        if save.at >= self._started_at:
            return True
        config = self._config()
        return has_places(config) and saved_files.is_after_last_change(save, config, self._code)

    async def _open_files(self, but: Sequence[str]) -> dict[bytes, bytes]:
        config = self._config()
        files = await self._guard.open_files(config.unit, (*NO_DATA, *but, *config.all_files))
        return {each.directory: each.path for each in files}

    async def _doubtful_directories(self) -> list[str]:
        """Return the undeclared directories in which the unit may save.

        There are none for a database that is seen at work elsewhere. Its former directory is often
        its user's home, where psql keeps its history.
        """
        if self._phase in (_Phase.UNSTARTED, _Phase.AT_WORK):
            return []
        config = self._config()
        look = partial(saved_files.undeclared_directories, config.unit, self._of_any_service())
        found = await in_thread(look, limiter=self._threads)
        if found and has_places(config):
            held = await self._open_files(config.declared.accept_local_data)
            if held and not await self._open_files(config.declared.places):
                self._phase = _Phase.AT_WORK
                return []
        return found

    def _of_any_service(self) -> list[str]:
        """Nothing tells who has written a file, so another service's places do not count."""
        services = (self._config(), *self._guard.configured)
        return [path for each in services for path in (*each.declared.places, *each.all_files)]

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
