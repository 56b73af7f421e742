"""The eligibility check that the ports of the tunnels and of the portal are free.

Without it, the next failover would be the first to find out.
"""

from collections.abc import Iterator, Sequence
from functools import partial

import trio

from nefia.api.remarks.ports import PortDiverted
from nefia.base.text import ip_of, parse_address
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub import ports
from nefia.hub.diverted_ports import DivertedPorts
from nefia.hub.hubs import tunnels_of
from nefia.node.node import Node
from nefia.services.checks.eligibility import Condition
from nefia.services.tenure import TenureManager

INTERVAL_SECONDS = 3.0
FAILURES = 2
"""A process of the service itself may hold the port for a moment after its stop."""
SUCCESSES = 1


def conditions(
    node: Node, services: Sequence[ServiceConfig], diverted: DivertedPorts
) -> Iterator[Condition]:
    for each in services:
        if isinstance(each, WireguardConfig | PortalConfig):
            ask = partial(_ask, node, each, diverted)
            yield Condition("port", each.name, ask, INTERVAL_SECONDS, FAILURES, SUCCESSES)


def warnings(node: Node, diverted: DivertedPorts) -> Iterator[PortDiverted]:
    """Warn of each running service whose port a DNAT rule diverts.

    The leader stays eligible, since its other services still work.
    """
    services = node.services
    if isinstance(services, TenureManager):
        yield from (it for it in diverted.found if services.supervisor.is_started(it.service))


async def _ask(node: Node, config: WireguardConfig | PortalConfig, diverted: DivertedPorts) -> str:
    """Return why the service could not have its port on this node, or ""."""
    await trio.lowlevel.checkpoint()
    # Nothing is awaited from here on, so no start on this node can meet the probe.
    services = node.services
    if not isinstance(services, TenureManager) or services.supervisor.is_started(config.name):
        return ""
    if members_share_a_machine(node):
        return ""
    if lost := [each for each in diverted.found if each.service == config.name]:
        return str(max(lost, key=lambda each: each.port))
    if isinstance(config, PortalConfig):
        return ports.why_portal_cannot_listen(config)
    tunnel = tunnels_of(node).get(config.name)
    return ports.why_tunnel_cannot_listen(config, tunnel.last_file if tunnel else None)


def members_share_a_machine(node: Node) -> bool:
    """Recognize a trial cluster on one machine, whose standbys find the leader on the port."""
    members = node.configuration.members
    if len(members) < 2:
        return False
    hosts = {parse_address(each.address)[0] for each in members}
    return len(hosts) < len(members) or any((ip := ip_of(it)) and ip.is_loopback for it in hosts)
