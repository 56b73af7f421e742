"""Binds the devices of people at the provider by the portal's `lifetime`, between sign-ins."""

from collections.abc import Callable
from contextlib import suppress
from itertools import batched

import structlog
from msgspec.structs import replace

from nefia.api.history import LifetimeShortened
from nefia.api.hub.tunnels import TunnelAdd
from nefia.api.values import Duration
from nefia.base.clock import tick
from nefia.base.errors import NefiaError
from nefia.base.text import format_days, listed
from nefia.config.schema.portal import OpenIdConfig
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.visit import Visit
from nefia.state.commands import (
    MAX_APPROVALS_AT_ONCE,
    RecordLifetime,
    ShortenLifetimes,
    StartLifetimes,
)
from nefia.state.records import DeviceLifetime, Grant, GrantKind, PeerProfile, TunnelPeer
from nefia.state.tunnels.approvals import lacks_lifetime, outlasts
from nefia.state.tunnels.rule import earlier

POLL_SECONDS = 5.0
"""How often the leader compares the configured lifetime with the recorded one."""

_log = structlog.get_logger()


def with_lifetime(invited: TunnelAdd, visit: Visit) -> TunnelAdd:
    """Let an invited device expire like its person's own ones, unless the invitation says when."""
    openid = visit.portal.openid
    if openid is None or visit.grant.holder.is_local:
        return invited
    if invited.expires or "expires" in invited.unset:
        return invited
    lifetime_ms = earlier(round(openid.lifetime * 1000), visit.directory.defaults.lifetime_ms)
    return replace(invited, expires=Duration(f"{lifetime_ms}ms"))


async def start_lifetimes(gate: Gate, openid: OpenIdConfig) -> None:
    """Start the lifetime of assigned devices, and of those that 0.4.0 has let in without one."""
    service = gate.grants.portal()[1]
    if devices := await _devices(gate, service, lacks_lifetime):
        await _commit_for(gate, devices, StartLifetimes(service, (), round(openid.lifetime * 1000)))
        _log.info("lifetimes_started", devices=listed([each.name for each in devices]))


async def follow_lifetime(gate: Gate) -> None:
    """Apply each cut of the lifetime to the existing devices. It is a task of the leader."""
    while True:
        await tick(gate.hubs.node.history.clock, POLL_SECONDS)
        with suppress(NefiaError):  # The record comes last, so the next look does what is left.
            await _apply_lifetime(gate)


async def _apply_lifetime(gate: Gate) -> None:
    """The first lifetime is only recorded, so that an upgrade alone ends nobody's access."""
    portal = gate.grants.configured()
    if portal is None or portal.openid is None:
        return
    tunnel = gate.hubs.tunnel(portal.tunnel)
    if not tunnel.is_up:
        return  # A leader that has missed a push starts no service, and has an outdated lifetime.
    service = tunnel.config.name
    lifetime_ms = round(portal.openid.lifetime * 1000)
    recorded_ms = recorded_lifetime_ms(gate, service)
    if lifetime_ms == recorded_ms:
        return
    drift = gate.hubs.node.drift_monitor.keys_unlike_leader()
    if any(key.endswith("openid.lifetime") for key in drift):
        return  # A cut is for good, so a failover to a node with a local edit must not make one.
    if recorded_ms is not None and lifetime_ms < recorded_ms:
        devices = await outlasting(gate, service, lifetime_ms)
        await _commit_for(gate, devices, ShortenLifetimes(service, (), lifetime_ms))
        lifetime = format_days(portal.openid.lifetime)
        await gate.hubs.record(LifetimeShortened(service, lifetime, len(devices)))
    await gate.grants.commit(RecordLifetime(DeviceLifetime(service, lifetime_ms)))


def recorded_lifetime_ms(gate: Gate, service: str) -> int | None:
    record = gate.hubs.node.machine.tunnels.of(DeviceLifetime).records.get(service)
    return record.lifetime_ms if record else None


async def outlasting(gate: Gate, service: str, lifetime_ms: int) -> list[TunnelPeer]:
    """Return the devices that would end earlier if the lifetime were cut to this one now."""
    end_ms = gate.hubs.now() + lifetime_ms
    return await _devices(gate, service, lambda peer, profile: outlasts(peer, profile, end_ms))


async def _commit_for(gate: Gate, devices: list[TunnelPeer], command: StartLifetimes) -> None:
    for some in batched(devices, MAX_APPROVALS_AT_ONCE):
        keys = [each.public_key for each in some]
        await gate.grants.commit(replace(command, public_keys=tuple(keys)))


async def _devices(
    gate: Gate, service: str, is_wanted: Callable[[TunnelPeer, PeerProfile], bool]
) -> list[TunnelPeer]:
    """Return the wanted devices, except for locked devices, which no sign-in could renew."""
    tunnels = gate.hubs.node.machine.tunnels
    peers = tunnels.table.records
    profiles = tunnels.profiles.table.records

    def find() -> list[TunnelPeer]:
        own = (place for place in profiles if place[0] == service and place in peers)
        return [peers[place] for place in own if is_wanted(peers[place], profiles[place])]

    found = await gate.hubs.in_thread(find)
    if not found:
        return []
    # Locks do not depend on who asks, so an empty grant will do.
    nobody = Grant("", GrantKind.SIGN_IN, service, "")
    visit = await gate.visit_of(nobody, gate.grants.portal()[0])
    return await gate.hubs.in_thread(
        lambda: [each for each in found if not visit.lock_of(visit.directory.of_record(each))]
    )
