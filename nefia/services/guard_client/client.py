"""The guard, as its daemon sees it: found or started, told of leases, asked to run services.

`open_guard` keeps a guard at hand: one that listens in the state directory, as a unit of systemd's,
or else one that it starts. A guard that is lost is followed by another as soon as that has made
sure that nothing is left of what the first one ran.
"""

from __future__ import annotations

import grp
import math
import os
import pwd
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import structlog
import trio
from msgspec.structs import replace

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import GuardLost, InvalidConfiguration, ServiceFailed
from nefia.config import EXTERNAL_KINDS, ServiceConfig
from nefia.config.schema.services import HookConfig, ProgramBase, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.guard.ipc import (
    Account,
    Ask,
    Begin,
    Configure,
    End,
    Ending,
    Failed,
    Fence,
    Fenced,
    Finish,
    FromGuard,
    GuardMessageMalformed,
    HubFacts,
    LeaseHeld,
    Over,
    Pledged,
    Recipients,
    Renew,
    Section,
    Start,
    Statuses,
    Stop,
    ToGuard,
)
from nefia.guard.kinds.factory import cleaning_of, to_section
from nefia.guard.linux.processes import still_runs
from nefia.guard.state_machine import FENCE_AT, FORCE_TAKES
from nefia.services import fencing_status, systemd_units
from nefia.services.guard_client.connection import GuardConnection, connect_guard, start_guard
from nefia.services.guard_client.fallback_fencing import fence_after
from nefia.services.interface import Tenure
from nefia.services.tunnel.hook_script import build_hook_script

A = TypeVar("A")
T = TypeVar("T")

UNIT_ONLY = "NEFIA_GUARD"
"""Set to `unit` where the guard is a unit of systemd's: the daemon then never starts one itself."""
RETRY_SECONDS = 0.5
"""Between attempts to have a guard."""
EXIT_SECONDS = 5.0
"""How long a daemon that ends waits for the guard that it has started."""
STATUS_SECONDS = 2.0
IDLE_PATIENCE_SECONDS = 3.0
"""How long a guard without a tenure may take to answer. One that stands still could not begin the
next, and this node would take itself for one that can serve."""
LOOK_SECONDS = 3.0
"""How often it is looked whether what a service has brought up is still there."""
MAX_READS = 2
"""Threads that may wait for a tunnel's file on a hung disk, each left by an attempt to start."""
HEARING_SECONDS = 0.02
"""What the daemon needs to hear what has been said to it."""

_log = structlog.get_logger("nefia.guard")


