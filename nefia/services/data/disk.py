"""Reads the directories of the services' data in threads, since a share may hang."""

import os
from collections import defaultdict
from collections.abc import Callable
from functools import partial

import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import Permission
from nefia.base.threads import in_thread
from nefia.config import ServiceConfig
from nefia.config.confinement import directories_with_own_rule
from nefia.config.data_places import Place, local_directories, places_of
from nefia.config.schema.services import CommandConfig
from nefia.linux import mounts
from nefia.services.data import directories

LOOK_SECONDS = 5.0
DIGEST_SECONDS = 6 * 3600.0
"""How long a member waits for another to read a whole directory."""


class Disk:
    """Its methods raise NefiaError."""

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._threads: dict[str, trio.CapacityLimiter] = defaultdict(
            lambda: trio.CapacityLimiter(1)
        )
        """One for each directory, so that a hung share neither piles up nor holds up the others."""

    async def places_of(self, service: ServiceConfig) -> list[Place]:
        return await in_thread(places_of, [service])

    async def local_directories(self, service: ServiceConfig) -> list[str]:
        return await in_thread(local_directories, service)

    async def directories_with_own_rule(self, command: CommandConfig) -> list[str]:
        return await self._look(command.name, partial(directories_with_own_rule, command))

    async def has_mark(self, place: Place, token: str) -> bool:
        return await self._look(place.path, partial(directories.has_mark, place, token))

    async def is_absent(self, path: str) -> bool:
        return not await self._look(path, partial(os.path.isdir, path))

    async def is_on_own_disk(self, path: str) -> bool:
        return await self._look(path, partial(mounts.is_on_own_disk, path))

    async def identity_of(self, place: Place) -> int | None:
        return await self._look(place.path, partial(directories.identity_of, place))

    async def has_files(self, path: str) -> bool:
        return await self._look(path, partial(directories.has_files, path))

    async def extent(self, path: str) -> directories.Extent:
        return await in_thread(directories.extent, path, trio.from_thread.check_cancelled)

    async def digest(self, path: str) -> str:
        return await in_thread(directories.digest, path, trio.from_thread.check_cancelled)

    async def _look[T](self, path: str, function: Callable[[], T]) -> T:
        with self._clock.deadline_scope(self._clock.now() + LOOK_SECONDS):
            return await in_thread(function, limiter=self._threads[path])
        raise Permission(f"its file system has not answered within {LOOK_SECONDS:g} s")
