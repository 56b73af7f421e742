"""Gets the services that a reload has kept to use their files as they are now.

Suppose that a reload leaves the settings of `web` and `proxy` alone, but the files of both have
changed, and `proxy` is a unit with `reload: true`. Each passes through these states of `Files`:

    web     CURRENT ─► STALE ─► COMPARING ─► it is replaced, and starts in its turn
    proxy   CURRENT ─► STALE ─► COMPARING ─► AWAITS_TURN ─► it reloads ─► CURRENT

Until all services have been compared, none gets a turn to stop or to start, since the order depends
on which of them restart. A service that is starting stays STALE, and is compared once it runs.

A push does not let it come to this for the services that restart: see `switch`.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Protocol

import structlog

from nefia.base.clock import NodeClock
from nefia.base.errors import ServiceFailed
from nefia.services.interface import ReloadsFiles, ServiceState, UsesFiles
from nefia.services.phases import Phase
from nefia.services.supervised import Files, Supervised

REFRESH_SECONDS = 10.0
"""How long a reload waits for the files of one service, since a disk may hang."""

_log = structlog.get_logger("nefia.services")


class Stage(Enum):
    SETTLED = auto()
    COMPARING = auto()
    """The list of services has been replaced, and it is not known yet which others must restart."""


class ReloadedServices(Protocol):
    """The part of the supervisor that a reload uses."""

    all: list[Supervised]

    @property
    def is_running(self) -> bool: ...
    def advance(self) -> None: ...
    def reconsider_all(self) -> None: ...
    def restart_in_order(self, services: Sequence[Supervised]) -> None: ...
    def restart_afresh(self, each: Supervised) -> None: ...
    def run_in_turn(self, each: Supervised, work: Callable[[], Awaitable[None]]) -> None: ...


class Reload:
    """The reloads of one supervisor. It calls `begin`, and `compare` must follow."""

    def __init__(self, supervisor: ReloadedServices, clock: NodeClock) -> None:
        self._supervisor = supervisor
        self._clock = clock
        self._stage = Stage.SETTLED
        self._number = 0
        """Counts the reloads. A look at a service's files says nothing about a later reload."""

    @property
    def is_comparing(self) -> bool:
        return self._stage is Stage.COMPARING

    def begin(self, kept: Sequence[Supervised]) -> None:
        """Note that the list has been replaced, and that these services have stayed in it."""
        self._number += 1
        for each in kept:
            each.files = Files.STALE
        has_any_run = any(each.has_run for each in self._supervisor.all)
        self._stage = Stage.COMPARING if has_any_run else Stage.SETTLED

    async def compare(self) -> None:
        """Restart or reload each service whose files have changed.

        A service that keeps failing starts afresh, since the change may be the remedy. One that is
        between two runs must not get new files before an earlier service has migrated.
        """
        supervisor = self._supervisor
        for each in supervisor.all:
            if each.files is Files.STALE and each.phase in (Phase.RUNNING, Phase.KEPT):
                await self.compare_running(each)
            elif await self._has_new_files_between_runs(each):
                supervisor.restart_in_order([each])
            elif _is_retrying(each):
                supervisor.restart_afresh(each)
        self._stage = Stage.SETTLED
        supervisor.reconsider_all()

    async def _has_new_files_between_runs(self, each: Supervised) -> bool:
        if not (each.files is Files.STALE and each.has_run and each.phase is not Phase.STARTING):
            return False
        if not (self._supervisor.is_running and isinstance(each.service, UsesFiles)):
            return False
        return await self._ask(each, each.service.has_its_files) is False

    async def compare_running(self, each: Supervised) -> None:
        """Apply the files now, or give the service a place in the order of starts."""
        number = self._number
        each.files = Files.COMPARING
        try:
            if await self._would_reload(each) and self._supervisor.is_running:
                self._move(each, number, Files.COMPARING, Files.AWAITS_TURN)
                self._supervisor.run_in_turn(each, partial(self._reload, each, number))
            else:
                await self._apply_files(each)
        finally:
            self._move(each, number, Files.COMPARING, Files.CURRENT)
        self._supervisor.advance()

    async def _would_reload(self, each: Supervised) -> bool:
        service = each.service
        return isinstance(service, ReloadsFiles) and bool(
            await self._ask(each, service.would_reload)
        )

    async def _reload(self, each: Supervised, number: int) -> None:
        """Reload a service whose turn has come, unless it has stopped or left meanwhile."""
        try:
            if each in self._supervisor.all and each.phase is Phase.RUNNING:
                await self._apply_files(each)
        finally:
            self._move(each, number, Files.AWAITS_TURN, Files.CURRENT)

    def _move(self, each: Supervised, number: int, old: Files, new: Files) -> None:
        """Change the state, unless a later reload or a start of the service has come first."""
        if number == self._number and each.files is old:
            each.files = new

    async def _apply_files(self, each: Supervised) -> None:
        running_since = each.since
        is_applied = await self._ask(each, each.service.refresh)
        if is_applied:
            _log.info("service_reloaded", service=each.name)
        elif is_applied is False:
            is_up = each.phase in (Phase.STARTING, Phase.RUNNING)
            has_read_them = is_up and each.since != running_since
            if not has_read_them:
                self._supervisor.restart_in_order([each])

    async def _ask(self, each: Supervised, question: Callable[[], Awaitable[bool]]) -> bool | None:
        """Ask a service about its files. Log a failure, and return None for it."""
        error = ServiceFailed(f"its files were not read within {REFRESH_SECONDS:g} s")
        with self._clock.deadline_scope(self._clock.now() + REFRESH_SECONDS):
            try:
                return await question()
            except ServiceFailed as failure:
                error = failure
        _log.error("service_not_reloaded", service=each.name, error=error.message, hint=error.hint)
        return None


def _is_retrying(each: Supervised) -> bool:
    is_before_running = each.state in (ServiceState.WAITING, ServiceState.STARTING)
    return bool(each.failures) and (each.phase is Phase.FAILED or is_before_running)
