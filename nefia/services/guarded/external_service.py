"""The daemon's objects for the services that the guard runs."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.api.remarks.data import DataUndeclared
from nefia.api.remarks.files import UnpushedFilesRun
from nefia.api.remarks.units import UnitNotReloaded
from nefia.api.services import BEFORE_START_RUNS, ServiceDetail
from nefia.base.errors import GuardLost, ServiceFailed
from nefia.base.secret_files import UnusableFile
from nefia.base.text import listed
from nefia.config import ServiceConfig
from nefia.config.confinement import is_confined
from nefia.config.environment import with_env_file
from nefia.config.files import reading
from nefia.config.queue_worker import works_for_own_daemon
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.service_graph import graph_of
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.guard import STATE_DIR
from nefia.guard.commands import find_account
from nefia.guard.ipc import (
    Ask,
    Fence,
    Finish,
    GuardMessageMalformed,
    Start,
    Stop,
    ToGuard,
)
from nefia.guard.kinds import link_owner
from nefia.guard.kinds.factory import to_section
from nefia.linux.netlink import NETLINK_ROUTE, Netlink
from nefia.node.settings import script_digests, unit_digests
from nefia.services import systemd_units
from nefia.services.former_variables import mask_of
from nefia.services.guarded.failed_stops import FailedStops
from nefia.services.guarded.hook_script import build_hook_script
from nefia.services.guarded.promotions import Promotions
from nefia.services.guarded.unit_writes import Looker, UnitWrites
from nefia.services.interface import Remains, Tenure
from nefia.services.phases import OPERATOR_RESTARTS, OPERATOR_STOPS
from nefia.services.shares.claims import ShareClaims
lazy from nefia.services.compose.keeper import ProjectKeeper

POLL_SECONDS = 3.0
"""The pause between checks of a tunnel's interface, and of the guard's last status."""
MAX_READS = 2
"""The most threads that may be blocked on a hung disk. Each attempt to start can leave one."""
STARTS = ("migrate", "before_start", "run", "on_promote", "config")
"""The keys whose scripts make up a running service. Those of checks are read at each check."""


class GuardLink(Looker, Protocol):
    """The part of `GuardClient` that its services use."""

    state_dir: Path
    units: systemd_units.Units
    services: dict[str, ExternalService[Any]]
    started: dict[str, ServiceConfig]
    remains: dict[str, Remains]
    promotions: Promotions
    failed_stops: FailedStops
    shares: ShareClaims
    applied_files: Callable[[], Mapping[str, str]]

    def projects(self) -> ProjectKeeper: ...
    async def ask(self, make: Callable[[int], ToGuard]) -> str: ...
    def send(self, message: ToGuard) -> None: ...
    def forget(self, name: str) -> None: ...
    async def over(self) -> None: ...


class ExternalService[C: ServiceConfig]:
    """A `Service` that the guard runs. `services.kinds` chooses among the subclasses."""

    runs_scripts = False
    """A reload restarts it if its scripts or `files` have changed."""

    def __init__(self, config: C, guard: GuardLink) -> None:
        self.config = config
        self.detail = ServiceDetail()
        """The details from the guard's last `Statuses`."""
        self._guard = guard
        self._scripts: dict[str, str] = {}
        """The digests of the scripts that the current run was started with."""
        self._files: dict[str, bytes] = {}
        """The digests of the `files` that it was started or last reloaded with, also of those that
        another service lists."""
        self._intended: dict[str, bytes] | None = None
        """The digests that an operator has last applied, or None if the next start does that."""
        self._unintended: list[str] = []
        """The paths that had other digests at its last start. To refuse that start would turn a
        crash into an outage, so status has a fault."""
        self._edits: dict[str, bytes] = {}
        """Those of `_files` that were not as in the node's version, as after a failover to a
        standby with edits."""
        self._reads = trio.CapacityLimiter(MAX_READS)
        self._failed = trio.Event()
        self._failure = ""
        self._has_started = False
        """Its last start has succeeded."""

    async def start(self, tenure: Tenure) -> None:
        self._has_started = False
        self.detail = ServiceDetail()
        self._failed = trio.Event()
        try:
            await self._take_name()
            self._scripts = await self._script_digests()
            self._note_files(await self._file_digests())
            config = await self._with_env_file()
            error = await self._start(await self._start_message(tenure, config))
            error = error or await self._go_on(tenure)
        except (GuardLost, GuardMessageMalformed, ServiceFailed) as failure:
            error = failure.message
        if error:
            raise ServiceFailed(f"{self.config.name} did not start: {error}")
        self._has_started = True
        self._guard.send(Ask(self.config.name))

    async def _start_message(self, tenure: Tenure, config: ServiceConfig) -> Start:
        await tenure.sockets.open_for(config)
        environment = tenure.environment("leader", config)
        if works_for_own_daemon(config):
            environment[STATE_DIR] = str(self._guard.state_dir.absolute())
        shares = await self._guard.shares.claim(config)
        return Start(0, to_section(config), environment, shares=shares)

    def _note_files(self, files: dict[str, bytes]) -> None:
        if self._intended is None:
            self._intended = files
        changed = (path for path, it in files.items() if self._intended.get(path, it) != it)
        self._unintended = [path.removesuffix("/") for path in changed]
        self._edits = self._unlike_version(files)
        self._files = files

    def _unlike_version(self, files: dict[str, bytes]) -> dict[str, bytes]:
        applied = self._guard.applied_files() if files else {}
        return {path: it for path, it in files.items() if applied.get(path) not in (None, it.hex())}

    async def _with_env_file(self) -> ServiceConfig:
        """The guard reads no files, so it gets all variables as `env`. Raises ServiceFailed."""
        if not self.config.environment_file:
            return self.config
        try:
            return await self._read(with_env_file, self.config)
        except UnusableFile as error:
            raise ServiceFailed(str(error)) from None

    async def _take_name(self) -> None:
        """Wait until an earlier run under this name is gone, since its stop may have timed out.

        Until then `started` must describe that run, so that it can be fenced if the guard dies.
        """
        if self.config.name in self._guard.started and (error := await self._stop("it restarts")):
            raise ServiceFailed(error)
        self._guard.started[self.config.name] = self.config
        self._guard.services[self.config.name] = self

    async def _start(self, start: Start) -> str:
        """Have the guard start the service. Return the error, or ""."""

        def numbered(seq: int) -> Start:
            self._guard.remains[self.config.name] = Remains.SERVICE
            return replace(start, seq=seq)

        return await self._guard.ask(numbered)

    async def _go_on(self, tenure: Tenure) -> str:
        """Do what follows the guard's answer to `Start`. Return the error, or ""."""
        return ""

    async def _finish(self) -> str:
        return await self._guard.ask(lambda seq: Finish(seq, self.config.name))

    async def finish(self) -> None:
        """Have the guard run the rest of the start. Raises ServiceFailed."""
        try:
            error = await self._finish()
        except GuardLost as failure:
            error = failure.message
        if error:
            raise ServiceFailed(f"{self.config.name} did not start: {error}")

    async def _script_digests(self) -> dict[str, str]:
        return await self._read(script_digests, self.config, STARTS) if self.runs_scripts else {}

    async def _file_digests(self) -> dict[str, bytes]:
        """Without `files` no disk is needed, and a virtual IP never uses them."""
        if not (self.runs_scripts or self.config.units):
            return {}
        services = self._services_with_its_files()
        paths = graph_of(services).files_used_by(self.config)
        return await self._read(reading.digests, paths, services) if paths else {}

    def _services_with_its_files(self) -> Sequence[ServiceConfig]:
        """Return the services whose `files` it may use."""
        return [self.config]

    async def has_its_files(self) -> bool:
        """Return whether its `files` are unchanged. A path that has left the list is no change."""
        self._intended = await self._file_digests()  # Only a reload asks.
        return self._intended.items() <= self._files.items()

    async def _read[T](self, read: Callable[..., T], *arguments: object) -> T:
        """Call `read` in a thread, since disks and user directories may hang."""
        return await trio.to_thread.run_sync(
            read, *arguments, abandon_on_cancel=True, limiter=self._reads
        )

    async def failed(self) -> ServiceFailed:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._monitor)
            await self._failed.wait()
            nursery.cancel_scope.cancel()
        return ServiceFailed(f"it has ended by itself: {self._failure}")

    async def _monitor(self) -> None:
        """Poll for failures that the guard does not announce, such as a deleted interface.

        The guard puts addresses and routes back itself, and shows a `failure` in its status if it
        cannot.
        """
        while True:
            await self._guard.sleep(POLL_SECONDS)
            if failure := self._polled_failure():
                self.has_failed(failure)

    def _polled_failure(self) -> str:
        return self.detail.failure

    async def stop(self, reason: str) -> None:
        if reason in (OPERATOR_RESTARTS, OPERATOR_STOPS):
            self._intended = None
        if self._must_stop_cleanly:
            self._guard.failed_stops.forget(self.config.name)
        if self._may_unmount():  # A sync keeps its file system busy.
            await self._guard.shares.wait_for_syncs()
        try:
            await self._stop(reason)
        except GuardLost:
            await self._guard.over()  # The lost guard stops it unasked, or the next guard does.

    def _may_unmount(self) -> bool:
        return False

    @property
    def _must_stop_cleanly(self) -> bool:
        """A service that has failed is reported for that, and a worker for its interrupted jobs."""
        is_sound = self._has_started and not self._failed.is_set()
        return is_sound and self.config.may_store and not self.config.is_worker

    def stop_has_failed(self, error: str) -> None:
        if self._must_stop_cleanly:
            self._guard.failed_stops.add(self.config.name, error)

    async def _stop(self, reason: str) -> str:
        """Return "" once nothing is left of the service, or the refusal. Raises GuardLost."""
        name = self.config.name
        error = await self._guard.ask(lambda seq: Stop(seq, name, reason))
        if not error:
            self._guard.promotions.stopped(name)
            self._guard.started.pop(name, None)
            self._guard.forget(name)
        return error

    def fence(self) -> None:
        self._guard.send(Fence(self.config.name))

    def can_adopt(self, config: ServiceConfig) -> bool:
        """`refresh` finds out whether other `files` make a difference."""
        return evolve(config, files=self.config.files, validate=self.config.validate) == self.config

    async def restarts_for_files(self) -> bool:
        return self.runs_scripts

    def adopt(self, config: ServiceConfig) -> bool:
        if not self.can_adopt(config):
            return False
        self.config = cast(C, config)
        self._intended = None
        self._unintended = []
        self._edits = {}
        return True

    async def refresh(self) -> bool:
        await self._with_env_file()  # A service that could not start again must not be stopped.
        return self._scripts == await self._script_digests() and await self.has_its_files()

    async def reload(self) -> str | None:
        return f"a service of kind {self.config.kind} has nothing to reload"

    def status(self) -> ServiceDetail:
        edits = [path.removesuffix("/") for path in self._unlike_version(self._edits)]
        if not (self._unintended or edits):
            return self.detail
        fault = UnpushedFilesRun(self.config.name, listed(self._unintended or edits))
        return self.detail.with_remarks(fault)

    def has_failed(self, detail: str) -> None:
        self._failure = detail
        self._failed.set()


