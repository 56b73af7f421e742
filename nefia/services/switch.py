"""Stops the services that would restart for a push, before their files change.

A program may import a module or read a template at any time, so it must not run while its files are
replaced. Suppose that a push changes /opt/shop, which the server `web` and the worker `jobs` use.
The new files have been written under hidden names, and the *switch* passes through these stages:

1. FINISHING_JOBS. `jobs` takes no new job, and `web` serves on. If `web` crashes, it restarts on
   the old files. If it stays down, the jobs are interrupted, since only the new files can help.
2. STOPPING. `web` stops. The services that the push does not concern run on.
3. STOPPED. The caller renames the files and reloads, and both services start in their order.

If the files cannot be renamed, the switch is CALLED_OFF, and both start again on the old files.

A node that runs none of these services, such as a standby, is STOPPED at once. So is a leader as
soon as its tenure ends, and whoever leads next starts the new version.
"""

from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Protocol

from nefia.base.clock import NodeClock
from nefia.config import ServiceConfig
from nefia.services import phases
from nefia.services.consoles import Consoles
from nefia.services.interface import RestartsForPush
from nefia.services.phases import Phase
from nefia.services.supervised import Supervised

LINGER_SECONDS = 5.0
"""How long a switch waits for the remains of a stopped service. They have been killed, so whatever
takes longer hangs in the kernel, and runs no code again."""
NEW_FILES = "it starts once the pushed files are in place"


class Stage(Enum):
    NONE = auto()
    FINISHING_JOBS = auto()
    STOPPING = auto()
    STOPPED = auto()
    CALLED_OFF = auto()


class SwitchedServices(Protocol):
    """The part of the supervisor that a switch uses."""

    all: list[Supervised]
    consoles: Consoles

    @property
    def removed(self) -> Sequence[Supervised]: ...
    @property
    def may_start(self) -> bool: ...
    def reconsider_all(self) -> None: ...
    def restart_in_order(self, services: Sequence[Supervised]) -> None: ...
    def finish_jobs_of(self, workers: Sequence[Supervised]) -> None: ...
    def interrupt(self, workers: Sequence[Supervised]) -> None: ...
    async def until_changed(self) -> None: ...


class Switch:
    """The switches of one supervisor, one at a time.

    Call `begin`, `until_jobs_end`, `stop` and `until_stopped`, and at last `end` or `call_off`.
    The waits may be cancelled and repeated.
    """

    def __init__(self, supervisor: SwitchedServices, clock: NodeClock) -> None:
        self._supervisor = supervisor
        self._clock = clock
        self._stage = Stage.NONE
        self._names: Collection[str] = ()
        """The services that restart."""
        self._have_run: Collection[str] = ()
        """Those of them that have run on the old files."""

    async def restarting(self, coming: Sequence[ServiceConfig], users: Collection[str]) -> set[str]:
        """Return the services to stop before the files of `users` change. `coming` is the new list.

        If any service restarts for its files, those that restart for their settings stop with it.
        They thus keep their order, and no job of an old worker meets a migration.
        """
        by_name = {each.name: each for each in coming}
        for_files = {each.name for each in self._supervisor.removed if each.name in users}
        for_settings = {each.name for each in self._supervisor.removed if each.is_worker}
        for each in [*self._supervisor.all]:
            service = each.service
            if not isinstance(service, RestartsForPush) or each.carries_clients:
                continue
            if each.companion_of or (each.phase is Phase.IDLE and each.lingers_since is None):
                continue
            is_replaced = each.name not in by_name or not service.can_adopt(by_name[each.name])
            if each.name in users and (is_replaced or await service.restarts_for_files()):
                for_files.add(each.name)
            elif is_replaced:
                for_settings.add(each.name)
        return for_files | for_settings if for_files else set()

    def begin(self, names: Collection[str]) -> None:
        """Have the workers among these services finish their jobs."""
        if self._stage is Stage.STOPPED:  # The last attempt may have renamed some of their files.
            names = {*names, *self._names}
        self._names = names
        self._have_run = {each.name for each in self._services if each.has_run}
        may_run = bool(names) and self._supervisor.may_start
        self._stage = Stage.FINISHING_JOBS if may_run else Stage.STOPPED
        self._supervisor.finish_jobs_of([each for each in self._services if each.is_worker])

    async def until_jobs_end(self) -> None:
        """Wait for the workers, unless a service that the push may cure stays down."""
        while self._stage is Stage.FINISHING_JOBS:
            services = self._services
            is_any_down = any(_stays_down(it, it.name in self._have_run) for it in services)
            if is_any_down or not any(it.may_have_jobs for it in services):
                return
            await self._supervisor.until_changed()

    def stop(self) -> None:
        """Interrupt the jobs that are left, and have the services leave in reverse order."""
        if self._stage is not Stage.FINISHING_JOBS:
            return
        self._stage = Stage.STOPPING
        supervisor = self._supervisor
        supervisor.interrupt([each for each in self._services if each.may_have_jobs])
        supervisor.restart_in_order([each for each in supervisor.all if each.name in self._names])

    async def until_stopped(self) -> None:
        await self._supervisor.consoles.until_ended()
        while any(each.phase in phases.STARTED for each in self._services):
            await self._supervisor.until_changed()
        with self._clock.deadline_scope(self._clock.now() + LINGER_SECONDS):
            while any(each.lingers_since is not None for each in self._services):
                await self._supervisor.until_changed()
        self._stage = Stage.STOPPED

    def end(self) -> None:
        """Let the services start, since the new files and the new list are in force."""
        self._stage = Stage.NONE
        self._supervisor.reconsider_all()

    def call_off(self) -> None:
        """Let the services start again on the old files, which must be whole."""
        self._stage = Stage.CALLED_OFF
        self._supervisor.reconsider_all()

    def tenure_ends(self) -> None:
        """The next tenure starts nothing on the old files."""
        self._have_run = ()
        if self.is_waiting:
            self._stage = Stage.STOPPED

    @property
    def _services(self) -> list[Supervised]:
        listed = (*self._supervisor.removed, *self._supervisor.all)
        return [each for each in listed if each.name in self._names]

    # What the supervisor and the installation ask.

    @property
    def is_waiting(self) -> bool:
        """True while this leader keeps the old version for the sake of its running services."""
        return self._stage in (Stage.FINISHING_JOBS, Stage.STOPPING)

    def pauses(self, worker: Supervised) -> bool:
        return self._stage is Stage.FINISHING_JOBS and worker.name in self._names

    def restarts_on_old_files(self, each: Supervised) -> bool:
        """Return whether the service may start although this node lacks the newest version.

        Such a start must leave that version's `migrate` and its trial alone.
        """
        has_old_files = self._stage in (Stage.FINISHING_JOBS, Stage.CALLED_OFF)
        return has_old_files and each.name in self._have_run

    def hold(self, each: Supervised) -> str:
        """Return why the service must not start now, or ""."""
        is_under_way = self.is_waiting or self._stage is Stage.STOPPED
        if is_under_way and each.name in self._names and not self.restarts_on_old_files(each):
            return NEW_FILES
        return ""


def _stays_down(each: Supervised, may_restart: bool) -> bool:
    """Return whether a service is down, and one restart has not brought it back.

    A service that had not run when the switch began is not started on the old files any more.
    """
    if each.is_worker or not (each.is_wanted and each.is_vital):
        return False
    if each.has_run:
        return each.has_failed and (each.failures > 1 or not may_restart)
    return each.has_failed or each.phase is not Phase.STARTING
