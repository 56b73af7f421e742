"""Watches a confined command's directories in `accept_local_data`, which have no token.

Suppose that a disk is mounted on such a directory after the command's start. Landlock then refuses
each write there, while the command's health check passes. Only a restart gives it a new rule.

No data is at stake, so a directory that does not answer is passed over until the next look.
"""

from contextlib import suppress

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.config.data_places import Place
from nefia.config.schema.services import CommandConfig
from nefia.services.data.disk import Disk
from nefia.services.data.watch import WATCH_SECONDS

_ABSENT = -1
"""The identity of a directory that does not exist."""


class LocalWatch:
    """The directories of one start of one command."""

    def __init__(self, command: CommandConfig, clock: NodeClock, disk: Disk) -> None:
        self._command = command
        self._clock = clock
        self._disk = disk
        self._paths: list[str] | None = None
        self._identities: dict[str, int] = {}

    async def first_look(self) -> None:
        """Note what each directory is before the start. That start may create a missing one."""
        for path in await self._watched():
            identity = await self._identity_of(path)
            if identity is not None and identity != _ABSENT:
                self._identities[path] = identity

    async def until_replaced(self) -> str:
        """Call it once the command runs."""
        while True:
            for path in await self._watched():
                identity = await self._identity_of(path)
                if identity is not None and self._identities.setdefault(path, identity) != identity:
                    return f"{path} was removed, replaced or mounted after its start"
            await sleep(self._clock, WATCH_SECONDS)

    async def _watched(self) -> list[str]:
        if self._paths is None:
            with suppress(NefiaError):
                self._paths = await self._disk.directories_with_own_rule(self._command)
        return self._paths or []

    async def _identity_of(self, path: str) -> int | None:
        with suppress(NefiaError):
            if await self._disk.is_absent(path):
                return _ABSENT
            return await self._disk.identity_of(Place(path, is_shared=False))
        return None
