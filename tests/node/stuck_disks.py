"""Clusters of simulated nodes whose disks stall."""

from itertools import combinations

import trio

from nefia.diagnosis.why import degradations
from tests.node.moving import leaders, run_on
from tests.node.service_stubs import ServiceCluster


async def flap(nodes, times, *, seconds=0.6, pause=1.5, is_shared=False):
    for _ in range(times):
        for pair in combinations(THREE, 2):
            if is_shared or "n1" in pair:
                nodes.cut(*pair)
        await trio.sleep(seconds)
        nodes.heal()
        await trio.sleep(pause)


THREE, FIVE = ("n1", "n2", "n3"), ("n1", "n2", "n3", "n4", "n5")


async def form(nodes, nursery, names=THREE):
    services = ServiceCluster(nodes, nursery)
    await nodes.form(*names)
    await run_on(services, "n1")
    await trio.sleep(0.5)
    return services


def stall(nodes, *names):
    for name in names:
        nodes.disks[name].stall()


def warning(nodes, name):
    return "; ".join(degradations(nodes.up[name].node.status()))


def serving(services):
    return {life.node for life in services.lives.running()}


async def nothing_moves(services, seconds):
    running = services.lives.running()
    await trio.sleep(seconds)
    assert (leaders(services), services.lives.running()) == (["n1"], running)
    assert running
