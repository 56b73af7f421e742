"""The daemon's object for a Compose project, and the eligibility check of such projects."""

import secrets
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio
from msgspec.structs import replace

from nefia.base.clock import sleep
from nefia.base.errors import ServiceFailed
from nefia.base.mask import Mask
from nefia.base.program_output import MAX_OUTPUT_BYTES, cause_of_failure
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.compose import checks, engine
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed
from nefia.config.compose.named_files import with_named_files
from nefia.config.compose.project import Project, read_project, recent_project
from nefia.config.files import reading
from nefia.config.schema.compose import DOCKER, ComposeConfig
from nefia.guard.commands import find_account
from nefia.guard.ipc import Start
from nefia.guard.kinds.systemd import GatedSlice
from nefia.services.compose import fenced, leftovers
from nefia.services.compose.containers import (
    START_LABEL,
    Container,
    Patience,
    Severity,
    Trouble,
    containers_with,
    recent_crash,
    worst_trouble,
)
from nefia.services.compose.keeper import POLL_SECONDS, ProjectKeeper
from nefia.services.guarded.external_service import ExternalService

READY_POLL_SECONDS = 0.1
LAST_LINES = 20
DIAGNOSIS_SECONDS = 0.8
"""How long Docker gets to say what a container has printed, once the service has failed."""
VERDICT_SECONDS = 5.0
"""How long Docker gets to say how the containers have ended in a planned stop."""
KILLED = 137
"""The exit code of a container that was killed, by the guard's fence or for lack of memory."""


class ComposeService(ExternalService[ComposeConfig]):
    """A project. The guard starts and stops it, and the daemon asks Docker how it fares."""

    runs_scripts = True
    _project: Project
    """The project as it was read for the last start."""
    _unready_part = ""

    def unready_part(self) -> str:
        return self._unready_part

    @property
    def _keeper(self) -> ProjectKeeper:
        return self._guard.projects()

    async def _start(self, start: Start) -> str:
        keeper = self._keeper
        self._unready_part = ""
        deadline = keeper.clock.now() + self.config.start_timeout
        project = await keeper.in_thread(_runnable_project, self.config, start.environment)
        self._project = project
        await keeper.require_gate(self.config)
        try:
            await keeper.in_thread(leftovers.clear, project, self.config.slice)
        except DockerFailed as cause:
            raise ServiceFailed(f"cannot remove the leftovers of earlier starts: {cause}") from None
        label = keeper.starts[self.config.name] = secrets.token_hex(8)
        facts = fenced.facts_of(self.config, project, label, start.environment)
        account = await self._read(find_account, None, None)
        error = await super()._start(replace(start, project=facts, account=account))
        try:
            return error or await self._until_ready(deadline)
        finally:
            self._unready_part = ""

    async def _until_ready(self, deadline: float) -> str:
        """Return "" once all containers work, or else the reason why they do not."""
        clock = self._keeper.clock
        trouble = Trouble(Severity.PENDING, "Docker has not answered")
        with clock.deadline_scope(deadline):
            while not self._failed.is_set():
                with suppress(DockerFailed):
                    found = worst_trouble(self._project, await self._containers())
                    if found is None:
                        return ""
                    trouble = found
                    # At first no container exists, which is not worth saying.
                    self._unready_part = trouble.text if trouble.container else ""
                # The guard may have killed this container only because another has failed, in
                # which case its report is on the way.
                seconds = DIAGNOSIS_SECONDS if _was_killed(trouble) else READY_POLL_SECONDS
                with clock.deadline_scope(clock.now() + seconds):
                    await self._failed.wait()
                if trouble.severity is Severity.ENDED and not self._failed.is_set():
                    return await self._explained(trouble)
            return await self._why_compose_ended()
        return f"after {self.config.start_timeout:g} s, {await self._explained(trouble)}"

    async def failed(self) -> ServiceFailed:
        lasting: Trouble | None = None
        async with trio.open_nursery() as nursery:

            async def watch() -> None:
                nonlocal lasting
                lasting = await self._lasting_trouble()
                nursery.cancel_scope.cancel()

            nursery.start_soon(watch)
            await self._failed.wait()
            nursery.cancel_scope.cancel()
        if lasting is None:
            return ServiceFailed(await self._why_compose_ended())
        self._has_started = False  # Its containers may have been killed before any stop.
        return ServiceFailed(await self._explained(lasting))

    async def stop(self, reason: str) -> None:
        """`docker compose stop` succeeds even if it kills a container after its grace period."""
        await super().stop(reason)
        if not self._must_stop_cleanly:
            return
        clock = self._keeper.clock
        with suppress(DockerFailed), clock.deadline_scope(clock.now() + VERDICT_SECONDS):
            killed = [each for each in await self._containers() if each.exit_code == KILLED]
            if names := [each.name for each in killed if self._project.may_store(each.part)]:
                self.stop_has_failed(f"{listed(names)} had to be killed")

    async def _lasting_trouble(self) -> Trouble:
        """Wait until a container stays down or unhealthy. They may work while Docker is silent."""
        clock = self._keeper.clock
        patience = Patience(
            ailing=self.config.check_failures * self.config.check_interval,
            pending=self.config.start_timeout,
        )
        while True:
            await sleep(clock, POLL_SECONDS)
            try:
                trouble = worst_trouble(self._project, await self._containers())
                self._unready_part = trouble.text if trouble else await self._recent_crash()
            except DockerFailed:
                self._unready_part = ""
                continue
            if patience.is_over(trouble, clock.now()):
                assert trouble is not None
                return trouble

    async def _recent_crash(self) -> str:
        return await self._keeper.in_thread(recent_crash, self._keeper.starts[self.config.name])

    async def _containers(self) -> list[Container]:
        """Return the containers of the last start. Raises DockerFailed."""
        label = self._keeper.starts[self.config.name]
        return await self._keeper.in_thread(containers_with, START_LABEL, label)

    async def _why_compose_ended(self) -> str:
        """Name the container that has made `docker compose up` end, or else quote Compose."""
        clock = self._keeper.clock
        with suppress(DockerFailed), clock.deadline_scope(clock.now() + DIAGNOSIS_SECONDS):
            containers = [each for each in await self._containers() if each.exit_code != KILLED]
            trouble = worst_trouble(self._project, containers)
            if trouble and trouble.container and trouble.severity is not Severity.PENDING:
                return await self._explained(trouble)
        return f"docker compose up has ended: {self._failure}"

    async def _explained(self, trouble: Trouble) -> str:
        """Return the trouble, with the last lines of its container."""
        if trouble.container is None:
            return trouble.text
        command = (*DOCKER, "logs", f"--tail={LAST_LINES}", trouble.container.id)
        clock = self._keeper.clock
        with suppress(OSError), clock.deadline_scope(clock.now() + DIAGNOSIS_SECONDS / 2):
            done = await trio.run_process(
                command, capture_stdout=True, stderr=subprocess.STDOUT, check=False
            )
            mask = Mask([*self.config.env, *self._project.secrets])
            if cause := cause_of_failure(mask.output(done.stdout[-MAX_OUTPUT_BYTES:])):
                return f"{trouble.text}: {cause}"
            return trouble.text
        # A busy Docker answers too late, but Compose has printed the container's lines too.
        if self._failed.is_set():
            return f"{trouble.text}; docker compose up has ended: {self._failure}"
        return trouble.text

    async def refresh(self) -> bool:
        if await super().refresh():
            return True
        # A project that could not start again must not be stopped.
        _require_none(await self._keeper.in_thread(checks.obstacles_of, self.config))
        return False

    async def _file_digests(self) -> dict[str, bytes]:
        """The images count too, since a build or a pull gives a tag another one."""
        service = await self._read(with_named_files, self.config)
        files = await self._read(reading.digests, service.all_files, [service])
        images = await self._read(lambda: dict(checks.image_digests(self.config)))
        return files | {name: repr(value).encode() for name, value in images.items()}


