"""Says which of a gateway's connections end at a failover, since they have a node's own address.

A connection survives a failover only if its source address still works on the next leader. There
are two notices. Either the peers use an *exit*, a link with an IP version, that has no virtual IP
in `nat_source`. Or somebody else's NAT rule has overridden the source that nefia would give.
"""

from collections.abc import Iterable, Iterator, Mapping

from nefia.api.remarks.gateways import GatewayLinkWithoutSource, GatewaySourceOverridden
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.gateway.nat import Exit, Survey
from nefia.linux.netlink import unpacked


def of_running(
    tunnel: WireguardConfig,
    services: Iterable[ServiceConfig],
    survey: Survey | None,
    routed: set[Exit],
    own_sources: Mapping[bytes, int],
) -> Iterator[GatewayLinkWithoutSource | GatewaySourceOverridden]:
    """Yield the notices about a running gateway.

    `routed` are the exits to the networks that the peers reach. `survey` is None without NAT.
    `own_sources` counts the open connections for each source address that does not move.
    """
    exits = survey.exits if survey else {}
    masqueraded = survey.masqueraded if survey else {}
    used = routed | {exits[ip] for ip in own_sources if ip in exits}
    moving = {each.created_interface for each in services}
    for each in sorted(used & masqueraded.keys()):
        link, network = masqueraded[each]
        if link not in (*moving, "lo"):
            yield GatewayLinkWithoutSource(tunnel.name, link, network, [*tunnel.nat_sources])
    if overridden := [ip for ip in own_sources if exits.get(ip) not in masqueraded]:
        ip = max(overridden, key=own_sources.__getitem__)
        yield GatewaySourceOverridden(tunnel.name, unpacked(ip), own_sources[ip])