class AddressService(ExternalService[AddressConfig]):
    """Virtual IPs."""

    def status(self) -> ServiceDetail:
        return replace(self.detail, addresses=self.config.all_addresses)


class ProgramService[P: (CommandConfig, HookConfig)](ExternalService[P]):
    """The operator's own commands, which run under an account."""

    runs_scripts = True

    def _services_with_its_files(self) -> Sequence[ServiceConfig]:
        return self._guard.configured

    async def _start(self, start: Start) -> str:
        try:
            account = await self._read(find_account, *self.config.account)
        except KeyError as error:
            return f"there is no such account: {error}"
        if self.config.umask:
            account = replace(account, umask=int(self.config.umask, 8))
        start = replace(start, account=account)
        await self._record(start)
        return await super()._start(start)

    async def failed(self) -> ServiceFailed:
        error = await super().failed()
        if self._failure.startswith("exit code 0"):
            advice = (
                "if it goes to the background, use its option for staying in the foreground; if "
                "its work is done, make it a scheduled job; a worker that exits after each batch "
                "needs finishes_jobs: true, and must run for at least a second"
            )
            return ServiceFailed(f"{error.message}; {advice}")
        return error

    async def _record(self, start: Start) -> None:
        """Note what a later guard has to undo if this machine crashes."""


