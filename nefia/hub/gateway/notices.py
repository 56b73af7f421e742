"""Says which of a gateway's connections end at a failover, since they have a node's own address."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import takewhile

from nefia.api.remarks.gateways import GatewayLinkWithoutSource, GatewaySendsFromNode
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.gateway.nat import Exit, Survey


def of_settings(
    tunnel: WireguardConfig, services: Iterable[ServiceConfig]
) -> Iterator[GatewaySendsFromNode]:
    if tunnel.sends_from_node and tunnel.replicate_connections:
        earlier = takewhile(lambda each: each.name != tunnel.name, services)
        first_ips = [ip for each in earlier for ip in each.ips[:1]]
        yield GatewaySendsFromNode(tunnel.name, [*tunnel.sources] or first_ips[:1])


def of_exits(
    tunnel: WireguardConfig, services: Iterable[ServiceConfig], survey: Survey, used: set[Exit]
) -> Iterator[GatewayLinkWithoutSource]:
    """`used` are the exits that lead to the peers' networks, or that their connections take."""
    moving = {each.created_interface for each in services}
    for each in sorted(used & survey.masqueraded.keys()) if tunnel.keeps_connections else ():
        link, network = survey.masqueraded[each]
        if link not in (*moving, "lo"):
            yield GatewayLinkWithoutSource(tunnel.name, link, network, [*tunnel.nat_sources])
