"""The daemon's client of the guard: it finds or starts one, passes on the lease, and watches it.

`open_guard` connects to a guard that listens in the state directory, as it does under systemd, or
else starts one. A lost guard is replaced. The new one is available once it has made sure that
nothing is left of the old one's services. `state` has those phases.

A frozen guard would stop nothing, so the daemon always knows by when it must next hear from the
guard, and kills a guard that is late (`_kill_if_frozen`):

* In a tenure, the guard must say that it is ending the services (`Ending`) by half of the stop
  budget after the lease. Each renewal that it acknowledges moves that time.
* After `Ending` it must confirm the fence (`Fenced`), a quarter of the budget after that was due.
* Kept services have such a time of their own, at the end of their longer lease.
* Between tenures it must answer the question for its status within `IDLE_TIMEOUT_SECONDS`.

The *stop budget* is the time between the end of the lease and the start of another leader's
services. *Kept* services are the virtual IPs and tunnels that the guard leaves in place for a while
after the lease has lapsed, in case this node resumes its term.
"""

import math
import os
import signal
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import structlog
import trio

from nefia.api.remarks import Remark
from nefia.api.services import ServiceDetail
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost
from nefia.base.mask import Mask
from nefia.base.procfs import still_runs
from nefia.base.threads import in_thread
from nefia.config import ServiceConfig
from nefia.guard.identity import identity_of
from nefia.guard.ipc import (
    Ask,
    AskOpenFiles,
    AskTail,
    Begin,
    Configure,
    End,
    Ending,
    Exited,
    Failed,
    Fenced,
    FromGuard,
    Gone,
    GuardMessageMalformed,
    LeaseHeld,
    OpenFile,
    Over,
    Pledged,
    Recipients,
    Renew,
    Saving,
    Section,
    Statuses,
    TailPart,
    ToGuard,
    Unsynced,
)
from nefia.guard.kinds.factory import to_section
from nefia.guard.stop_budget import FENCE_AT, FENCE_TAKES, KEPT_BUDGET, extension_of
from nefia.services import fencing_status, systemd_units, worker_units
from nefia.services.guard_client.connection import (
    GuardConnection,
    OtherVersion,
    connect_guard,
    start_guard,
)
from nefia.services.guard_client.fallback_fencing import fence_without_guard, may_be_stuck
from nefia.services.guard_client.state import GuardState, Phase
from nefia.services.guarded.console_command import GuardedConsole
from nefia.services.guarded.external_service import ExternalService
from nefia.services.guarded.failed_stops import FailedStops
from nefia.services.guarded.promotions import Promotions
from nefia.services.interface import Remains
from nefia.services.kinds import kind_of
from nefia.services.saving import SavingServices
from nefia.services.shares.claims import ShareClaims
from nefia.services.shares.fence_client import FenceClient
from nefia.services.shares.locate import Found, shares_of
lazy from nefia.services.compose.keeper import ProjectKeeper

UNIT_ONLY = "NEFIA_GUARD"
"""If this variable is `unit`, systemd runs the guard, and the daemon never starts one itself."""
RETRY_SECONDS = 0.5
"""The pause between attempts to get a guard."""
EXIT_SECONDS = 5.0
"""How long an exiting daemon waits for a guard that it has started."""
STATUS_SECONDS = 1.0
IDLE_TIMEOUT_SECONDS = 3.0
"""The time in which a guard without a tenure must answer. If it is frozen it cannot begin one, and
this node would wrongly count as eligible."""
RECEIVE_SECONDS = 0.02
"""The time that the daemon needs to read messages that have already arrived."""
CONFIRMATION_SECONDS = 5.0
"""A guard that works has confirmed by this time after the daemon's start that nothing is left."""
DEATH_SECONDS = 0.2
"""A killed guard that is still connected after this time waits inside the kernel."""
MAX_SHARE_LOOKS = 8
"""The most threads that may wait for shares that hang. Each attempt to start can leave one."""

_STARTING = "the guard is starting"
_log = structlog.get_logger("nefia.guard")