class CommandService(ProgramService[CommandConfig]):
    _is_preparing = False

    async def _start(self, start: Start) -> str:
        self._is_preparing = bool(self.config.before_start)
        try:
            return await super()._start(replace(start, is_confined=is_confined(self.config)))
        finally:
            self._is_preparing = False

    async def migrate(self, tenure: Tenure) -> None:
        """The guard runs it as a start without `run`, and the stop then removes what is left."""
        try:
            await self._take_name()
            config = evolve(cast(CommandConfig, await self._with_env_file()), run=())
            error = await self._start(await self._start_message(tenure, config))
            error = error or await self._stop("its migration has ended")
        except (GuardLost, GuardMessageMalformed, ServiceFailed) as failure:
            error = failure.message
        if error:
            raise ServiceFailed(f"{self.config.name} did not start: {error}")

    async def _go_on(self, tenure: Tenure) -> str:
        """A share may go during a migration, and `run` must not begin on the empty mount point."""
        if not self.config.before_start:
            return ""
        return await tenure.why_data_lost() or await self._finish()

    def unready_part(self) -> str:
        return BEFORE_START_RUNS if self._is_preparing else ""


class HookService(ProgramService[HookConfig]):
    def _may_unmount(self) -> bool:
        return bool(self.config.on_demote)

    async def _record(self, start: Start) -> None:
        await self._guard.promotions.add(self.config, start)


