"""Stub services and guards that only record when they run, for in-memory clusters."""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

import trio
from attrs import define, field

from nefia.api.services import ServiceDetail
from nefia.base.clock import NodeClock
from nefia.base.errors import GuardLost, ServiceFailed
from nefia.config import ServiceConfig
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import AddressConfig, CommandConfig, WireguardConfig
from nefia.guard.stop_budget import KEPT_BUDGET, extension_of
from nefia.raft.priority import DEFAULT_PRIORITY
from nefia.services.checks.eligibility import EligibilityCheck
from nefia.services.checks.health import Health
from nefia.services.embedded import EmbeddedConfig
from nefia.services.interface import Service, Tenure
from nefia.services.links import Links
from nefia.services.saving import SavingServices
from nefia.services.shares.claims import ShareClaims
from nefia.services.tenure import TenureManager
from tests.node.cluster import Cluster, Process

ACKNOWLEDGE_SECONDS = 0.001
INNER = "inner"
PORTAL = "portal"
TUNNEL = "tunnel"
"""The service of this name is a tunnel, which a guard keeps after a lapse."""
MAX_STOP_SECONDS = 1.0
"""This is twice the stop budget, so some services have to be fenced."""


@define(eq=False)
class Life:
    """One run of a service on one node, on the common clock. `end` is infinite while it runs."""

    node: str
    service: str
    term: int
    begin: float
    end: float = math.inf


@define(eq=False)
class Lives:
    """The runs of all services in the cluster."""

    lives: list[Life] = field(factory=list)

    def overlaps(self) -> list[tuple[Life, Life]]:
        """Return the pairs of runs on different nodes that overlap."""
        lives = sorted(self.lives, key=lambda life: life.begin)
        return [
            (one, other)
            for i, one in enumerate(lives)
            for other in lives[i + 1 :]
            if one.node != other.node and other.begin < min(one.end, other.end)
        ]

    def running(self) -> list[Life]:
        return [life for life in self.lives if life.end == math.inf]


class StubService:
    """An external service. `broken` says why it cannot start, and a stop takes `stop_seconds`."""

    def __init__(self, config: ServiceConfig, guard: StubGuard) -> None:
        self.config = config
        self.broken = ""
        self.start_seconds = 0.01
        self.stop_seconds = 0.01
        self.reloads = 0
        self.has_other_files = False
        self.tenures: list[Tenure] = []
        self.life: Life | None = None
        self._guard = guard
        self._failure = trio.Event()

    async def start(self, tenure: Tenure) -> None:
        self.tenures.append(tenure)
        self.has_other_files = False
        await trio.sleep(self.start_seconds)
        if self.broken:
            raise ServiceFailed(self.broken)
        self._guard.require_lease()
        self.end()
        self._failure = trio.Event()
        self.life = Life(self._guard.node, self.config.name, tenure.term, trio.current_time())
        self._guard.lives.lives.append(self.life)

    def fail(self) -> None:
        self.end()
        self._failure.set()

    async def failed(self) -> ServiceFailed:
        await self._failure.wait()
        return ServiceFailed(f"{self.config.name} has ended by itself")

    async def stop(self, reason: str) -> None:
        await trio.sleep(self.stop_seconds)
        self.fence()

    def fence(self) -> None:
        if self._guard.has_daemon():
            self.end()

    def adopt(self, config: ServiceConfig) -> bool:
        return config == self.config

    async def refresh(self) -> bool:
        return not self.has_other_files

    async def reload(self) -> None:
        self.reloads += 1

    def status(self) -> ServiceDetail:
        return ServiceDetail()

    @property
    def runs(self) -> bool:
        return self.life is not None and self.life.end == math.inf

    def end(self) -> None:
        if self.runs:
            self.life.end = trio.current_time()


