"""What the daemon knows of the services that still save after their tenure."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import PurePath

import trio

from nefia.base.clock import NodeClock
from nefia.base.errors import GuardLost
from nefia.guard.ipc import ForbidSaving, ToGuard
from nefia.guard.stop_budget import SAVING_KILL_SECONDS, SAVING_SECONDS

GUARD_SECONDS = 6.0
"""How long a new daemon waits for a guard's word. After that, its status shows the services of an
earlier guard as stopping (`GuardClient.doubt_inherited`)."""


class SavingServices:
    """`ask` and `available` are those of the guard's client."""

    def __init__(
        self,
        clock: NodeClock,
        ask: Callable[[Callable[[int], ToGuard]], Awaitable[str]],
        available: Callable[[], Awaitable[None]],
    ) -> None:
        self._clock = clock
        self._ask = ask
        self._available = available
        self._directories: Mapping[str, Collection[str]] = {}
        self._since: dict[str, float] = {}
        self._changed = trio.Event()

    @property
    def names(self) -> Collection[str]:
        return self._directories.keys()

    def update(self, directories: Mapping[str, Collection[str]]) -> None:
        """Take the guard's word: the directories of each service that still saves."""
        self._directories = directories
        self._since = {name: self._since.get(name, self._clock.now()) for name in directories}
        self._changed.set()
        self._changed = trio.Event()

    def is_in_time(self, name: str) -> bool:
        """Return True if the service saves, and need not have been killed yet."""
        if name not in self._since:
            return False
        return self._clock.now() < self._since[name] + SAVING_SECONDS + SAVING_KILL_SECONDS

    def obstacle(self, name: str, directories: Iterable[str]) -> str:
        """Return why a service with these directories must not start yet, or "".

        A reload may have given the saving service another name meanwhile.
        """
        if name in self._directories:
            return "its last run is still saving its data"
        for path in directories:
            for other, its in self._directories.items():
                if any(_overlap(path, each) for each in its):
                    return f"the last run of {other} is still saving to {path}"
        return ""

    async def wait_for(self, names: Collection[str]) -> None:
        """Wait until none of these services is known to save."""
        with self._clock.deadline_scope(self._clock.now() + GUARD_SECONDS):
            await self._available()
        while any(name in self._directories for name in names):
            await self._changed.wait()

    async def forbid(self, names: Collection[str]) -> None:
        """See `ForbidSaving`."""
        with suppress(GuardLost):  # Without a guard, no tenure runs.
            await self._ask(lambda seq: ForbidSaving(seq, tuple(names)))
        await self.wait_for(names)


def _overlap(one: str, other: str) -> bool:
    return PurePath(one).is_relative_to(other) or PurePath(other).is_relative_to(one)