class TunnelLink(ExternalService[WireguardConfig]):
    """A tunnel's link and hooks. `hub.service` wraps it."""

    runs_scripts = True
    _index: int | None = None
    """The interface index of the link that the last start has made."""

    async def _start(self, start: Start) -> str:
        path = self.config.config
        try:
            hub = build_hook_script(self.config, await self._read(read_tunnel_file, path))
        except (OSError, ValueError) as error:
            return f"{path}: {error}"
        failure = await super()._start(replace(start, hub=hub))
        self._index = None
        with suppress(OSError):
            self._index = _index_of(self.config.interface)
        return failure

    def status(self) -> ServiceDetail:
        """The hub handles reloads itself, so this object cannot tell which files were applied."""
        return self.detail

    def _polled_failure(self) -> str:
        if self.detail.failure:
            return self.detail.failure
        with suppress(OSError):
            index = _index_of(self.config.interface)
            if index is None:
                return "something else has deleted its interface"
            if self._index not in (None, index):
                return "something else has replaced its interface"
        return ""


def _index_of(interface: str) -> int | None:
    """Return None if there is no such interface. Raises OSError."""
    with closing(Netlink(NETLINK_ROUTE)) as netlink:
        return netlink.find_link(interface)


async def stray_link(config: WireguardConfig) -> str:
    """Return a message if this standby has a link that may be the hub, or "". Raises OSError."""
    index = _index_of(config.interface)
    if index is None:
        return ""
    hub = partial(link_owner.hub_in, config.config)
    with suppress(OSError):  # A link whose owner cannot be told may be the hub.
        if await trio.to_thread.run_sync(link_owner.is_foreign, index, hub, abandon_on_cancel=True):
            return ""
    return (
        f"{config.interface} is up on this node, which does not lead; find out who brings it "
        f"up. If it has the hub's key, run ip link delete {config.interface}"
    )