class InnerService:
    """A service in the daemon's own process. It is a task, so only the daemon can end it.

    A stop takes up to `MAX_STOP_SECONDS`. A paused process does nothing, so each pause splits the
    recorded run.
    """

    def __init__(
        self,
        process: Process,
        lives: Lives,
        nursery: trio.Nursery,
        stops: Callable[[Process], None],
    ) -> None:
        self.config = EmbeddedConfig(INNER)
        self._process = process
        self._lives = lives
        self._nursery = nursery
        self._stops = stops
        self._random = Random(f"manners {process.name}")
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        self._life: Life | None = None
        self._term = 0

    async def start(self, tenure: Tenure) -> None:
        await self._process.clock.running.wait()  # A paused process starts nothing.
        self.fence()
        self._scope, self._ended, self._term = trio.CancelScope(), trio.Event(), tenure.term
        self._process.calls.add(self._scope)
        self.on_resume()
        self._nursery.start_soon(self._run, self._scope, self._ended)
        await trio.lowlevel.checkpoint()

    async def _run(self, scope: trio.CancelScope, ended: trio.Event) -> None:
        with scope:
            await trio.sleep_forever()
        self._process.calls.discard(scope)
        self.on_pause()
        ended.set()

    def on_resume(self) -> None:
        self._life = Life(self._process.name, INNER, self._term, trio.current_time())
        self._lives.lives.append(self._life)

    def on_pause(self) -> None:
        if self._life is not None:
            self._life.end = min(self._life.end, trio.current_time())

    @property
    def runs(self) -> bool:
        return self._scope in self._process.calls

    async def failed(self) -> ServiceFailed:
        await trio.sleep_forever()
        raise AssertionError

    async def stop(self, reason: str) -> None:
        self._stops(self._process)
        clock = self._process.clock
        await clock.sleep_until(clock.now() + self._random.uniform(0, MAX_STOP_SECONDS))
        self.fence()
        await self._ended.wait()

    def fence(self) -> None:
        self._scope.cancel()

    def adopt(self, config: ServiceConfig) -> bool:
        return config == self.config

    async def refresh(self) -> bool:
        return True

    async def reload(self) -> None:
        pass

    def status(self) -> ServiceDetail:
        return ServiceDetail()


class Toggle:
    """An on/off condition of a machine, which outlives its processes."""

    def __init__(self) -> None:
        self.is_on = False
        self.changed = trio.Event()

    def set(self, is_on: bool) -> None:
        self.is_on = is_on
        self.changed.set()
        self.changed = trio.Event()


class StubLinks(Links):
    """Either all interfaces are down, or none."""

    def __init__(self, clock: NodeClock, down: Toggle) -> None:
        super().__init__(clock)
        self.is_known = True
        self._down = down

    @property
    def changed(self) -> trio.Event:
        return self._down.changed

    @changed.setter
    def changed(self, _: trio.Event) -> None:
        pass

    def why_down(self, name: str) -> str:
        return f"the interface {name} is down" if self._down.is_on else ""


NEEDS_LINK = [AddressConfig(name="address", address="192.0.2.10/24", interface="eth0")]
"""The services whose requirements decide whether a node of these clusters is eligible."""


def _config_of(name: str) -> ServiceConfig:
    if name == PORTAL:
        return PortalConfig(name=name, url="https://vpn.example.com")
    if name == TUNNEL:
        return WireguardConfig(name=name, config=Path("wg0.conf"))
    return CommandConfig(name=name, run=("true",), stop_timeout=2.0)


