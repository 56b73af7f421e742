"""Makes the plan for a service of nefia.yaml, and converts its configuration for `ipc`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from attrs import evolve, fields

from nefia.config import ServiceConfig
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.schema.services import AddressConfig, CommandConfig, HookConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.schema.top_level import KINDS
from nefia.guard import REASON
from nefia.guard.ipc import Account, GuardMessageMalformed, HubFacts, Section, Start
from nefia.guard.kinds import systemd, wireguard
from nefia.guard.kinds.virtual_ip import service as virtual_ip
from nefia.guard.plan import Plan, Run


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
            section, type=KINDS[section["kind"]], dec_hook=_decoded
        )
    except (KeyError, TypeError, msgspec.ValidationError) as error:
        raise GuardMessageMalformed(f"not a service of this version: {error}") from None
    return config


def _decoded(kind: type, value: Any) -> Any:
    """Decode a path, the only type in a service's configuration that JSON lacks."""
    return kind(value)


def plan_of(
    config: ServiceConfig,
    hub: HubFacts | None = None,
    account: Account | None = None,
    *,
    environment: Mapping[str, str] | None = None,
    triggers: Sequence[str] = (),
) -> Plan:
    """Return the plan of a service. For the arguments, see `Start`.

    It reads no file, since the guard never waits for a disk. Raises OSError.
    """
    match config:
        case CommandConfig():
            return Plan(main=config.run, account=account)
        case HookConfig():
            start, after = _runs(config.on_promote), _runs(config.on_demote)
            return Plan(start=start, after=after, account=account)
        case WireguardConfig():
            return wireguard.plan_of(config, hub or HubFacts())
        case AddressConfig():
            return virtual_ip.plan_of(config)
        case SystemdConfig():
            return systemd.plan_of(config, {**(environment or {}), **dict(config.env)}, triggers)
        case ReactorConfig():
            raise AssertionError("the Reactor runs in the daemon, not in the guard")


def removal_of(config: ServiceConfig) -> Plan:
    """Return a plan that only removes leftovers, and so needs nothing but the configuration."""
    if isinstance(config, AddressConfig):
        return virtual_ip.removal_of(config)
    if isinstance(config, WireguardConfig):
        return wireguard.removal_of(config)
    if isinstance(config, SystemdConfig):
        return systemd.removal_of(config)
    return plan_of(config)


def with_env(plan: Plan, config: ServiceConfig) -> Plan:
    """Add the service's `env` to the plan. A unit gets it directly, and its systemctl does not."""
    return plan if isinstance(config, SystemdConfig) else evolve(plan, environment=dict(config.env))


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
    return (Run(argv),) if argv else ()
