"""Tells the replicated state, which cannot read nefia.yaml, where claims are mapped to groups."""

from contextlib import suppress

from nefia.base.clock import NodeClock, tick
from nefia.base.errors import NefiaError
from nefia.config.schema.portal import PortalConfig
from nefia.hub.hubs import tunnels_of
from nefia.hub.service import Tunnel
from nefia.node.node import Node
from nefia.state.commands import RecordClaimMapping
from nefia.state.records import ClaimMapping

POLL_SECONDS = 3.0


async def follow(node: Node, clock: NodeClock) -> None:
    """Keep the `ClaimMapping` up to date whenever this node runs a tunnel, until cancelled."""
    while True:
        await tick(clock, POLL_SECONDS)
        with suppress(NefiaError):  # The next look tries again.
            await record(node, tunnels_of(node))


async def record(node: Node, tunnels: dict[str, Tunnel]) -> None:
    if not any(each.is_up for each in tunnels.values()):
        return
    mapping = ClaimMapping(tuple(sorted(name for name in tunnels if _maps_claims(tunnels[name]))))
    if mapping != node.machine.tunnels.of(ClaimMapping).records.get(()):
        await node.replica.change(RecordClaimMapping(mapping))


def _maps_claims(tunnel: Tunnel) -> bool:
    for service in tunnel.store.configured():
        if isinstance(service, PortalConfig) and service.tunnel in ("", tunnel.config.name):
            return bool(service.openid and service.openid.groups)
    return False