class UnitService(ExternalService[SystemdConfig]):
    """A systemd unit. The guard starts and stops it, and the daemon asks systemd for its state."""

    _is_outdated = False
    """Its files have changed, and the reload has failed."""

    def __init__(self, config: SystemdConfig, guard: GuardLink) -> None:
        super().__init__(config, guard)
        self._writes = UnitWrites(guard, lambda: self.config)

    async def _start(self, start: Start) -> str:
        self._is_outdated = False
        began = self._guard.now()
        triggers, is_oneshot = await self._guard.units.prepare(self.config.unit)
        code = await self._read(unit_digests, self.config, self._guard.configured)
        self._writes.starts({**self._files, **code})
        error = await super()._start(replace(start, triggers=triggers, is_oneshot=is_oneshot))
        # systemctl reports success for a start that a condition has skipped.
        error = error or (await systemd_units.why_ended(self.config.unit))[0]
        # systemctl's own message only points to the journal.
        unit = self.config.unit
        seconds = self._guard.now() - began + 1
        if not error:
            return ""
        mask = await self._read(mask_of, self._guard.state_dir, self.config)
        cause = await systemd_units.logged_cause(unit, seconds, mask)
        return f"{unit} says: {cause}" if cause else error

    async def _monitor(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._writes.watch)
            self.has_failed(await self._guard.units.end_of(self.config.unit))
            nursery.cancel_scope.cancel()

    async def stop(self, reason: str) -> None:
        is_clean = self._must_stop_cleanly
        await super().stop(reason)
        self._writes.has_ended(is_clean=is_clean)

    def has_undeclared_data(self) -> bool:
        return self._writes.fault is not None

    async def undeclared_data(self) -> DataUndeclared | None:
        return await self._writes.look_now()

    async def needs_a_stop(self) -> bool:
        """No connection or job is cut for it, and no oneshot unit does its work twice."""
        if self.config.reload or self.config.is_worker or self.runs_once():
            return False
        return await self._writes.needs_a_stop()

    def runs_once(self) -> bool:
        return self._guard.units.may_be_oneshot(self.config.unit)

    def _may_unmount(self) -> bool:
        return self.runs_once()

    async def _is_up_to_date(self) -> bool:
        return not self._is_outdated and await self.has_its_files()

    async def would_reload(self) -> bool:
        return self.config.reload and not await self._is_up_to_date() and await self._can_reload()

    async def restarts_for_files(self) -> bool:
        with suppress(ServiceFailed):  # If systemd does not answer, the unit is left running.
            return not (self.config.reload and await self._can_reload())
        return False

    async def _can_reload(self) -> bool:
        [shown] = await systemd_units.show([self.config.unit], "CanReload")
        return shown["CanReload"] == "yes"

    async def refresh(self) -> bool:
        """A failed reload causes no restart, which the same files would probably fail too."""
        if await self._is_up_to_date():
            return True
        if not self.config.reload:
            return False  # A program may ignore at a reload what makes its next start fail.
        why_not = await self.reload()
        return not why_not

    async def reload(self) -> str | None:
        files = await self._file_digests()
        try:
            why_not = await systemd_units.reload(self.config.unit)
        except ServiceFailed, trio.Cancelled:
            self._is_outdated |= not files.items() <= self._files.items()
            raise
        if why_not is None:
            self._intended = files
            self._unintended = []
            self._edits = {}
            self._is_outdated = False
            if self.config.reload:  # Otherwise the push of these files still has to test a start.
                self._files = files
        return why_not

    def status(self) -> ServiceDetail:
        detail = super().status()
        if self._is_outdated:
            detail = detail.with_remarks(UnitNotReloaded(self.config.unit))
        if self._writes.fault:
            detail = detail.with_remarks(self._writes.fault)
        return detail