class GuardClient:
    """Implements `nefia.services.interface.Guard`. Made by `open_guard`."""

    def __init__(
        self,
        services: Sequence[ServiceConfig],
        state_dir: Path,
        clock: NodeClock,
        environment: Mapping[str, str],
    ) -> None:
        self.on_lease: Callable[[float], None] = lambda lease_end: None
        self.lease_end = -math.inf
        self._configs = services
        self.units = systemd_units.Units(
            state_dir, lambda: _units_of(self._configs), lambda: _units_of(self.started.values())
        )
        self._state_dir = state_dir
        self._clock = clock
        self._environment = environment
        self._connection: GuardConnection | None = None
        self._pid: int | None = None
        """Of the guard that has said hello last, until it is lost."""
        self._loss: GuardLost | None = GuardLost("the guard is starting")
        self._lost = trio.Event()
        self._lost.set()
        self._is_available = False
        self._availability_changed = trio.Event()
        self._over = trio.Event()
        """Set while there is a guard and nothing external runs."""
        self._over_seq = 0
        """Of the last message that only an `Over` completes; an earlier one is out of date."""
        self._services: dict[str, ExternalService] = {}
        self.started: dict[str, ServiceConfig] = {}
        """By name, what the guard was asked to run since it last said that nothing does."""
        self.undemoted: dict[str, Start] = {}
        """By name, the hooks that the present guard has started and not stopped."""
        self._unfinished: tuple[Start, ...] = ()
        """Those of a guard that has died, until another one has run their `on_demote`."""
        self._is_fenced = True
        """Not so from the beginning of a tenure until the guard says that it is."""
        self._stop_budget = 0.0
        self._pledge = ""
        self._recipients: Sequence[tuple[str, int]] = ()
        self._silence: trio.CancelScope | None = None
        self._silent_until = math.inf
        """When the guard must have said its next word, or it stands still itself."""

    # What leadership asks.

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        connection = self._connected()
        if not math.isfinite(lease_end):
            raise GuardLost("there is no lease yet")
        self._stop_budget = stop_budget
        try:
            error = await connection.ask(
                lambda seq: Begin(self._until_over(seq), term, lease_end, stop_budget)
            )
        except trio.Cancelled:
            self.end("its beginning was broken off")
            raise
        if not error and self._is_fenced:
            error = "its lease has ended meanwhile"
        if error:
            self.end("it was refused")
            raise GuardLost(f"the guard refuses term {term}: {error}")
        self._lease_held(lease_end)
        return self._pledge

    def renew(self, lease_end: float) -> None:
        if self._connection is not None and math.isfinite(lease_end):
            self._connection.renew(Renew(lease_end))

    def end(self, reason: str) -> None:
        self._set_available(False)
        if self.lease_end > -math.inf:
            now = self._clock.now()
            self._expect_word_by(min(self._silent_until, now + FENCE_AT * self._stop_budget))
        self.lease_end = -math.inf
        if self._connection is not None:
            self._connection.send(End(self._until_over(self._connection.next_seq()), reason))

    async def over(self) -> None:
        await self._over.wait()

    async def available(self) -> None:
        if not self._is_available:
            await self._availability_changed.wait()

    async def unavailable(self) -> None:
        if self._is_available:
            await self._availability_changed.wait()

    @property
    def why_unavailable(self) -> str:
        if self._loss is None:
            return "the guard is still cleaning up"
        return "; ".join(filter(None, (self._loss.message, self._loss.hint)))

    async def lost(self) -> GuardLost:
        await self._lost.wait()
        assert self._loss is not None
        return self._loss

    def service(self, config: ServiceConfig) -> ExternalService:
        kind = UnitService if isinstance(config, SystemdConfig) else ExternalService
        service = self._services[config.name] = kind(config, self)
        return service

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        """Other services than before: leftovers of these are removed once nothing runs."""
        self._configs = services
        self.units.reconfigured()
        if self._connection is not None:
            self._configure(self._connection)

    def set_fence_peers(self, addresses: Sequence[tuple[str, int]]) -> None:
        self._recipients = addresses
        self.tell(Recipients(list(addresses)))

    # What its services ask.

    async def ask(self, make: Callable[[int], ToGuard]) -> str:
        """The error in the answer, empty if there is none. Raises GuardLost."""
        return await self._connected().ask(make)

    async def sleep(self, seconds: float) -> None:
        await sleep(self._clock, seconds)

    def tell(self, message: ToGuard) -> None:
        if self._connection is not None:
            self._connection.send(message)

    # One guard after the other.

    async def run(self) -> None:
        """For ever."""
        while True:
            try:
                await self._run_one()
            except GuardLost as error:
                had_one = self._loss is None
                if self._loss is None or self._loss.message != error.message:
                    hint = {"hint": error.hint} if error.hint else {}
                    _log.warning("guard_lost", error=error.message, **hint)
                self._lose(error)
                self._silence, self._silent_until, self._is_fenced = None, math.inf, True
                pid, self._pid = self._pid, None
                undemoted, self.undemoted = self.undemoted, {}
                if pid is not None and not still_runs(pid):
                    self._unfinished += tuple(undemoted.values())
                    await self._fence_after_it()
                if not had_one:
                    await sleep(self._clock, RETRY_SECONDS)

    async def _fence_after_it(self) -> None:
        """Before there is a next one, whose services look the same."""
        ran = list(self.started.values())
        await trio.to_thread.run_sync(fence_after, self._state_dir, ran, abandon_on_cancel=True)

    async def _run_one(self) -> None:
        """Raises GuardLost, when it is."""
        process = None
        connection = connect_guard(self._state_dir)
        if connection is None:
            if os.environ.get(UNIT_ONLY) == "unit":
                raise GuardLost(
                    f"no guard listens in {self._state_dir}",
                    hint="systemctl status nefia-guard says more",
                )
            connection, process = await start_guard(self._state_dir, self._environment)
        try:
            hello = await connection.hello(self._clock)
            _log.info("guard_found" if process is None else "guard_started", pid=hello.pid)
            self._connection, self._pid = connection, connection.pid
            self._loss, self._lost = None, trio.Event()
            connection.send(Recipients(list(self._recipients)))
            self._configure(connection)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._poll_status, connection)
                nursery.start_soon(self._kill_if_it_stands_still, connection)
                await connection.run(self._heed)
                nursery.cancel_scope.cancel()
            raise GuardLost(connection.lost_because)
        finally:
            self.end("the daemon ends")  # else its guard would wait for that, to prove it
            self._connection = None
            connection.close("the daemon ends")
            if process is not None:
                await self._see_out(process)

    async def _see_out(self, process: trio.Process) -> None:
        """It ends by itself, once nothing is left of its services."""
        with self._clock.deadline_scope(self._clock.now() + EXIT_SECONDS) as scope:
            scope.shield = True
            await process.wait()

    async def _poll_status(self, connection: GuardConnection) -> None:
        while True:
            await sleep(self._clock, STATUS_SECONDS)
            connection.send(Ask())
            if self.lease_end == -math.inf and self._silent_until == math.inf:
                self._expect_word_by(self._clock.now() + IDLE_PATIENCE_SECONDS)

    async def _kill_if_it_stands_still(self, connection: GuardConnection) -> None:
        """A guard that is stopped ends nothing. Its death does: its children die with it, and the
        next guard removes what is left."""
        while True:
            self._silence = self._clock.deadline_scope(self._silent_until)
            with self._silence:
                await trio.sleep_forever()
            # It may have spoken while this daemon stood still itself.
            await sleep(self._clock, HEARING_SECONDS)
            if self._clock.now() >= self._silent_until + (1 - FENCE_AT) * self._stop_budget:
                # That has cost the whole budget. If both stood still, it only begins now.
                await sleep(self._clock, FORCE_TAKES * self._stop_budget)
            if self._clock.now() >= self._silent_until and not connection.has_unread():
                _log.error("guard_stands_still", pid=connection.pid, then="it is killed")
                connection.kill_guard()
                await self._fence_after_it()  # one that hangs on a disk dies only afterwards
                return

    def _expect_word_by(self, when: float) -> None:
        self._silent_until = when
        if self._silence is not None:
            self._clock.move_deadline(self._silence, when)

    def _configure(self, connection: GuardConnection) -> None:
        seq = self._until_over(connection.next_seq())
        try:
            connection.send(Configure(seq, _sections(self._configs), self._unfinished))
        except GuardMessageMalformed as error:
            connection.close(f"the services of nefia.yaml are too large: {error.message}")

    def _until_over(self, seq: int) -> int:
        """From here on only the `Over` that comes of this `seq` says that nothing runs."""
        self._over_seq = seq
        if self._over.is_set():
            self._over = trio.Event()
        return seq

    def _connected(self) -> GuardConnection:
        if self._connection is None:
            loss = self._loss or GuardLost("it is ending")  # during `_see_out`
            raise GuardLost(f"there is no guard: {loss.message}", hint=loss.hint)
        return self._connection

    def _lose(self, error: GuardLost) -> None:
        self.lease_end = -math.inf
        self._loss = error
        self._lost.set()
        self._set_available(False)
        if self._over.is_set():
            self._over = trio.Event()

    def _set_available(self, is_available: bool) -> None:
        if is_available != self._is_available:
            self._is_available = is_available
            self._availability_changed.set()
            self._availability_changed = trio.Event()

    # What it says.

    def _heed(self, message: FromGuard) -> None:
        match message:
            case LeaseHeld(lease_end):
                if self.lease_end > -math.inf:
                    self._lease_held(lease_end)
            case Pledged(pledge):
                self._pledge, self._is_fenced = pledge, False
            case Over(seq):
                self.undemoted.clear()
                if seq == self._over_seq and self._loss is None:
                    self._unfinished = ()
                    self.started.clear()
                    self._over.set()
                    self._set_available(True)
            case Failed(name, detail):
                if service := self._services.get(name):
                    service.has_failed(detail)
            case Ending(reason, leaving):
                self._heed_ending(reason, leaving)
            case Fenced():
                self._is_fenced = True
                self._expect_word_by(math.inf)
            case Statuses():
                self._heed_statuses(message)
            case _:
                raise AssertionError(f"answers are not for here: {message}")

    def _heed_ending(self, reason: str, leaving: bool) -> None:
        now, budget = self._clock.now(), self._stop_budget
        force_at = min(self._silent_until, now + FENCE_AT * budget)
        self._expect_word_by(max(now, force_at) + FORCE_TAKES * budget)
        self.lease_end = -math.inf  # it says so once, and will not answer `end` with it
        _log.info("guard_ends_services", reason=reason)
        if leaving:
            self._lose(GuardLost(f"the guard ends: {reason}"))

    def _heed_statuses(self, statuses: Statuses) -> None:
        if self._is_fenced:
            self._expect_word_by(math.inf)  # else the end of the lease says by when
        for name, detail in statuses.services.items():
            if service := self._services.get(name):
                kind = service.config.kind
                fences = fencing_status.describe(kind, detail, statuses.means, self._stop_budget)
                service.shown = fences | detail

    def _lease_held(self, lease_end: float) -> None:
        self.lease_end = lease_end
        self._expect_word_by(lease_end + FENCE_AT * self._stop_budget)
        self.on_lease(lease_end)


