"""Judges if a service works, by its health checks and its network interface.

Commands run below a helper process (`client`), and the kernel reports changes of interfaces
(`links`), so nothing here can block the event loop or the guard.
"""

import math
from collections.abc import Awaitable, Callable
from functools import partial

import trio
from attrs import define, field

from nefia.base.clock import NodeClock, sleep
from nefia.config.schema.service_base import ServiceBase
from nefia.guard import NODE_ID
from nefia.services.checks.client import Checks
from nefia.services.checks.helper import CANNOT_START
from nefia.services.checks.network import check_http, check_tcp, shown_url
from nefia.services.interface import DataSource, HealthSource, Supervisable, Tenure, VersionSource
from nefia.services.kinds import kind_of
from nefia.services.links import Links
from nefia.services.virtual_ip.conflict_monitor import AddressMonitor

RECHECK_SECONDS = 2.0
"""How soon a trial repeats a failed check, whatever the `check_interval`."""


@define
class _Checking:
    """The repeated check of one running service."""

    passed_at: float = -math.inf
    """When the last check that has passed began."""
    error: str = ""
    """Why the last check has failed, or ""."""
    is_wanted_now: trio.Event = field(factory=trio.Event)


class Health(HealthSource):
    """The health of this node's services. Start `run` in a nursery."""

    def __init__(
        self,
        node_id: str,
        clock: NodeClock,
        hold: Callable[[], str] = lambda: "",
        note_outage: Callable[[float], None] = lambda since: None,
        data: DataSource = HealthSource.data,
        versions: VersionSource | None = None,
    ) -> None:
        self.versions = versions or VersionSource()
        self.data = data
        self.note_outage = note_outage
        """Takes the time since which the services have not worked, once a check is sure of it."""
        self._hold = hold
        self.links = Links(clock)
        self.addresses = AddressMonitor(clock, self.links)
        self._node_id = node_id
        self._clock = clock
        self._checks = Checks(clock)
        self._checking: dict[str, _Checking] = {}
        self.unstartable: dict[str, str] = {}
        """The error of each service whose `can_run` could not be started at its last run."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.links.run)
            nursery.start_soon(self._checks.run)

    async def check(self, config: Supervisable, tenure: Tenure) -> str:
        ready = kind_of(config).ready
        if not isinstance(config, ServiceBase):
            return ""
        environment = tenure.environment("leader", config)
        error = await self._run(config, "ready", ready, config.start_timeout, environment)
        return error or await self._ask(config, "check", environment)

    async def can_run(self, config: ServiceBase) -> str:
        """Run the service's `can_run` checks. Return why it could not run here, or ""."""
        error = await self._ask(config, "can_run", {NODE_ID: self._node_id})
        if config.can_run and error.startswith(f"{config.can_run[0]} {CANNOT_START}"):
            self.unstartable[config.name] = error
        else:
            self.unstartable.pop(config.name, None)
        if error and config.can_run_is_role:
            return f"role check of {config.name}: {error}"
        return f"{config.name} could not run: {error}" if error else ""

    async def _ask(self, config: ServiceBase, name: str, environment: dict[str, str]) -> str:
        """Run the checks `name`, `name_tcp` and `name_http`. Return the first error."""

        async def ask_http(url: str) -> str:
            if name == "can_run":
                return (await check_http(url)).error
            answer = await check_http(url, config.check_headers)
            self.versions.note_redirect(config.name, answer.redirect)
            return answer.error

        if name == "check" and config.check_http is None:
            self.versions.note_redirect(config.name, "")
        return (
            await self._run(config, name, getattr(config, name), config.check_timeout, environment)
            or await self._connect(check_tcp, getattr(config, f"{name}_tcp"), config)
            or await self._connect(ask_http, getattr(config, f"{name}_http"), config)
        )

    async def _connect(
        self, check: Callable[[str], Awaitable[str]], target: str | None, config: ServiceBase
    ) -> str:
        if target is None:
            return ""
        with self._clock.deadline_scope(self._clock.now() + config.check_timeout):
            return await check(target)
        return f"{shown_url(target)} took longer than {config.check_timeout:g} s"

    async def _run(
        self,
        config: ServiceBase,
        name: str,
        argv: tuple[str, ...],
        timeout: float,
        environment: dict[str, str],
    ) -> str:
        if not argv:
            return ""
        user, group = config.account
        environment = dict(config.env) | environment
        what = f"{name} of {config.name}"
        return await self._checks.ask(
            what,
            argv,
            timeout,
            environment,
            user=user,
            group=group,
            masked=config.env,
            directory=config.directory_for(name),
            env_file=config.environment_file,
        )

    def has_passed_since(self, name: str, since: float) -> bool:
        checking = self._checking.get(name)
        if checking is None or (checking.passed_at >= since and not checking.error):
            return True
        checking.is_wanted_now.set()
        return False

    def check_error(self, name: str) -> str:
        checking = self._checking.get(name)
        return checking.error if checking else ""

    def obstacle(self, config: Supervisable) -> str:
        return kind_of(config).obstacle(self.addresses)

    def hold(self) -> str:
        return self._hold()

    async def failure(self, config: Supervisable, tenure: Tenure) -> str:
        failures: list[str] = []
        async with trio.open_nursery() as nursery:

            async def end_with(failure: Callable[[], Awaitable[str]]) -> None:
                failures.append(await failure())
                nursery.cancel_scope.cancel()

            if isinstance(config, ServiceBase) and config.has_check:
                nursery.start_soon(end_with, partial(self._check_failure, config, tenure))
            if self.data.has_data(config.name):
                nursery.start_soon(end_with, partial(self.data.until_moved, config.name))
                nursery.start_soon(end_with, partial(self.data.until_lost, config.name))
            if watch := kind_of(config).watch:
                nursery.start_soon(end_with, partial(watch, self.addresses))
            await trio.sleep_forever()
        return failures[0]

    async def _check_failure(self, config: ServiceBase, tenure: Tenure) -> str:
        """Wait until the check has failed `check_failures` times in a row, and return the error."""
        checking = self._checking[config.name] = _Checking()
        try:
            return await self._keep_checking(config, tenure, checking)
        finally:
            if self._checking.get(config.name) is checking:
                del self._checking[config.name]

    async def _keep_checking(self, config: ServiceBase, tenure: Tenure, checking: _Checking) -> str:
        """A trial may ask for further checks. Their failures do not count, since the service gets
        all its time to recover."""
        failed_at: list[float] = []
        due_at = self._clock.now() + config.check_interval
        while True:
            checking.is_wanted_now = trio.Event()
            with self._clock.deadline_scope(due_at) as regular:
                if checking.error:
                    await sleep(self._clock, RECHECK_SECONDS)
                await checking.is_wanted_now.wait()
            asked_at = self._clock.now()
            error = await self._ask(config, "check", tenure.environment("leader", config))
            checking.error = error
            if regular.cancelled_caught:
                due_at = self._clock.now() + config.check_interval
            if not error:
                checking.passed_at = asked_at
                failed_at.clear()
            elif self.versions.excuses_check(config.name, asked_at):
                failed_at.clear()
            elif regular.cancelled_caught:
                failed_at.append(asked_at)
            if len(failed_at) >= config.check_failures:
                if config.is_vital:
                    self.note_outage(failed_at[0])
                return f"its check has failed {len(failed_at)} times: {error}"
