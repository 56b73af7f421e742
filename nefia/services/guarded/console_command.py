"""Has the guard run the command of `nefia service exec`, as a service with another name and `run`.

So it gets the service's user, variables, directory, confinement, grants and fence by the very code
that gives them to the service.
"""

import math
from typing import Protocol

import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.files import reading
from nefia.config.queue_worker import works_for_own_daemon
from nefia.config.schema.services import CommandConfig
from nefia.config.service_graph import graph_of
from nefia.guard import STATE_DIR
from nefia.guard.console import Exec, Streams
from nefia.guard.ipc import Start
from nefia.node.settings import script_digests
from nefia.services.consoles import STOP_SECONDS
from nefia.services.guarded.external_service import STARTS, CommandService, GuardLink
from nefia.services.interface import Tenure

SIGNALLED = 128
"""A shell adds this to the number of the signal that has ended a command."""


class LeasedGuard(GuardLink, Protocol):
    @property
    def lease_end(self) -> float: ...


class GuardedConsole(CommandService):
    """Implements `consoles.ConsoleCommand`. `is_attached` is set once it has taken its streams."""

    def __init__(
        self,
        service: CommandConfig,
        guard: LeasedGuard,
        number: int,
        *,
        request: Exec,
        streams: Streams,
        is_attached: trio.Event,
    ) -> None:
        console = evolve(
            service,
            name=f"{service.name}+exec{number}",  # No service can have this name.
            run=request.argv,
            before_start=(),
            schedule=None,
            finishes_jobs=False,
            # A shell on a terminal ignores SIGTERM.
            stop_signal="TERM" if request.terminal is None else "HUP",
            stop_timeout=STOP_SECONDS,
            own_stop_seconds=0.0,
        )
        super().__init__(console, guard)
        self._service = service
        self._leased = guard
        self._terminal = request.terminal
        self._streams = streams
        self._is_attached = is_attached
        self._code: int | None = None
        self._has_exited = trio.Event()

    async def start(self, tenure: Tenure) -> None:
        try:
            await super().start(tenure)
        except ServiceFailed:
            # A quick command may exit before the guard calls it started. So does one that cannot be
            # run, which has told the caller why.
            if not (self._has_exited.is_set() and self._is_attached.is_set()):
                raise

    async def _start_message(self, tenure: Tenure, config: ServiceConfig) -> Start:
        start = await super()._start_message(tenure, config)
        environment = dict(start.environment)
        if works_for_own_daemon(self._service):
            environment[STATE_DIR] = str(self._guard.state_dir.absolute())
        if self._terminal:
            environment["TERM"] = self._terminal
        return replace(start, environment=environment, streams=self._streams)

    def has_exited(self, code: int) -> None:
        """The guard announces the end of a tenure before it signals anything."""
        if self._leased.lease_end > -math.inf:
            self._code = code if code >= 0 else SIGNALLED - code
        self._has_exited.set()

    async def exit_code(self) -> int | None:
        await self._has_exited.wait()
        return self._code

    async def _script_digests(self) -> dict[str, str]:
        return await self._read(script_digests, self._service, STARTS)

    async def _file_digests(self) -> dict[str, bytes]:
        services = self._guard.configured
        paths = graph_of(services).files_used_by(self._service)
        return await self._read(reading.digests, paths, services) if paths else {}

    @property
    def _must_stop_cleanly(self) -> bool:
        """How a console has ended is for its caller to know, and no fault of the service."""
        return False