class ExternalService:
    """Implements `nefia.services.interface.Service` for the kinds that only the guard runs."""

    def __init__(self, config: ServiceConfig, guard: GuardClient) -> None:
        self.config = config
        self.shown: dict[str, Any] = {}
        self._guard = guard
        self.started_with = config
        self._reads = trio.CapacityLimiter(MAX_READS)
        self._failed = trio.Event()
        self._detail = ""

    async def start(self, tenure: Tenure) -> None:
        self.shown = {}
        self._failed = trio.Event()
        self.started_with = self._guard.started[self.config.name] = self.config
        try:
            start = Start(0, to_section(self.config), tenure.environment("leader"))
            start = replace(start, hub=await self._hub_facts(), account=await self._account())
            error = await self._start(start)
        except (GuardLost, GuardMessageMalformed, InvalidConfiguration, ServiceFailed) as failure:
            error = failure.message
        if error:
            raise ServiceFailed(f"{self.config.name} did not start: {error}")
        self._guard.tell(Ask(self.config.name))

    async def _start(self, start: Start) -> str:
        """Why it did not start; empty if it did."""

        def numbered(seq: int) -> Start:
            if isinstance(self.started_with, HookConfig):
                self._guard.undemoted[self.config.name] = start
            return replace(start, seq=seq)

        return await self._guard.ask(numbered)

    async def finish(self) -> None:
        """Have the guard run the rest of the start. Raises ServiceFailed."""
        try:
            error = await self._guard.ask(lambda seq: Finish(seq, self.config.name))
        except GuardLost as failure:
            error = failure.message
        if error:
            raise ServiceFailed(f"{self.config.name} did not start: {error}")

    async def _hub_facts(self) -> HubFacts | None:
        """Of a tunnel. Raises InvalidConfiguration; may take as long as the disk hangs."""
        if not isinstance(self.config, WireguardConfig):
            return None
        path = self.config.config
        try:
            return build_hook_script(self.config, await self._read(read_tunnel_file, path))
        except (OSError, ValueError) as error:
            raise InvalidConfiguration(f"{path}: {error}") from None

    async def _account(self) -> Account | None:
        """Of a program of the operator's. Raises InvalidConfiguration."""
        if not isinstance(self.config, ProgramBase):
            return None
        try:
            return await self._read(account_of, self.config)
        except KeyError as error:
            raise InvalidConfiguration(f"there is no such account: {error}") from None

    async def _read(self, read: Callable[[A], T], of: A) -> T:
        """In a thread, since disks and directories of users may hang."""
        return await trio.to_thread.run_sync(read, of, abandon_on_cancel=True, limiter=self._reads)

    async def failed(self) -> ServiceFailed:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._look_after_it)
            await self._failed.wait()
            nursery.cancel_scope.cancel()
        return ServiceFailed(f"{self.config.name} has ended by itself: {self._detail}")

    async def _look_after_it(self) -> None:
        """The guard hears of processes that end, but not of a link that is removed.

        It puts addresses and routes back itself, and reports a `failure` if it cannot.
        """
        while True:
            await self._guard.sleep(LOOK_SECONDS)
            with suppress(OSError):
                if is_gone(self.started_with):
                    self.has_failed("somebody else has removed its link")
            if failure := self.shown.get("failure"):
                self.has_failed(failure)

    async def stop(self, reason: str) -> None:
        try:
            await self._guard.ask(lambda seq: Stop(seq, self.config.name, reason))
            self._guard.undemoted.pop(self.config.name, None)
        except GuardLost:
            await self._guard.over()  # which it does without being asked, or the next one does

    def fence(self) -> None:
        self._guard.tell(Fence(self.config.name))

    def set_config(self, config: ServiceConfig) -> None:
        self.config = config

    async def reload(self) -> str | None:
        if self.config != self.started_with:
            raise ServiceFailed(
                f"{self.config.name} runs with the settings that it was started with; those in "
                "nefia.yaml are others",
                hint=f"run `nefia service restart {self.config.name}`",
            )
        return await self._reload()

    async def _reload(self) -> str | None:
        return f"a service of kind {self.config.kind} has nothing to reload"

    def status(self) -> dict[str, Any]:
        return self.shown

    def has_failed(self, detail: str) -> None:
        self._detail = detail
        self._failed.set()


