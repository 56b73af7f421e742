"""A failed service moves only to a node whose own check of that service passes."""

import pytest
import trio
from attrs import evolve

from nefia.config.schema.services import HookConfig
from tests.node.moving import break_on, leaders, run_on, stub
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

CHECK = HookConfig(
    name="b", can_run=("true",), can_run_weight=-253, check_interval=0.25, can_run_failures=1
)


@pytest.fixture
async def services(nodes, nursery):
    """n1 leads. The service `b` has a weighted check, as a name server does, and n3 fails it."""
    made = ServiceCluster(nodes, nursery)
    made.needs = [CHECK]
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    lose(made, "n3")
    await trio.sleep(1)
    return made


def lose(services, node):
    services.failing[node].add("b")
    break_on(services, "b", node)


def repair(services, node):
    services.failing[node].clear()
    stub(services, node, "b").broken = ""


@pytest.mark.parametrize("on_failure", ["auto", "yield"])
async def test_a_failed_service_stays_until_another_node_can_run_it(services, on_failure):
    service = stub(services, "n1", "b")
    service.config = evolve(service.config, on_failure=on_failure)
    lose(services, "n2")
    await trio.sleep(1)

    break_on(services, "b", "n1")
    await trio.sleep(4)
    assert leaders(services) == ["n1"]

    repair(services, "n3")
    await run_on(services, "n3")
    assert leaders(services) == ["n1", "n3"]


async def test_a_service_returns_from_a_node_that_cannot_run_it(services):
    break_on(services, "b", "n1")
    await run_on(services, "n2")
    repair(services, "n1")

    lose(services, "n2")

    await run_on(services, "n1")
    assert leaders(services) == ["n1", "n2", "n1"]
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_a_check_that_fails_only_on_the_leader_moves_the_services_ever_less_often(services):
    """The priorities are too low to fall, so no failure of the check costs the first place."""
    for name in ("n1", "n2", "n3"):
        services.prefer(name, 1)
    break_on(services, "b", "n1", "n2")
    for _ in range(400):
        for name in ("n1", "n2"):
            services.failing[name] = {"b"} if name == services.cluster.leader else set()
        await trio.sleep(0.25)
    assert 3 <= len(leaders(services)) <= 7
    assert "n3" not in leaders(services)
