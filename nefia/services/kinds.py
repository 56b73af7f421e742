"""Declares what the daemon does for each kind of service.

Everything else in the daemon asks `kind_of`. Only a kind's own modules, such as `hub`, pick out
its services.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, assert_never

import trio
from attrs import frozen

from nefia.base.clock import NodeClock
from nefia.base.streams import Network
from nefia.config import ServiceConfig
from nefia.config.confinement import failure_hint
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard.kinds.virtual_ip.service import remove_by_force
from nefia.node.node import Node
from nefia.services import fencing_status, systemd_units
from nefia.services.guarded.external_service import (
    AddressService,
    CommandService,
    ExternalService,
    GuardLink,
    HookService,
    TunnelLink,
    UnitService,
    stray_link,
)
from nefia.services.guarded.scheduled_command import ScheduledCommand
from nefia.services.guarded.worker_service import WorkerCommand, WorkerUnit
from nefia.services.interface import GuardedService, Service, Supervisable
from nefia.services.portal import PortalService
from nefia.services.virtual_ip.conflict_monitor import AddressMonitor


@frozen(kw_only=True)
class Parts:
    """What a service can be made from."""

    node: Node
    clock: NodeClock
    network: Network
    nursery: trio.Nursery
    guarded: Callable[[], GuardedService]
    """Returns the part of this service that the guard runs."""
    is_started: Callable[[], bool]
    configured: Callable[[], Sequence[ServiceConfig]]
    """Returns all of the node's services, as they are configured now."""


@frozen(kw_only=True)
class Kind:
    """What the daemon does for one service, which is the "it" in the descriptions below."""

    fences: fencing_status.Fences
    """Yields the mechanisms that end it after the lease."""
    guarded: Callable[[GuardLink], ExternalService[Any]] | None
    """Makes the object through which the guard runs it. None if it runs inside the daemon."""
    make: Callable[[Parts], Service] = lambda parts: parts.guarded()
    """Makes the service, unless a feature's `factory.Extension` does."""
    slow_module: str = ""
    """A module that `make` imports late."""
    ready: tuple[str, ...] = ()
    """A command that has to succeed once during its start, before its health checks."""
    before_start_seconds: float = 0.0
    """How long its start may take before `start_timeout` begins."""
    migrate_seconds: float = 0.0
    """How long its migration may take, or 0 if it has none."""
    failure_hint: Callable[[str], str] = lambda error: ""
    """Returns a clause with which to end one of its errors, or ""."""
    obstacle: Callable[[AddressMonitor], str] = lambda monitor: ""
    """Returns why this machine's interfaces keep it from starting now, or ""."""
    watch: Callable[[AddressMonitor], Awaitable[str]] | None = None
    """Looks after its interfaces while it runs, and returns the reason once they fail."""
    can_run: tuple[str, Callable[[Sequence[ServiceConfig]], Awaitable[str]]] | None = None
    """An eligibility check with its name. It gets all services, and returns its error or ""."""
    stray: Callable[[], Awaitable[str]] | None = None
    """Returns a message if it is present although it should not run, or "". Raises OSError."""
    fence_without_guard: Callable[[], None] = lambda: None
    """Removes by force what is neither a process nor a unit. Blocks. Raises OSError."""
    expires: bool = False
    """The kernel removes it after a short lifetime, even without nftables."""
    is_kept: bool = False
    """The guard keeps it after a lapse, if nftables holds its lease."""
    carries_clients: bool = False
    """Clients reach the leader through it, so nobody is served while it does not work."""
    is_cheap_to_move: bool = False
    """It does no work of its own that a switchover would interrupt."""
    needs_right_clock: bool = False
    """Its clients refuse a leader whose clock is behind that of the last one."""
    has_leftovers: bool = True
    """The guard needs its configuration to remove what an earlier guard has left."""
    needs_portal_socket: bool = False
    has_containers: bool = False
    """Every node has to keep its containers from running outside the fence."""


def kind_of(config: Supervisable) -> Kind:
    """Return the declaration of a service's kind."""
    if not isinstance(config, ServiceConfig):  # The service of a program that embeds the node.
        return Kind(fences=fencing_status.in_daemon, guarded=None)
    match config:
        case CommandConfig():
            return Kind(
                fences=fencing_status.of_commands,
                guarded=partial(_command, config),
                ready=config.ready,
                before_start_seconds=config.before_start_timeout if config.before_start else 0.0,
                migrate_seconds=config.migrate_timeout if config.migrate else 0.0,
                failure_hint=partial(failure_hint, config),
            )
        case HookConfig():
            return Kind(
                fences=fencing_status.of_commands,
                guarded=partial(HookService, config),
                is_cheap_to_move=True,
                has_leftovers=False,  # The guard learns of these from `Promotions.orphans`.
            )
        case WireguardConfig():
            return Kind(
                fences=fencing_status.in_kernel,
                guarded=partial(TunnelLink, config),
                needs_right_clock=True,
                watch=lambda monitor: monitor.links.failure(
                    lambda: monitor.links.why_down(config.interface)
                ),
                stray=partial(stray_link, config),
                is_kept=True,
                carries_clients=True,
            )
        case AddressConfig():
            return Kind(
                fences=fencing_status.in_kernel,
                guarded=partial(AddressService, config),
                is_cheap_to_move=True,
                obstacle=lambda monitor: monitor.why_no_link(config),
                watch=lambda monitor: monitor.watch(config),
                fence_without_guard=partial(remove_by_force, config),
                expires=True,
                is_kept=True,
                carries_clients=True,
            )
        case SystemdConfig():
            return Kind(
                fences=fencing_status.of_unit,
                guarded=partial(WorkerUnit if config.is_worker else UnitService, config),
                before_start_seconds=config.own_start_seconds,
                can_run=("units", _why_units_cannot_run),
            )
        case ComposeConfig():
            return Kind(
                fences=fencing_status.of_unit,
                guarded=partial(_project, config),
                slow_module="nefia.services.guarded.batch_project",
                can_run=("docker", _why_projects_cannot_run),
                has_containers=True,
            )
        case ReactorConfig():
            return Kind(
                fences=fencing_status.in_daemon,
                guarded=None,
                make=partial(_reactor, config),
                slow_module="nefia.services.reactor.service",
            )
        case PortalConfig():
            return Kind(
                fences=fencing_status.of_commands,
                guarded=partial(PortalService, config),
                has_leftovers=False,
                needs_portal_socket=True,
            )
        case _:
            assert_never(config)


def _command(config: CommandConfig, guard: GuardLink) -> CommandService:
    if config.schedule:
        return ScheduledCommand(config, guard)
    return WorkerCommand(config, guard) if config.is_worker else CommandService(config, guard)


def _reactor(config: ReactorConfig, parts: Parts) -> Service:
    from nefia.services.reactor.service import Reactor  # The import is slow and large.

    return Reactor(
        config, node=parts.node, clock=parts.clock, network=parts.network, nursery=parts.nursery
    )


def _project(config: ComposeConfig, guard: GuardLink) -> ExternalService[Any]:
    from nefia.services.guarded.batch_project import BatchProject, WorkerProject

    return WorkerProject(config, guard) if config.is_worker else BatchProject(config, guard)


async def _why_projects_cannot_run(services: Sequence[ServiceConfig]) -> str:
    from nefia.services.guarded.compose_service import why_projects_cannot_run

    return await why_projects_cannot_run(services)


async def _why_units_cannot_run(services: Sequence[ServiceConfig]) -> str:
    return await systemd_units.why_cannot_run([unit for each in services for unit in each.units])
