"""Creates a node's services from its configuration, with the tasks that watch over them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Protocol, TypeAlias

import structlog
import trio
from attrs import frozen

from nefia.api.remarks import Remark
from nefia.api.remarks.portal import ServiceCannotStart
from nefia.base.clock import NodeClock, sleep
from nefia.base.streams import Network
from nefia.config import ServiceConfig
from nefia.node.node import Node
from nefia.services.checks.eligibility import Condition, EligibilityCheck
from nefia.services.checks.health import Health
from nefia.services.conntrack.sync import ConntrackSync
from nefia.services.data.acceptance import Acceptance
from nefia.services.data.disk import Disk
from nefia.services.data.keeper import DataKeeper
from nefia.services.embedded import EmbeddedService
from nefia.services.guard_client.fence_peers import update_fence_peers
from nefia.services.interface import (
    NO_SOCKETS,
    Guard,
    GuardedService,
    Service,
    Sockets,
    VersionSource,
)
from nefia.services.kinds import Parts, kind_of
from nefia.services.tenure import TenureManager
from nefia.services.virtual_ip.member_macs import MemberMacs

STRAYS_SECONDS = 10.0

_log = structlog.get_logger("nefia.services")


@frozen
class Site:
    """What an `Extension` is made from."""

    node: Node
    clock: NodeClock
    nursery: trio.Nursery
    raft_addresses: Callable[[], Iterable[str]]
    """Returns those of this node and of all members."""
    has_guard: bool
    guarded: Callable[[ServiceConfig], GuardedService]
    """Returns the object through which the guard runs a service."""


class Extension(Protocol):
    """A feature's part in the services of one node."""

    def make(self, config: ServiceConfig, parts: Parts) -> Service | None:
        """Return the service if it is of this feature's kind."""

    def configure(self, services: Sequence[ServiceConfig]) -> None:
        """Take the services that this node may run: at its start, and at each reload."""

    def conditions(self, services: Sequence[ServiceConfig]) -> Iterable[Condition]:
        """Return what a node needs in order to run these services well."""


MakeExtension: TypeAlias = Callable[[Site], Extension]