def _was_killed(trouble: Trouble) -> bool:
    return trouble.container is not None and trouble.container.exit_code == KILLED


def _runnable_project(service: ComposeConfig, start: Mapping[str, str]) -> Project:
    """Read the project, and make sure that it can run here. Blocks. Raises ServiceFailed."""
    try:
        project = read_project(service, start)
        _require_verified_volumes(service, project)
    except ProjectInvalid as error:
        raise ServiceFailed(str(error)) from None
    _require_none(checks.judge(service, project))
    return project


def _require_verified_volumes(service: ComposeConfig, project: Project) -> None:
    """The data was verified before the start's own variables were known. Raises ProjectInvalid."""
    for name in (*service.declared.data, *service.declared.shared_data):
        volume = project.volumes.get(name)
        if volume and volume != recent_project(service).volumes.get(name):
            raise ProjectInvalid(
                f"the volume {name} is another at each start, so its data cannot be verified; use "
                "no NEFIA_ variable in it or in the project's name"
            )


def _require_none(obstacles: checks.Obstacles) -> None:
    if first := next(iter(obstacles), None):
        raise ServiceFailed(first)


async def why_projects_cannot_run(services: Sequence[ServiceConfig]) -> str:
    """Return why this node could not run one of the projects, or ""."""
    return await trio.to_thread.run_sync(_first_obstacle, services, abandon_on_cancel=True)


def _first_obstacle(services: Sequence[ServiceConfig]) -> str:
    for service in (each for each in services if isinstance(each, ComposeConfig)):
        try:
            engine.ping()
        except DockerFailed as error:
            return f"{service.name} cannot run: {error}"
        if clash := next(checks.namesakes(service, services), None):
            return clash
        # An operator edits the file before pulling its new image, and that must not move a project
        # that runs here. Neither a push nor a reload applies a file that cannot run.
        with suppress(OSError):
            if GatedSlice(service.slice).has_processes():
                continue
        if obstacle := next(iter(checks.obstacles_of(service, is_fresh=False)), None):
            return obstacle
    return ""
