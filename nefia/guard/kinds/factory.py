"""Declares what the guard does for each kind of service, and converts configurations for `ipc`.

No other part of the guard tells the kinds apart.
"""

from collections.abc import Callable, Sequence
from typing import Any, assert_never

import msgspec
from attrs import evolve, fields, frozen

from nefia.base.text import format_duration
from nefia.config import ServiceConfig
from nefia.config.queue_worker import planned_stop_seconds
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.services import (
    KINDS,
    AddressConfig,
    CommandConfig,
    HookConfig,
    WireguardConfig,
)
from nefia.config.schema.systemd import SystemdConfig
from nefia.guard import REASON, STOP_TIMEOUT
from nefia.guard.ipc import GuardMessageMalformed, HubFacts, Section, Start
from nefia.guard.kinds import compose, systemd, wireguard
from nefia.guard.kinds.virtual_ip import service as virtual_ip
from nefia.guard.plan import Plan, Run

UNBUFFERED = {"PYTHONUNBUFFERED": "1"}
"""Python would otherwise keep what it prints into a pipe, and lose it when it is killed. The
service's own `env` wins."""


@frozen(kw_only=True)
class GuardKind:
    """What the guard does for one service. None of it may read a file, or wait for a disk."""

    plan: Callable[[Start], Plan]
    """Makes the plan that runs the service. Raises OSError."""
    removal: Callable[[], Plan] = Plan
    """Makes a plan that only removes what an earlier guard has left. Raises OSError."""
    commands_get_env: bool = True
    """False if the plan hands `env` to the service itself."""
    may_save: bool = False
    """True if a stop signal or `systemctl stop` makes it save what it has in memory."""
    is_in_kernel: bool = False
    """True if it has no process, so that it needs nftables instead of the watchdog."""


def kind_of(config: ServiceConfig) -> GuardKind:
    """Return the declaration of a service's kind."""
    match config:
        case CommandConfig():
            return GuardKind(
                plan=lambda start: _command_plan(config, start), may_save=bool(config.run)
            )
        case HookConfig():
            hook = Plan(
                start=_runs(config.on_promote),
                after=_runs(config.on_demote),
                may_unmount=bool(config.on_demote),
                environment=UNBUFFERED,
            )
            return GuardKind(plan=lambda start: evolve(hook, account=start.account))
        case WireguardConfig():
            return GuardKind(
                plan=lambda start: wireguard.plan_of(config, start.hub or HubFacts()),
                removal=lambda: wireguard.removal_of(config),
            )
        case AddressConfig():
            return GuardKind(
                plan=lambda start: virtual_ip.plan_of(config),
                removal=lambda: virtual_ip.removal_of(config),
                is_in_kernel=True,
            )
        case SystemdConfig():
            return GuardKind(
                plan=lambda start: systemd.plan_of(
                    config,
                    start.environment | _told_to_worker(config) | dict(config.env),
                    start.triggers,
                    is_oneshot=start.is_oneshot,
                ),
                removal=lambda: systemd.removal_of(config.unit),
                commands_get_env=False,
                may_save=True,
            )
        case ComposeConfig():
            return GuardKind(
                plan=lambda start: _project_plan(config, start),
                removal=lambda: systemd.removal_of(config.slice),
            )
        case PortalConfig():  # The daemon starts it as a command.
            return GuardKind(plan=lambda start: Plan())
        case ReactorConfig():
            raise AssertionError("the Reactor runs in the daemon, not in the guard")
        case _:
            assert_never(config)


def _command_plan(config: CommandConfig, start: Start) -> Plan:
    """For a migration, the daemon sends the service without its `run`."""
    first = Run(config.before_start, what="before_start", seconds=config.before_start_timeout)
    if not config.run:
        first = Run(config.migrate, what="migrate", seconds=config.migrate_timeout)
    return Plan(
        start=(first,) if first.argv else (),
        main=config.run,
        main_awaits_finish=bool(config.before_start),  # The daemon first looks at its data again.
        declared=config.declared,
        is_confined=start.is_confined,
        streams=start.streams,
        account=start.account,
        # SIGTERM for a worker's children would make a switchover repeat each of its jobs.
        stops_its_children=config.is_worker,
        stop_signal=config.stop_signal,
        directory=config.directory,
        environment=UNBUFFERED | _told_to_worker(config),
    )


def _project_plan(config: ComposeConfig, start: Start) -> Plan:
    if start.project is None:
        raise OSError("the daemon has not read its project")
    plan = compose.plan_of(config, start.project)
    return evolve(plan, account=start.account)


def _told_to_worker(config: ServiceConfig) -> dict[str, str]:
    """Return the variable from which a worker learns how long its jobs may take."""
    if not config.is_worker:
        return {}
    return {STOP_TIMEOUT: format_duration(planned_stop_seconds(config))}


def plan_of(config: ServiceConfig, start: Start) -> Plan:
    """Return the plan that runs a service. Raises OSError."""
    return evolve(_with_env(kind_of(config).plan(start), config), shares=start.shares)


def saves_in(config: ServiceConfig) -> tuple[str, ...]:
    """Return a service's directories if it may save after its tenure, and otherwise none.

    It may if only this node can start it. A worker may not, since another node gets its tasks.
    """
    is_pinned = config.declared.data and not config.declared.shared_data
    if is_pinned and kind_of(config).may_save and not config.is_worker:
        return config.declared.places
    return ()


def removal_of(config: ServiceConfig) -> Plan:
    """Return the plan that removes a service's leftovers. Raises OSError."""
    return _with_env(kind_of(config).removal(), config)


def _with_env(plan: Plan, config: ServiceConfig) -> Plan:
    if not kind_of(config).commands_get_env:
        return plan
    return evolve(plan, environment={**plan.environment, **dict(config.env)})


def with_abandoned(services: Sequence[ServiceConfig]) -> list[ServiceConfig]:
    """Add the services that a dead guard has left, and that are no longer configured."""
    return [*services, *wireguard.abandoned(services)]


def to_section(config: ServiceConfig) -> Section:
    """Convert to plain values. Defaults are left out, so that all services fit into one message."""
    section: Section = msgspec.to_builtins(config, enc_hook=str)
    for each in fields(type(config)):
        if each.name != "kind" and getattr(config, each.name) == each.default:
            del section[each.name]
    return section


def from_section(section: Section) -> ServiceConfig:
    """Convert the result of `to_section` back. Raises GuardMessageMalformed."""
    try:
        config: ServiceConfig = msgspec.convert(
            section, type=KINDS[str(section["kind"])], dec_hook=_decoded
        )
    except (KeyError, TypeError, msgspec.ValidationError) as error:
        raise GuardMessageMalformed(f"not a service of this version: {error}") from None
    return config


def _decoded(kind: type, value: Any) -> Any:
    """Decode a path, the only type in a service's configuration that JSON lacks."""
    return kind(value)


def demotion_of(start: Start) -> tuple[str, Plan]:
    """Return the name of a hook that a dead guard started, and a plan that runs its `on_demote`.

    Raises GuardMessageMalformed.
    """
    config = from_section(start.service)
    if not isinstance(config, HookConfig):
        raise GuardMessageMalformed(f"{config.name} is not a hook")
    environment = {**start.environment, REASON: "its guard has died", **dict(config.env)}
    return config.name, Plan(
        leftovers=_runs(config.on_demote),
        leftovers_seconds=config.stop_timeout,
        account=start.account,
        environment=environment,
    )


def _runs(argv: tuple[str, ...]) -> tuple[Run, ...]:
    return (Run(argv, is_hook=True),) if argv else ()
