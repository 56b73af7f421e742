"""Gives the portal's `lifetime` to the devices that people at the provider get from others."""

from __future__ import annotations

import structlog
from msgspec.structs import replace

from nefia.api.tunnels import TunnelAdd
from nefia.api.values import Duration
from nefia.base.text import listed
from nefia.config.schema.portal import OpenIdConfig
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.visit import Visit
from nefia.state.commands import MAX_APPROVALS_AT_ONCE, StartLifetimes
from nefia.state.records import Grant, GrantKind, TunnelPeer
from nefia.state.tunnels.approvals import lacks_lifetime
from nefia.state.tunnels.rule import earlier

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
    if gate.hubs.node.replica.feature_level < StartLifetimes.level:
        return
    service = gate.grants.portal()[1]
    devices = await _endless_devices(gate, service)
    for first in range(0, len(devices), MAX_APPROVALS_AT_ONCE):
        some = devices[first : first + MAX_APPROVALS_AT_ONCE]
        keys = tuple([each.public_key for each in some])
        await gate.grants.commit(StartLifetimes(service, keys, round(openid.lifetime * 1000)))
        _log.info("lifetimes_started", devices=listed([each.name for each in some]))


async def _endless_devices(gate: Gate, service: str) -> list[TunnelPeer]:
    """No sign-in renews a device that the portal may not touch, so such a one is left out."""
    tunnels = gate.hubs.node.machine.tunnels
    peers = tunnels.table.records
    profiles = tunnels.profiles.table.records

    def find() -> list[TunnelPeer]:
        own = (place for place in profiles if place[0] == service and place in peers)
        return [peers[place] for place in own if lacks_lifetime(peers[place], profiles[place])]

    found = await gate.hubs.in_thread(find)
    if not found:
        return []
    nobody = Grant("", GrantKind.SIGN_IN, service, "")
    visit = await gate.visit_of(nobody, gate.grants.portal()[0])
    return await gate.hubs.in_thread(
        lambda: [each for each in found if not visit.lock_of(visit.directory.of_record(each))]
    )
