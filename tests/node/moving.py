"""Breaks the services of simulated nodes, and follows where they move."""

import msgspec
import trio

from nefia.api.history import HistoryEvent
from tests.node.service_stubs import ServiceCluster


def stub(services, node, name):
    return next(each for each in services.guards[node].services if each.config.name == name)


def break_on(services, name, *nodes):
    for node in nodes:
        stub(services, node, name).broken = "iptables: command not found"
        stub(services, node, name).fail()


def leaders(services):
    return [each.node_id for each in services.cluster.leaderships]


NODES = ("n1", "n2", "n3")


async def fail(services, check, *names):
    for name in names:
        services.failing[name].add(check)
        await trio.sleep(1)


async def run_on(services: ServiceCluster, name: str) -> None:
    await services.cluster.until(
        lambda: [life.node for life in services.lives.running()] == [name, name]
    )


async def known(services: ServiceCluster, name: str, ability: str) -> None:
    """Wait until all nodes know the eligibility of `name`."""
    up = services.cluster.up
    await services.cluster.until(
        lambda: all(up[each].raft.eligibility[name].ability.name == ability for each in up)
    )


async def moved(services: ServiceCluster, since: float) -> float:
    """Return the time until both services run again on another node."""
    await services.cluster.until(
        lambda: [life.begin > since for life in services.lives.running()] == [True, True]
    )
    return max(life.begin for life in services.lives.running()) - since


async def history_of(services):
    answer = await services.cluster.ask(services.cluster.leader, "history")
    return [msgspec.convert(each, HistoryEvent).sentence for each in answer["events"]]
