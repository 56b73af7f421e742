"""Keeps the gates of one daemon's projects in force, and stops containers outside the fence.

A *stray* is a container of a project that runs although nefia has not started it in this tenure.
It is from before the project was given to nefia, or from a `docker compose up` that somebody has
typed, which makes the containers again outside their slice. Every node looks for strays each
second.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.remarks.compose import OneOffContainerRuns, StrayContainerRuns
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.project import recent_project
from nefia.config.schema.compose import ComposeConfig
from nefia.services import systemd_units
from nefia.services.compose import containers, gates
from nefia.services.compose.containers import Container

POLL_SECONDS = 1.0
MAX_THREADS = 32
"""Docker's answers have a time limit, but a disk may hang."""

_log = structlog.get_logger("nefia.services")


class ProjectKeeper:
    """`configured` returns the services of nefia.yaml, and `started` those that may be running."""

    def __init__(
        self,
        state_dir: Path,
        clock: NodeClock,
        configured: Callable[[], Iterable[ServiceConfig]],
        started: Callable[[], Mapping[str, ServiceConfig]],
    ) -> None:
        self.clock = clock
        self.starts: dict[str, str] = {}
        """The label of the newest start of each service. It counts while the service is started."""
        self._state_dir = state_dir
        self._configured = configured
        self._started = started
        self._projects: dict[str, str] = {}
        """The name of each service's project. It stays while somebody edits the file."""
        self._without_restart: dict[str, set[str]] = {}
        """By service, the containers at rest whose restart policy has been taken away."""
        self._remarks: dict[str, dict[str, Remark]] = {}
        """By service and container."""
        self._threads = trio.CapacityLimiter(MAX_THREADS)
        self._last_error = ""

    def remarks(self) -> list[Remark]:
        return [remark for of_service in self._remarks.values() for remark in of_service.values()]

    async def in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        call = partial(function, *arguments)
        return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=self._threads)

    async def run(self) -> None:
        """Return when this node has neither a project nor a gate any more."""
        while await self.keep_once():
            await sleep(self.clock, POLL_SECONDS)

    async def keep_once(self) -> bool:
        """Correct what is wrong, and return whether anything is left to look after."""
        services = _projects_among(self._configured())
        wanted = {each.slice for each in (*services, *_projects_among(self._started().values()))}
        try:
            await self.in_thread(gates.write_gates, self._state_dir, wanted)
            gated = await self.in_thread(systemd_units.gated_slices, self._state_dir)
            for name in gated.keys() - wanted:
                await self.in_thread(gates.remove_gate, name)
                _log.info("project_ungated", slice=name)
            self._last_error = ""
        except (OSError, DockerFailed) as error:
            if str(error) != self._last_error:
                _log.error("gates_not_kept", error=str(error))
            self._last_error = str(error)
        self._remarks = {it.name: self._remarks.get(it.name, {}) for it in services}
        async with trio.open_nursery() as nursery:
            for service in services:
                nursery.start_soon(self._remove_strays, service)
        return bool(wanted or self._last_error or _projects_among(self._configured()))

    async def require_gate(self, service: ComposeConfig) -> None:
        """Make sure that systemd has read the slice's file. Raises ServiceFailed."""
        path = systemd_units.DROP_INS / service.slice
        if owner := await self.in_thread(systemd_units.owner_of, self._state_dir, path):
            raise ServiceFailed(
                f"{service.slice} belongs to the nefia of {owner}; if that is no longer used, "
                f"delete {path}"
            )
        try:
            await self.in_thread(gates.write_gates, self._state_dir, [service.slice])
        except OSError as error:
            raise ServiceFailed(f"cannot write the start gate: {error}") from None
        # systemd reads the file when it loads the slice, unless it had loaded the slice before.
        [shown] = await systemd_units.show([service.slice], "FragmentPath")
        if not shown["FragmentPath"]:
            await systemd_units.systemctl("daemon-reload")

    async def _remove_strays(self, service: ComposeConfig) -> None:
        try:
            foreign = await self._foreign_containers(service)
        except DockerFailed:
            return  # The eligibility check reports that.
        known = self._without_restart.get(service.name, set())
        self._without_restart[service.name] = known = known & {each.id for each in foreign}
        self._remarks[service.name] = remarks = {}
        async with trio.open_nursery() as nursery:
            for container in foreign:
                if container.is_one_off and container.is_alive:
                    remarks[container.id] = OneOffContainerRuns(service.name, container.name)
                elif not container.is_one_off and (container.is_alive or container.id not in known):
                    nursery.start_soon(self._put_to_rest, service, container)

    async def _foreign_containers(self, service: ComposeConfig) -> list[Container]:
        """Return the service's containers that no current start has made. Raises DockerFailed."""
        with suppress(ProjectInvalid):
            self._projects[service.name] = (await self.in_thread(recent_project, service)).name
        path = systemd_units.DROP_INS / service.slice
        other_daemon = await self.in_thread(systemd_units.owner_of, self._state_dir, path)
        if other_daemon or service.name not in self._projects:
            return []
        own_starts = self._current_starts()
        project = self._projects[service.name]
        found = await self.in_thread(containers.containers_of, project, service.slice)
        own_starts |= self._current_starts()  # A start may have come while Docker answered.
        return [each for each in found if each.start not in own_starts]

    def _current_starts(self) -> set[str]:
        return {label for name, label in self.starts.items() if name in self._started()}

    async def _put_to_rest(self, service: ComposeConfig, container: Container) -> None:
        """Take a container's restart policy away, and stop it. Warn for as long as it runs."""
        with suppress(DockerFailed):  # The next poll tries again.
            await self.in_thread(containers.forbid_restarts, container)
            self._without_restart[service.name].add(container.id)
        # Docker may still be trying to restart one of ours that was fenced, which it cannot.
        if not container.is_alive or (container.start and container.state == "restarting"):
            return
        remarks = self._remarks[service.name]
        is_stray = not container.start  # Otherwise Docker has not yet heard of the fence.
        if is_stray:
            remarks[container.id] = StrayContainerRuns(
                service.name, container.name, "it is stopping"
            )
        try:
            await self.in_thread(containers.stop, container)
        except DockerFailed as error:
            remarks[container.id] = StrayContainerRuns(service.name, container.name, str(error))
            return
        if is_stray:
            del remarks[container.id]
            _log.warning("stray_container_stopped", service=service.name, container=container.name)


def _projects_among(services: Iterable[ServiceConfig]) -> list[ComposeConfig]:
    return [each for each in services if isinstance(each, ComposeConfig)]
