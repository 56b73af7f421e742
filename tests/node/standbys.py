"""Clusters of simulated nodes, and what they say of their standbys."""

from nefia.node.monitors.standbys import CHECK_SECONDS, LASTING_SECONDS
from tests.node.moving import run_on
from tests.node.service_stubs import ServiceCluster

NO_STANDBY = "no other node is ready to take over"
LONG = LASTING_SECONDS + 2 * CHECK_SECONDS


async def form(nodes, nursery, count=3, witnesses=()):
    services = ServiceCluster(nodes, nursery)
    nodes.witnesses |= {*witnesses}
    await nodes.form(*(f"n{number + 1}" for number in range(count)))
    await run_on(services, "n1")
    return services


def said(nodes, kind, name="n1"):
    return "\n".join(getattr(nodes.up[name].node.status(), kind))
