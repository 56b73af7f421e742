"""Lets the lease of a simulated leader lapse, and resume."""

import math

import trio

from tests.node.cluster import Cluster
from tests.node.service_stubs import ServiceCluster


async def formed(nodes: Cluster, nursery: trio.Nursery, *names: str) -> ServiceCluster:
    made = ServiceCluster(nodes, nursery, names)
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(made.lives.running()) == len(names))
    await trio.sleep(2)
    return made


async def lapse(services: ServiceCluster) -> float:
    """Cut the leader off until just after its lease has ended, and return that end."""
    leader = services.cluster.up["n1"]
    services.cluster.isolate("n1")
    await services.cluster.until(lambda: leader.raft.lapse is not None)
    ended = trio.current_time()
    await trio.sleep(0.01)
    return ended


async def resume(services: ServiceCluster) -> None:
    services.cluster.heal()
    await services.cluster.until(lambda: services.cluster.up["n1"].raft.lease_end > -math.inf)
