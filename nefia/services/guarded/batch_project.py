"""The daemon's objects for Compose projects, whose containers may exit with 0 after a batch.

That is no failure if the container is meant to be restarted. Its restart policy says so, and Docker
then starts it again. In a project that is a worker it needs no policy, and nefia starts it again
once no other container runs. Beside running containers, its exit is a failure.
"""

from contextlib import suppress
from datetime import datetime

from attrs import evolve
from msgspec import Struct

from nefia.base.errors import ServiceFailed
from nefia.config.compose import engine
from nefia.config.compose.engine import DockerFailed
from nefia.services.compose.containers import Container
from nefia.services.guarded.compose_service import ComposeService
from nefia.services.interface import BATCH_SECONDS, BatchEnded


class _LastRun(Struct, rename="pascal"):
    started_at: datetime
    finished_at: datetime


class _Inspected(Struct, rename="pascal"):
    state: _LastRun


class BatchProject(ComposeService):
    async def _containers(self) -> list[Container]:
        """A container counts as running while Docker pauses between two of its batches."""
        found = []
        for each in await super()._containers():
            is_pausing = each.state == "restarting" and await self._has_ended_batch(each)
            found.append(evolve(each, state="running") if is_pausing else each)
        return found

    async def _until_ready(self, deadline: float) -> str:
        """On a busy machine, a short batch can end before any look has found it running."""
        error = await super()._until_ready(deadline)
        return "" if error and await self._is_between_batches() else error

    async def failed(self) -> ServiceFailed:
        error = await super().failed()
        return BatchEnded(error.message) if await self._is_between_batches() else error

    async def _is_between_batches(self) -> bool:
        with suppress(DockerFailed):
            containers = await super()._containers()
            lasting = [each for each in containers if not self._project.may_exit(each.part)]
            have_ended_batch = [await self._has_ended_batch(each) for each in lasting]
            return bool(lasting) and all(have_ended_batch)
        return False

    async def _has_ended_batch(self, container: Container) -> bool:
        if not (self.config.is_worker or self._project.parts[container.part].is_always_restarted):
            return False
        if container.exit_code == 0:
            return await self._keeper.in_thread(_has_worked, container)
        return self._is_restarted_after_success(container)

    def _is_restarted_after_success(self, container: Container) -> bool:
        """Compose ends if Docker restarts a container before Compose has seen it restarting.

        Docker then knows only the next run, which the guard may have killed since. The exit code
        of the batch is in Compose's last line. Its length is lost, so it counts as long enough. A
        container that always exits at once still fails, since Compose mostly sees the restart.
        """
        if not self._failed.is_set():
            return False
        name = container.name.removeprefix(f"{container.project}-")
        return self._failure.endswith(f" {name} exited with code 0")


class WorkerProject(BatchProject):
    def interrupt(self, reason: str) -> None:
        self.fence()


def _has_worked(container: Container) -> bool:
    """Return whether its last run was long enough for a batch. Blocks. Raises DockerFailed."""
    found = engine.get(_Inspected, f"/containers/{container.id}/json")
    if found is None:
        return False
    seconds = (found.state.finished_at - found.state.started_at).total_seconds()
    # The end is before the start if Docker has just started it again.
    return seconds >= BATCH_SECONDS or seconds < 0