class StubGuard:
    """Ends all services half the stop budget after the lease, whatever the daemon does.

    That is the worst case: a real guard ends them as soon as its daemon's connection closes.
    A kept tunnel likewise takes the half of its own budget, however it is ended.
    `clock` is the machine's, which keeps running while the daemon is paused.
    """

    def __init__(self, node: str, lives: Lives, names: tuple[str, ...], clock: NodeClock) -> None:
        self.node = node
        self.lives = lives
        self.clock = clock
        self.services = [StubService(_config_of(name), self) for name in names]
        self.on_lease: Callable[[float], None] = lambda lease_end: None
        self.on_remains: Callable[[], None] = lambda: None
        self.kept: frozenset[str] = frozenset()
        self._kept_until = self._kept_gone_at = math.inf
        """While a tunnel is kept, the end of its time; while it stops, when it will be gone."""
        self._has_lapsed = False
        self.lease_end = -math.inf
        self.has_daemon: Callable[[], bool] = lambda: True
        """A daemon that was killed sends it nothing more."""
        self.why_missing = "the guard has ended"
        self.remains = {}
        self.asked: list[object] = []
        self.shares = ShareClaims(self, clock)
        self.saving = SavingServices(clock, self._agree, self.available)
        self.refuses_next = False
        self.is_deaf = False
        """True if renewals do not reach the guard."""
        self.begun: list[int] = []
        self._budget = 0.0
        self._changed = trio.Event()
        self._lost = trio.Event()
        self._back = trio.Event()
        self._back.set()

    async def run(self) -> None:
        """Run as the guard's own process, which no fault of the daemon stops."""
        while True:
            lease_due = self.lease_end + self._has_lapsed * self._budget / 2
            due = min(self._kept_until, self._kept_gone_at)
            with self.clock.deadline_scope(min(lease_due, due) if lease_due > -math.inf else due):
                await self._changed.wait()
            self._advance()

    def _advance(self) -> None:
        now, had_any = self.clock.now(), self.lease_end > -math.inf or self._has_tunnel
        if now >= self.lease_end:
            self._keep()
        if now >= self._kept_until:
            self._stop_kept(self._kept_until)
        if now >= self._kept_gone_at:
            self._kept_gone_at = math.inf
            self._tunnel.end()
            self._notify()
        if now >= self.lease_end + self._budget / 2 > -math.inf:
            self._end_others() if self._has_tunnel else self.end_all()
            self._set_lease(-math.inf)
        if had_any and self.lease_end == -math.inf and not self._has_tunnel:
            self.tenure_over()

    @property
    def _tunnel(self) -> StubService | None:
        return next((e for e in reversed(self.services) if e.config.name == TUNNEL), None)

    @property
    def _has_tunnel(self) -> bool:
        """True while a tunnel is kept, or stops after that."""
        return min(self._kept_until, self._kept_gone_at) < math.inf

    def _keep(self) -> None:
        if self.lease_end > -math.inf and not self._has_lapsed:
            self._has_lapsed = True
            if self._tunnel and self._tunnel.runs:
                self._kept_until = self.lease_end + extension_of(self._budget)
            self._report_kept([TUNNEL] if self._has_tunnel else [])
            self._notify()

    def _stop_kept(self, at: float) -> None:
        if self._kept_until < math.inf:
            self._kept_until, self._kept_gone_at = math.inf, at + KEPT_BUDGET / 2
            self._notify()
        self._report_kept(())

    def _report_kept(self, names: Sequence[str]) -> None:
        before, self.kept = self.kept, frozenset(names)
        if before != self.kept and self.has_daemon():
            self.on_remains()

    def _end_others(self) -> None:
        for service in self.services:
            if service is not self._tunnel:
                service.end()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def tenure_over(self) -> None:
        """Called when the lease has ended a tenure, and not when the daemon has."""

    def daemon_ended(self) -> None:
        """Called when the daemon's process has exited."""

    def _set_lease(self, end: float) -> None:
        begins, self.lease_end = self.lease_end == -math.inf, end
        if begins:
            self._notify()

    def require_lease(self) -> None:
        if self.clock.now() >= self.lease_end:
            raise ServiceFailed("the lease is over")

    def end_all(self) -> None:
        for service in self.services:
            service.end()

    def vanish(self) -> None:
        """Kill the guard, and its services with it."""
        self.end_all()
        self._kept_until = self._kept_gone_at = math.inf
        self._report_kept(())
        self._set_lease(-math.inf)
        self._back = trio.Event()
        self._lost.set()

    def return_(self) -> None:
        self._lost = trio.Event()
        self._back.set()

    # The daemon's interface.

    async def _agree(self, make: Callable[[int], object]) -> str:
        self.asked.append(make(0))
        return ""

    def set_fence_peers(self, addresses: Sequence[tuple[str, int]]) -> None:
        pass

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        pass

    def remarks(self) -> list:
        return []

    def service(self, config: ServiceConfig) -> StubService:
        self.services.append(StubService(config, self))
        return self.services[-1]

    async def over(self) -> None:
        await self._back.wait()
        while self._kept_gone_at < math.inf:
            await self._changed.wait()

    async def unavailable(self) -> None:
        await self._lost.wait()

    async def available(self) -> None:
        await self._back.wait()

    async def begin(self, term: int, lease_end: float, stop_budget: float) -> str:
        await trio.sleep(ACKNOWLEDGE_SECONDS)
        if not self._back.is_set():
            raise GuardLost("there is no guard")
        if self.refuses_next:
            self.refuses_next = False
            raise GuardLost("it has ended that term")
        if self.clock.now() >= lease_end:
            raise GuardLost("that lease is over")
        self._advance()
        is_keeping = self._kept_until < math.inf
        if self._kept_gone_at < math.inf or (is_keeping and term != self.begun[-1]):
            raise GuardLost("a kept tunnel is not gone yet")
        self._end_others() if is_keeping else self.end_all()
        self._kept_until, self._has_lapsed = math.inf, False
        self.begun.append(term)
        self._budget = stop_budget
        self._set_lease(lease_end)
        return ""

    def renew(self, lease_end: float) -> None:
        is_told = self.has_daemon() and self._back.is_set() and not self.is_deaf
        self._advance()
        if is_told and self._kept_until < math.inf:
            self._kept_until = max(self._kept_until, lease_end + extension_of(self._budget))
            self.on_lease(lease_end)
        runs = self.lease_end > -math.inf and self.clock.now() < self.lease_end
        if is_told and runs and lease_end > self.lease_end:
            self._set_lease(lease_end)
            self.on_lease(lease_end)

    def end(self, reason: str, *, force: bool = False) -> None:
        if not self.has_daemon():
            return
        self._advance()
        self._stop_kept(self.clock.now())
        self.end_all() if force or self._kept_gone_at == math.inf else self._end_others()
        self._set_lease(-math.inf)

    def lapse(self, reason: str) -> None:
        if self.has_daemon():
            self._keep()
            self._advance()
            self._end_others() if self._has_tunnel else self.end_all()
            self._set_lease(-math.inf)

    async def lost(self) -> GuardLost:
        await self._lost.wait()
        return GuardLost("the guard was killed")


