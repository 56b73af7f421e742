"""Decides when the commands of `nefia service exec`, the *consoles*, may run, and ends them.

A console runs a service's code on its data, so it may live no longer than the service itself could:
within one tenure, on one version of the service, and while the data is there. It does not depend on
the service's own process, which may be stopped, or may crash and restart meanwhile.

The guard fences a console like any command. This module only ends it in time for a planned change,
and tells its caller why.
"""

from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Protocol

import trio
from attrs import define, field

from nefia.base import race
from nefia.base.clock import NodeClock
from nefia.base.errors import Conflict, NefiaError, Overloaded, ServiceFailed
from nefia.guard.console import MAX_CONSOLES
from nefia.services.interface import DataSource, Tenure

STOP_SECONDS = 2.0
"""How long a console may take to exit when it is told to. A switchover or a push waits for that."""
KILL_SECONDS = 3.0
"""The further wait for a killed console. One that takes longer hangs in the kernel."""
START_SECONDS = 30.0
COMPARE_SECONDS = 10.0
TENURE_OVER = "this node no longer runs the services"
CALLER_GONE = "its caller has gone"


class ConsoleCommand(Protocol):
    """One command that the guard runs in a service's name."""

    async def start(self, tenure: Tenure) -> None:
        """Raises ServiceFailed."""

    async def exit_code(self) -> int | None:
        """Wait for its end. Return None if the guard has ended it with the tenure."""

    async def refresh(self) -> bool:
        """Return whether the service's files are as they were at the start."""

    async def stop(self, reason: str) -> None: ...
    def fence(self) -> None: ...


@define(eq=False)
class _Console:
    service: str
    command: ConsoleCommand
    has_started: bool = False
    reason: str = ""
    """Why it has to end."""
    must_end: trio.Event = field(factory=trio.Event)
    is_gone: trio.Event = field(factory=trio.Event)

    def end(self, reason: str) -> None:
        self.reason = self.reason or reason
        self.must_end.set()


class Consoles:
    """The consoles of one supervisor. `hold(name)` says why that service may not start now."""

    def __init__(self, clock: NodeClock, data: DataSource, hold: Callable[[str], str]) -> None:
        self._clock = clock
        self._data = data
        self._hold = hold
        self._tenure: Tenure | None = None
        self._open: dict[int, _Console] = {}
        """By their numbers. The guard keeps a little for each name, so numbers are used again."""

    async def run(
        self, service: str, make: Callable[[int], ConsoleCommand], caller_gone: trio.Event
    ) -> int:
        """Run a console, and return its exit code once nothing is left of it. Raises NefiaError.

        `make` gets a number that no other console has.
        """
        tenure = self._tenure
        if tenure is None:
            raise Conflict(
                "this node leads, but does not run the services just now",
                hint="see nefia service list, and try again",
            )
        if hold := self._hold(service):
            raise Conflict(f"{service} cannot start now: {hold}", hint="try again in a moment")
        if len(self._open) >= MAX_CONSOLES:
            raise Overloaded(f"{MAX_CONSOLES} such commands are running", hint="end one of them")
        number = next(each for each in count(1) if each not in self._open)
        console = self._open[number] = _Console(service, make(number))
        try:
            outcome = await race.first(
                partial(self._until_exit, console, tenure),
                partial(self._until_told, console),
                partial(self._until_set, console, caller_gone),
            )
            await self._remove(console)
        finally:
            console.command.fence()
            del self._open[number]
            console.is_gone.set()
        if isinstance(outcome, NefiaError):
            raise outcome
        return outcome

    async def _until_exit(self, console: _Console, tenure: Tenure) -> int | NefiaError:
        if refusal := await self._start(console, tenure):
            return ServiceFailed(f"the command was not run as {console.service}: {refusal}")
        console.has_started = True

        async def watch_data() -> None:
            lost = partial(self._data.until_lost, console.service)
            moved = partial(self._data.until_moved, console.service)
            console.end(await race.first(lost, moved))

        async with trio.open_nursery() as nursery:
            if self._data.has_data(console.service):
                nursery.start_soon(watch_data)
            code = await console.command.exit_code()
            nursery.cancel_scope.cancel()
        if code is None:
            console.end(TENURE_OVER)
            return await self._until_told(console)
        return code

    async def _start(self, console: _Console, tenure: Tenure) -> str:
        """Return why the console has not started, or ""."""
        with self._clock.deadline_scope(self._clock.now() + START_SECONDS):
            has_data = self._data.has_data(console.service)
            if has_data and (obstacle := await self._data.examine(console.service)):
                return obstacle
            try:
                await console.command.start(tenure)
            except ServiceFailed as failure:
                return failure.message
            return ""
        return f"it has not started within {START_SECONDS:g} s"

    async def _until_told(self, console: _Console) -> int | NefiaError:
        await console.must_end.wait()
        return ServiceFailed(
            f"the command was ended: {console.reason}",
            changed="unknown",
            hint="find out how far it has come before you run it again",
        )

    async def _until_set(self, console: _Console, caller_gone: trio.Event) -> int | NefiaError:
        await caller_gone.wait()
        console.end(CALLER_GONE)
        return await self._until_told(console)

    async def _remove(self, console: _Console) -> None:
        """Stop what is left. The guard kills it after `STOP_SECONDS`."""
        with self._clock.deadline_scope(self._clock.now() + STOP_SECONDS + KILL_SECONDS):
            await console.command.stop(console.reason or "it has ended")

    # What the supervisor tells.

    def tenure_begins(self, tenure: Tenure) -> None:
        self._tenure = tenure

    def tenure_ends(self, reason: str = TENURE_OVER) -> None:
        """End all consoles, and let none begin."""
        self._tenure = None
        for console in self._open.values():
            console.end(reason)

    async def end_all(self, reason: str) -> None:
        """Like `tenure_ends`, for a planned stop, which waits for them."""
        self.tenure_ends(f"the services move or stop ({reason})")
        await self.until_ended()

    def end_those_of(self, services: Container[str]) -> None:
        """End the consoles of services that a push or a reload changes."""
        for console in self._open.values():
            if console.service in services:
                console.end(f"a push or a reload changes {console.service}")

    async def compare_files(self) -> None:
        """End the consoles whose files a reload has applied, also if their service is stopped."""
        with self._clock.deadline_scope(self._clock.now() + COMPARE_SECONDS):
            for console in [each for each in self._open.values() if each.has_started]:
                with suppress(ServiceFailed):  # The service itself reports an unusable env_file.
                    if not await console.command.refresh():
                        self.end_those_of([console.service])

    async def until_ended(self) -> None:
        """Wait until nothing is left of the consoles that were told to end."""
        for console in [each for each in self._open.values() if each.reason]:
            await console.is_gone.wait()