class GuardClient:
    """Implements `nefia.services.interface.Guard`. Use `open_guard` to create one."""

    def __init__(
        self,
        services: Sequence[ServiceConfig],
        state_dir: Path,
        clock: NodeClock,
        environment: Mapping[str, str],
        own_paths: Sequence[Path] = (),
    ) -> None:
        self.on_lease: Callable[[float], None] = lambda lease_end: None
        self.on_remains: Callable[[], None] = lambda: None
        self.applied_files: Callable[[], Mapping[str, str]] = dict
        """Returns the digests of the files in the version of the node, which may restart."""
        self.remains: dict[str, Remains] = {}
        self.kept: frozenset[str] = frozenset()
        self._inherited = {each.name for each in services if each.is_external}
        """The services that an earlier daemon may have run, until a guard confirms their end."""
        self.lease_end = -math.inf
        """The end of the lease that the guard has acknowledged, or -infinity between tenures."""
        self.no_nftables = ""
        self._configs = services
        self.units = systemd_units.Units(
            state_dir,
            lambda: _units_of(self._configs),
            lambda: _units_of(self.started.values()),
            lambda: worker_units.stop_seconds([*self._configs, *self.started.values()]),
            lambda: self._configs,
        )
        self._projects: ProjectKeeper | None = None
        self._reconfigured = trio.Event()
        self.state_dir = state_dir
        self._clock = clock
        self._environment = environment
        self._connection: GuardConnection | None = None
        self._pid: int | None = None
        """The PID of the current guard, from its hello until it is lost."""
        self._state = GuardState(GuardLost(_STARTING))
        self.services: dict[str, ExternalService[Any]] = {}
        """The service that was last started under each name, which gets the guard's messages."""
        self.started: dict[str, ServiceConfig] = {}
        """The services that the guard was asked to run and that may not be gone, by name."""
        self.promotions = Promotions(state_dir, clock)
        self.failed_stops = FailedStops(state_dir, clock)
        self.saving = SavingServices(clock, self.ask, self.available)
        self._own_paths = (state_dir, *own_paths)
        self._share_looks = trio.CapacityLimiter(MAX_SHARE_LOOKS)
        self.shares = ShareClaims(self, clock, self._shares_of, FenceClient(state_dir, clock))
        self._is_fenced = True
        """False from the beginning of a tenure until the guard sends `Fenced`."""
        self._has_replaced_guard = False
        """A guard of another version is ended only once, since its unit may start it again."""
        self._stop_budget = 0.0
        self._commitment = ""
        self._fence_peers: Sequence[tuple[str, int]] = ()
        self._until_due: trio.CancelScope | None = None
        """The scope in which `_kill_if_frozen` sleeps until `_due`."""
        self._message_due = math.inf
        """A guard that has sent no expected message by this time is frozen."""
        self._kept_due = math.inf
        """A guard that has not ended the kept services by this time is frozen."""

    # The `Guard` protocol.

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        connection = self._connected()
        if not math.isfinite(lease_end):
            raise GuardLost("there is no lease yet")
        self._stop_budget = stop_budget
        try:
            error = await connection.ask(
                lambda seq: Begin(self._state.requested(seq), term, lease_end, stop_budget)
            )
        except trio.Cancelled:
            self.lapse("the start of the tenure was cancelled")
            raise
        if not error and self._is_fenced:
            error = "its lease has ended meanwhile"
        if error:
            self.lapse("it was refused")
            raise GuardLost(f"the guard refuses term {term}: {error}")
        self._lease_held(lease_end)
        return self._commitment

    def renew(self, lease_end: float) -> None:
        if self._connection is not None and math.isfinite(lease_end):
            self._connection.renew(Renew(lease_end))

    def lapse(self, reason: str) -> None:
        if self.lease_end > -math.inf and extension_of(self._stop_budget):
            self._keep(name for name, config in self.started.items() if kind_of(config).is_kept)
        self._end(lambda seq: End(seq, reason, is_lapse=True))

    def end(self, reason: str, *, force: bool = False) -> None:
        self._end(lambda seq: End(seq, reason, force))
        self._keep(())

    def _end(self, make: Callable[[int], End]) -> None:
        self._state.ended()
        if self.lease_end > -math.inf:
            now = self._clock.now()
            self._expect_message_by(min(self._message_due, now + FENCE_AT * self._stop_budget))
        self.lease_end = -math.inf
        if self._connection is not None:
            self._connection.send(make(self._state.requested(self._connection.next_seq())))

    async def over(self) -> None:
        await self._state.wait_until_ready()

    async def available(self) -> None:
        await self._state.wait_until_available()

    async def unavailable(self) -> None:
        await self._state.wait_until_unavailable()

    @property
    def why_missing(self) -> str:
        loss = self._state.loss
        if loss is None:
            return ""
        return "; ".join(filter(None, (loss.message, loss.hint)))

    async def lost(self) -> GuardLost:
        return await self._state.wait_until_lost()

    def service(self, config: ServiceConfig) -> ExternalService[Any]:
        make = kind_of(config).guarded
        assert make is not None, "this kind runs inside the daemon"
        return make(self)

    async def tail(self, name: str, after: int, count: int) -> TailPart | None:
        answer = await self._connected().answer_to(lambda seq: AskTail(seq, name, after, count))
        return answer.tail

    async def open_files(self, unit: str, allowed: tuple[str, ...]) -> tuple[OpenFile, ...]:
        answer = await self._connected().answer_to(lambda seq: AskOpenFiles(seq, unit, allowed))
        if answer.error:
            _log.warning("open_files_unknown", unit=unit, error=answer.error)
        return answer.open_files

    def remarks(self) -> list[Remark]:
        of_projects = self._projects.remarks() if self._projects else []
        of_stops = self.failed_stops.remarks()
        of_shares = self.shares.remarks()
        of_units = self.units.remarks()
        return [*self.promotions.remarks(), *of_units, *of_projects, *of_stops, *of_shares]

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        """Set the configured services. The guard removes their leftovers once nothing runs."""
        self._configs = services
        self.units.reconfigured()
        self._reconfigured.set()
        if self._connection is not None:
            self._configure(self._connection)

    def set_fence_peers(self, addresses: Sequence[tuple[str, int]]) -> None:
        self._fence_peers = addresses
        self.send(Recipients(list(addresses)))

    # The `GuardLink` protocol.

    @property
    def configured(self) -> Sequence[ServiceConfig]:
        return self._configs

    async def ask(self, make: Callable[[int], ToGuard]) -> str:
        """Send a request, and return the error of its answer, or "". Raises GuardLost."""
        return self._masked(await self._connected().ask(make))

    def projects(self) -> ProjectKeeper:
        if self._projects is None:
            from nefia.services.compose.keeper import ProjectKeeper  # Few nodes need it.

            self._projects = ProjectKeeper(
                self.state_dir, self._clock, lambda: self._configs, lambda: self.started
            )
        return self._projects

    def now(self) -> float:
        return self._clock.now()

    async def sleep(self, seconds: float) -> None:
        await sleep(self._clock, seconds)

    def send(self, message: ToGuard) -> None:
        if self._connection is not None:
            self._connection.send(message)

    def forget(self, name: str) -> None:
        """Note that nothing remains of a service."""
        self.shares.service_ended(name)
        self._inherited.discard(name)
        self._keep(self.kept - {name})
        if self.remains.pop(name, None):
            self.on_remains()

    async def _shares_of(self, service: ServiceConfig) -> list[Found]:
        return await in_thread(shares_of, service, self._own_paths, limiter=self._share_looks)

    # Finding, watching and replacing the guard.

    async def run(self) -> None:
        """Keep a guard available until cancelled."""
        while True:
            try:
                await self._run_one()
            except GuardLost as error:
                earlier_loss = self._state.loss
                if earlier_loss is None or earlier_loss.message != error.message:
                    hint = {"hint": error.hint} if error.hint else {}
                    _log.warning("guard_lost", error=error.message, **hint)
                self._lose(error)
                self._until_due = None
                self._message_due = math.inf
                self._is_fenced = True
                pid = self._pid
                self._pid = None
                if pid is not None and not still_runs(pid):
                    await self._fence_in_its_place()
                if earlier_loss is not None:  # A guard that has worked is replaced at once.
                    await sleep(self._clock, RETRY_SECONDS)

    async def keep_projects(self) -> None:
        """Look after Compose projects and their gates whenever there are any, until cancelled."""
        has_gates = bool(systemd_units.gated_slices(self.state_dir))
        while True:
            self._reconfigured = trio.Event()
            if has_gates or any(kind_of(each).has_containers for each in self._configs):
                await self.projects().run()
                has_gates = False
            await self._reconfigured.wait()

    async def doubt_inherited(self) -> None:
        """Assume that an earlier daemon's services remain, if no guard has denied it by now."""
        await sleep(self._clock, CONFIRMATION_SECONDS)
        if not self._inherited:
            return
        if await trio.to_thread.run_sync(may_be_stuck, self.state_dir, abandon_on_cancel=True):
            if self._state.loss and self._state.loss.message == _STARTING:
                self._state.lost(GuardLost("the guard does not answer", hint="see its log"))
            self.remains |= dict.fromkeys(self._inherited, Remains.SERVICE)
            self.on_remains()

    async def _fence_in_its_place(self) -> None:
        """Fence before the next guard exists, whose services would look the same."""
        ran = list(self.started.values())
        await trio.to_thread.run_sync(
            fence_without_guard, self.state_dir, ran, abandon_on_cancel=True
        )

    async def _run_one(self) -> None:
        """Work with one guard until it is lost, and then raise GuardLost."""
        process = None
        connection = await trio.to_thread.run_sync(  # The socket's inode is on a disk.
            connect_guard, self.state_dir, abandon_on_cancel=True
        )
        if connection is None:
            if os.environ.get(UNIT_ONLY) == "unit":
                raise GuardLost(
                    f"no guard listens in {self.state_dir}",
                    hint="see systemctl status nefia-guard",
                )
            connection, process = await start_guard(self.state_dir, self._environment)
        try:
            hello = await connection.hello(self._clock)
            _log.info("guard_found" if process is None else "guard_started", pid=hello.pid)
            await self.promotions.connected(identity_of(connection.pid), self._configs)
            self._connection = connection
            self._pid = connection.pid
            self._state.connected()
            self.saving.update({})  # This guard says so itself if any service still saves.
            connection.send(Recipients(list(self._fence_peers)))
            self._configure(connection)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._poll_status, connection)
                nursery.start_soon(self._kill_if_frozen, connection)
                await connection.run(self._handle)
                nursery.cancel_scope.cancel()
            raise GuardLost(connection.lost_because)
        except OtherVersion:
            # An upgrade has left it running. Its unit starts the installed version in its place.
            if not self._has_replaced_guard:
                self._has_replaced_guard = True
                connection.kill_guard(signal.SIGTERM)
            raise
        finally:
            # Otherwise the guard would wait to prove the daemon's exit.
            self.end("the daemon ends")
            self._connection = None
            connection.close("the daemon ends")
            if process is not None:
                await self._await_exit(process)

    async def _await_exit(self, process: trio.Process) -> None:
        """Wait for the guard's exit, which comes once nothing is left of its services."""
        with self._clock.deadline_scope(self._clock.now() + EXIT_SECONDS) as scope:
            scope.shield = True
            await process.wait()

    async def _poll_status(self, connection: GuardConnection) -> None:
        while True:
            await sleep(self._clock, STATUS_SECONDS)
            connection.send(Ask())
            if self.lease_end == -math.inf and self._message_due == math.inf:
                self._expect_message_by(self._clock.now() + IDLE_TIMEOUT_SECONDS)

    async def _kill_if_frozen(self, connection: GuardConnection) -> None:
        """Kill a guard that does not answer in time.

        A frozen guard stops nothing, but a dead one does: its children die with it, and the next
        guard removes the rest.
        """
        while True:
            self._until_due = self._clock.deadline_scope(self._due)
            with self._until_due:
                await trio.sleep_forever()
            # The guard may have sent a message while this daemon was frozen itself.
            await sleep(self._clock, RECEIVE_SECONDS)
            if self._clock.now() >= self._due + (1 - FENCE_AT) * self._stop_budget:
                # The whole budget has passed. If both were frozen, the guard only begins to fence
                # now.
                await sleep(self._clock, FENCE_TAKES * self._stop_budget)
            if self._clock.now() >= self._due and not connection.has_unread():
                _log.error("guard_stands_still", pid=connection.pid, then="it is killed")
                connection.kill_guard()
                await self._fence_in_its_place()
                await sleep(self._clock, DEATH_SECONDS)  # The guard's death cancels this task.
                return self._abandon(connection)

    def _abandon(self, connection: GuardConnection) -> None:
        """Give up a guard that does not die. It would keep every request waiting."""
        reason = f"the guard, PID {connection.pid}, is stuck and cannot be killed"
        _log.error("guard_lost", error=reason)
        self._lose(GuardLost(reason))
        connection.close(reason)

    @property
    def _due(self) -> float:
        return min(self._message_due, self._kept_due) if self.kept else self._message_due

    def _expect_message_by(self, when: float) -> None:
        self._message_due = when
        self._watch_due()

    def _watch_due(self) -> None:
        if self._until_due is not None:
            self._clock.move_deadline(self._until_due, self._due)

    def _keep(self, names: Iterable[str]) -> None:
        before = self.kept
        self.kept = frozenset(names)
        if self.kept != before:
            self._watch_due()
            self.on_remains()

    def _configure(self, connection: GuardConnection) -> None:
        seq = self._state.requested(connection.next_seq())
        try:
            connection.send(Configure(seq, _sections(self._configs), self.promotions.orphans()))
        except GuardMessageMalformed as error:
            connection.close(f"the services of nefia.yaml are too large: {error.message}")

    def _connected(self) -> GuardConnection:
        if self._connection is None:
            loss = self._state.loss or GuardLost("it is ending")  # during `_await_exit`
            raise GuardLost(f"there is no guard: {loss.message}", hint=loss.hint)
        return self._connection

    def _lose(self, error: GuardLost) -> None:
        self.lease_end = -math.inf
        self._state.lost(error)
        self._keep(())

    # Messages from the guard.

    def _handle(self, message: FromGuard) -> None:  # noqa: C901 - one case for each message
        match message:
            case LeaseHeld(lease_end):
                self._handle_lease(lease_end)
            case Pledged(commitment):
                self._commitment = commitment
                self._is_fenced = False
            case Over(seq, kept):
                self._handle_over(seq, kept)
            case Failed(name, detail):
                if service := self.services.get(name):
                    service.has_failed(detail)
            case Exited(name, code):
                if isinstance(console := self.services.get(name), GuardedConsole):
                    console.has_exited(code)
            case Gone(name, is_cleaned_up, error, stop_error):
                self.promotions.clean_up_ended(name, error)
                self._handle_stop_error(name, stop_error)
                self._handle_gone(name, is_cleaned_up)
            case Ending():
                self._handle_ending(message)
            case Fenced():
                self._is_fenced = True
                self._expect_message_by(math.inf)
            case Saving(services):
                self._handle_saving(services)
            case Unsynced(shares):
                self.shares.inherit(shares)
            case Statuses():
                self._handle_statuses(message)
            case _:
                raise AssertionError(f"unexpected message from the guard: {message}")

    def _masked(self, error: str) -> str:
        """Mask the `env` of all services in the command lines. The guard has masked the output."""
        if not error:
            return ""
        services = (*self._configs, *self.started.values())
        return Mask(variable for each in services for variable in each.env).command(error)

    def _handle_lease(self, lease_end: float) -> None:
        if self.lease_end > -math.inf:
            self._lease_held(lease_end)
        else:
            self._extend_kept(lease_end)
            self.on_lease(lease_end)

    def _handle_over(self, seq: int, kept: Collection[str]) -> None:
        """Note that the guard has read request `seq`, and runs only `kept` and saving services."""
        kept = {*kept, *self.saving.names}
        self.promotions.guard_is_idle(has_demoted_orphans=seq == self._state.awaited_seq)
        if self._state.is_awaited(seq):
            self.started = {name: each for name, each in self.started.items() if name in kept}
            self.services = {name: each for name, each in self.services.items() if name in kept}
            for name in {*self.remains, *self._inherited}.difference(kept):
                self.forget(name)
            self.shares.all_ended(but=kept)
            self._state.over()

    def _handle_saving(self, services: Mapping[str, Collection[str]]) -> None:
        for ended in {*self.saving.names} - services.keys():
            self.started.pop(ended, None)
            self.services.pop(ended, None)
        self.saving.update(services)
        self.remains |= dict.fromkeys(services, Remains.SERVICE)
        self.on_remains()

    def _handle_stop_error(self, name: str, error: str) -> None:
        if error and (service := self.services.get(name)):
            service.stop_has_failed(self._masked(error))

    def _handle_gone(self, name: str, is_cleaned_up: bool) -> None:
        if is_cleaned_up:
            self.forget(name)
            return
        self._inherited.discard(name)
        self._keep(self.kept - {name})
        if name in self.remains:
            self.remains[name] = Remains.CLEAN_UP

    def _handle_ending(self, ending: Ending) -> None:
        now = self._clock.now()
        budget = self._stop_budget
        force_at = min(self._message_due, now + FENCE_AT * budget)
        self._expect_message_by(max(now, force_at) + FENCE_TAKES * budget)
        self.lease_end = -math.inf  # The guard does not repeat this `Ending` after `end`.
        if self._state.phase is Phase.READY:  # It is the kept services that end.
            self._state.ended()
        self._keep(ending.kept)
        kept = {"kept": [*ending.kept]} if ending.kept else {}
        _log.info("guard_ends_services", reason=ending.reason, **kept)
        if ending.leaving:
            self._lose(GuardLost(f"the guard ends: {ending.reason}"))

    def _handle_statuses(self, statuses: Statuses) -> None:
        if self._is_fenced:
            self._expect_message_by(math.inf)  # In a tenure, the lease's end sets the deadline.
        self.no_nftables = statuses.no_nftables
        for name, section in statuses.services.items():
            if service := self.services.get(name):
                config = service.config
                detail = msgspec.convert(section, ServiceDetail)
                service.detail = fencing_status.describe(
                    config.kind, kind_of(config).fences, detail, statuses.means, self._stop_budget
                )
                if reason := fencing_status.why_unsafe(detail, self._stop_budget):
                    service.has_failed(reason)

    def _lease_held(self, lease_end: float) -> None:
        self.lease_end = lease_end
        self._extend_kept(lease_end)
        self._expect_message_by(lease_end + FENCE_AT * self._stop_budget)
        self.on_lease(lease_end)

    def _extend_kept(self, lease_end: float) -> None:
        self._kept_due = lease_end + extension_of(self._stop_budget) + FENCE_AT * KEPT_BUDGET
        self._watch_due()


def _units_of(services: Iterable[ServiceConfig]) -> set[str]:
    return {unit for each in services for unit in each.units}


def _sections(services: Sequence[ServiceConfig]) -> list[Section]:
    return [to_section(e) for e in services if e.is_external and kind_of(e).has_leftovers]


@asynccontextmanager
async def open_guard(
    services: Sequence[ServiceConfig],
    state_dir: Path,
    clock: NodeClock,
    environment: Mapping[str, str] | None = None,
    own_paths: Sequence[Path] = (),
) -> AsyncIterator[GuardClient]:
    """Keep a guard available during the block. Its services are ended afterwards.

    `environment` is added to this process's own for a guard that the daemon starts. No gate is
    put before an NFS server that has one of the `own_paths`.
    """
    client = GuardClient(services, state_dir, clock, environment or {}, own_paths)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.run)
        nursery.start_soon(client.doubt_inherited)
        nursery.start_soon(client.promotions.run)
        nursery.start_soon(client.failed_stops.run)
        nursery.start_soon(client.units.run, clock)
        nursery.start_soon(client.keep_projects)
        nursery.start_soon(client.shares.run)
        yield client
        nursery.cancel_scope.cancel()