class UnitService(ExternalService):
    """A unit of systemd. The guard starts and ends it; the daemon asks systemd how it is."""

    @property
    def _unit(self) -> str:
        assert isinstance(self.started_with, SystemdConfig)
        return self.started_with.unit

    async def _start(self, start: Start) -> str:
        triggers = await self._guard.units.prepare(self._unit)
        error = await super()._start(replace(start, triggers=triggers))
        # systemctl reports success for a start that a condition has skipped.
        return error or (await systemd_units.why_ended(self._unit))[0]

    async def _look_after_it(self) -> None:
        self.has_failed(await self._guard.units.end_of(self._unit))

    async def _reload(self) -> str | None:
        return await systemd_units.reload(self._unit)


def is_gone(service: ServiceConfig) -> bool:
    """Whether the link of a tunnel that runs here is not there. Raises OSError."""
    return isinstance(service, WireguardConfig) and not cleaning_of(service).is_present()


def _units_of(services: Iterable[ServiceConfig]) -> set[str]:
    return {each.unit for each in services if isinstance(each, SystemdConfig)}


def _sections(services: Sequence[ServiceConfig]) -> list[Section]:
    return [to_section(each) for each in services if each.kind in EXTERNAL_KINDS]


@asynccontextmanager
async def open_guard(
    services: Sequence[ServiceConfig],
    state_dir: Path,
    clock: NodeClock,
    environment: Mapping[str, str] | None = None,
) -> AsyncIterator[GuardClient]:
    """A guard for as long as the block runs; whatever it runs is ended behind it.

    `environment`: of a guard that it starts, besides this process's own.
    """
    client = GuardClient(services, state_dir, clock, environment or {})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.run)
        nursery.start_soon(client.units.run, clock)
        yield client
        nursery.cancel_scope.cancel()


def account_of(config: ProgramBase) -> Account:
    """Whom its commands run as. Raises KeyError for a user or group that is not there."""
    if config.user is not None:
        user = pwd.getpwnam(config.user)
        account = Account(user.pw_name, user.pw_uid, user.pw_gid, user.pw_dir)
    else:
        account = _own_account()
    if config.group is not None:
        account = replace(account, gid=grp.getgrnam(config.group).gr_gid)
    return account


def _own_account() -> Account:
    """A container's user may have a number and nothing else."""
    uid, gid = os.geteuid(), os.getegid()
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return Account(str(uid), uid, gid, "/")
    return Account(user.pw_name, uid, gid, user.pw_dir)