class ServiceCluster:
    """A cluster whose nodes have services. `guards` holds each node's guard, which outlives
    daemons.

    With `stops`, each node has an `InnerService` too, which calls it when a stop begins.
    `new_guard` creates guards of another class than `StubGuard`.
    """

    def __init__(
        self,
        cluster: Cluster,
        nursery: trio.Nursery,
        names: tuple[str, ...] = ("a", "b"),
        stops: Callable[[Process], None] | None = None,
        new_guard: Callable[[str, Lives, tuple[str, ...], NodeClock], StubGuard] = StubGuard,
    ) -> None:
        self.cluster = cluster
        self._new_guard = new_guard
        self.lives = Lives()
        self.guards: dict[str, StubGuard] = {}
        self.links_down: dict[str, Toggle] = defaultdict(Toggle)
        """For each node, whether its client-facing interface is down."""
        self.holds: dict[str, str] = defaultdict(str)
        """For each node, the reason why it may start no service."""
        self.needs: Sequence[ServiceConfig] = NEEDS_LINK
        """The services whose checks the nodes run. Set it before they start."""
        self.failing: dict[str, set[str]] = defaultdict(set)
        """For each node, the services whose `can_run` fails there."""
        self._priorities: dict[str, int] = {}
        self._names = names
        self._nursery = nursery
        self._stops = stops
        self._inner: dict[str, InnerService] = {}
        cluster.started = self._started
        cluster.on_pause = lambda process: self._inner_of(process, InnerService.on_pause)
        cluster.on_resume = lambda process: self._inner_of(process, InnerService.on_resume)
        cluster.ended = lambda process: self.guards[process.name].daemon_ended()

    def _inner_of(self, process: Process, act: Callable[[InnerService], None]) -> None:
        inner = self._inner.get(process.name)
        if inner is not None and inner.runs:
            act(inner)

    def prefer(self, name: str, priority: int) -> None:
        """Set the node's priority from now on, as its configuration would."""
        self._priorities[name] = priority
        self.cluster.up[name].node.member_health.update(priority=priority)

    async def reload(self, name: str, *configs: ServiceConfig) -> None:
        """Give a node these services, as a reload of its nefia.yaml does."""
        node = self.cluster.up[name].node
        node.member_health.update(services=tuple(each.name for each in configs))
        node.services.reconfigure(configs, self.guards[name].service)
        await node.services.supervisor.refresh()

    def _started(self, process: Process) -> None:
        guard = self.guards.get(process.name)
        if guard is None:
            guard = self.guards[process.name] = self._new_guard(
                process.name, self.lives, self._names, self.cluster.new_clock(process.name)
            )
            self._nursery.start_soon(guard.run)
        guard.has_daemon = lambda: self.cluster.up.get(process.name) is process
        node = process.node
        # The real factory gives a witness no services either.
        services: list[Service] = [*guard.services] if node.may_lead else []
        if node.may_lead and self._stops is not None:
            inner = InnerService(process, self.lives, self._nursery, self._stops)
            self._inner[process.name] = inner
            services.append(inner)
        health = Health(
            process.name,
            process.clock,
            lambda: self.holds[process.name],
            node.failovers.note_outage,
        )
        health.links = health.addresses.links = StubLinks(
            process.clock, self.links_down[process.name]
        )

        async def can_run(config: ServiceConfig) -> str:
            fails = config.name in self.failing[process.name]
            return f"{config.name} could not run" if fails else ""

        health.can_run = can_run
        node.services = TenureManager(node, process.clock, services, guard=guard, health=health)
        if node.may_lead:
            names = tuple(each.config.name for each in services)
            priority = self._priorities.get(process.name, DEFAULT_PRIORITY)
            node.member_health.update(services=names, priority=priority)
            check = EligibilityCheck(node.member_health, process.clock, self.needs, guard, health)
            self._nursery.start_soon(self._run_check, process, check)

    async def _run_check(self, process: Process, check: EligibilityCheck) -> None:
        scope = trio.CancelScope()
        process.calls.add(scope)
        with scope:
            await check.run()