class ServiceFactory:
    """Creates the services of `node`, and starts their tasks in `nursery`.

    `guard` is None if no service needs one. `network` must add no TLS of its own. `own` are the
    services of a program that embeds the node; they follow the configured ones. While `hold`
    returns a reason, no service starts; if that lasts, the node is ineligible.
    `versions` is None for a node that takes no part in pushes.
    """

    def __init__(
        self,
        node: Node,
        services: Sequence[ServiceConfig],
        *,
        guard: Guard | None,
        clock: NodeClock,
        network: Network,
        nursery: trio.Nursery,
        own: Sequence[EmbeddedService] = (),
        hold: Callable[[], str] = lambda: "",
        is_installing: Callable[[], bool] = lambda: False,
        is_catching_up: Callable[[], bool] = lambda: False,
        versions: VersionSource | None = None,
        raft_addresses: Callable[[], Iterable[str]] = tuple,
        extensions: Iterable[MakeExtension] = (),
        sockets: Sockets = NO_SOCKETS,
        disk: Disk | None = None,
    ) -> None:
        self._node = node
        self._guard = guard
        self._clock = clock
        self._network = network
        self._nursery = nursery
        self._configs = services if node.may_lead else ()
        self._own = own if node.may_lead else ()
        self._data = DataKeeper(node, clock, disk or Disk(clock))
        self._data.configure(self._configs)
        self.acceptance = Acceptance(node, clock, self._data)
        self._health = Health(
            node.node_id, clock, hold, node.failovers.note_outage, self._data, versions
        )
        self.addresses = self._health.addresses
        self.addresses.configure(services)  # A witness must not have a virtual IP either.
        self.flows = ConntrackSync(node, clock, self._configs)
        self._raft_addresses = raft_addresses
        self._extensions: dict[MakeExtension, Extension] = {}
        self._extend(extensions)
        self._tenures = node.services = TenureManager(
            node,
            clock,
            [*map(self._make, self._configs), *self._own],
            guard=guard,
            set_deadline=self._set_deadline,
            health=self._health,
            before_services=self.flows.serve,
            sockets=sockets,
        )
        stop_budget = node.options.stop_budget
        self._eligibility = EligibilityCheck(
            node.member_health,
            clock,
            self._configs,
            guard,
            self._health,
            stop_budget,
            is_installing,
            self._conditions,
            is_catching_up,
        )
        node.conditions.add_source(self._remarks)
        nursery.start_soon(self._health.run)
        nursery.start_soon(self._data.run)
        if node.may_lead:
            self._publish_service_names()
            self.addresses.on_scan = lambda found: node.member_health.update(attachments=found)
            nursery.start_soon(self._eligibility.run)
            nursery.start_soon(self.flows.run)
            node.leader_tasks.append(self._data.note_removals)
        nursery.start_soon(self._watch_for_strays)
        macs = MemberMacs(node, self._health.links)
        nursery.start_soon(self.addresses.run, lambda: self._tenures.is_serving, macs.is_member)
        # A returning member may have captured clients as a stale leader.
        node.returning_members.observers.append(self.addresses.reclaim)
        if guard is not None:
            nursery.start_soon(update_fence_peers, node, guard, clock)

    def _extend(self, extensions: Iterable[MakeExtension]) -> None:
        """Make those of `extensions` that are new."""
        has_guard = self._guard is not None
        site = Site(
            self._node, self._clock, self._nursery, self._raft_addresses, has_guard, self._guarded
        )
        for make in extensions:
            if make not in self._extensions:
                self._extensions[make] = make(site)
                self._extensions[make].configure(self._configs)

    def _conditions(self, configs: Sequence[ServiceConfig]) -> list[Condition]:
        of_features = (it for each in self._extensions.values() for it in each.conditions(configs))
        return [*self._data.conditions(configs), *of_features]

    def _publish_service_names(self) -> None:
        names = tuple(each.name for each in (*self._configs, *map(attrgetter("config"), self._own)))
        self._node.member_health.update(services=names)
        is_needed = any(kind_of(each).needs_right_clock for each in self._configs)
        self._node.clock_judge.set_needed(is_needed=is_needed)
        self._node.scheduler.configure(self._configs)

    def _set_deadline(self, gone_by: float) -> None:
        for each in self._own:
            each.must_be_gone_by(gone_by)

    async def reload(
        self,
        services: Sequence[ServiceConfig],
        guard: Guard | None = None,
        on_replaced: Callable[[], None] = lambda: None,
        extensions: Iterable[MakeExtension] = (),
    ) -> None:
        """Apply a new list of services, in a daemon. It does not wait for their stops and starts.

        `guard` must be given once there is a service of an external kind. `on_replaced` is called
        as soon as only the new list can start, before the kept services reread their files.
        """
        assert not self._own
        if guard is not None and self._guard is None:
            self._guard = guard
            self._tenures.add_guard(guard)
            self._nursery.start_soon(update_fence_peers, self._node, guard, self._clock)
        self._extend(extensions)
        self.addresses.configure(services)
        if self._guard is not None:
            self._guard.configure(services)
        if self._node.may_lead:
            self._configs = services
            self._publish_service_names()
            self._data.configure(services)
            self._eligibility.configure(services, self._guard)
            self.flows.take(services)
            for each in self._extensions.values():
                each.configure(services)
            self._tenures.reconfigure(services, self._make)
        on_replaced()
        await self._tenures.supervisor.refresh()

    def _guarded(self, config: ServiceConfig) -> GuardedService:
        assert self._guard is not None
        self._guard.applied_files = self._node.drift_monitor.applied_files
        return self._guard.service(config)

    def _make(self, config: ServiceConfig) -> Service:
        parts = Parts(
            node=self._node,
            clock=self._clock,
            network=self._network,
            nursery=self._nursery,
            guarded=lambda: self._guarded(config),
            is_started=lambda: self._tenures.supervisor.is_started(config.name),
            configured=lambda: self._configs,
        )
        made = (each.make(config, parts) for each in self._extensions.values())
        return next(filter(None, made), None) or kind_of(config).make(parts)

    def _remarks(self) -> Iterator[Remark]:
        """Yield what concerns no running service. Each of those has its remarks in its detail."""
        yield from self.flows.remarks()
        yield from self.addresses.remarks()
        yield from self._data.remarks()
        yield from map(ServiceCannotStart, self._eligibility.problems)
        yield from self._eligibility.remarks()
        yield from self._guard.remarks() if self._guard else ()

    async def _watch_for_strays(self) -> None:
        """Log once each service that is present although this node is a standby."""
        logged: set[str] = set()
        while True:
            await sleep(self._clock, STRAYS_SECONDS)
            if self._node.leads or any(it.state != "stopped" for it in self._tenures.status()):
                continue
            try:
                found = set(await strays(self._configs))
            except OSError:
                continue
            for sentence in sorted(found - logged):
                _log.error("stray_service", what=sentence)
            logged = found


async def strays(services: Iterable[ServiceConfig]) -> list[str]:
    """Return a message for each service that is present here. Raises OSError.

    Call it only when this node's own services have ended.
    """
    checks = filter(None, (kind_of(each).stray for each in services))
    return [message for check in checks if (message := await check())]
