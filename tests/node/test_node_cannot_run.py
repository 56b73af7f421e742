"""A failed name server moves only to a node that can run it. An operator's weight only prefers."""

import pytest
import trio
from attrs import evolve

from nefia.config.schema.services import HookConfig
from nefia.node.placement.records import PlacementRecords
from tests.node.moving import break_on, leaders, run_on, stub
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow

DNS = "a:dns"
CHECK = HookConfig(
    name=DNS, can_run=("true",), can_run_weight=-253, check_interval=0.25, can_run_failures=1
)


async def formed(nodes, nursery, *checks):
    made = ServiceCluster(nodes, nursery, names=("a", DNS))
    made.needs = checks
    await nodes.form("n1", "n2", "n3")
    await run_on(made, "n1")
    return made


@pytest.fixture
async def services(nodes, nursery, monkeypatch):
    """n1 leads. A stub stands in for the name server of `a`, and n3 fails its check."""
    monkeypatch.setattr(PlacementRecords, "companions", frozenset({DNS}))
    made = await formed(nodes, nursery, CHECK)
    lose(made, "n3")
    await trio.sleep(1)
    return made


def lose(services, node):
    services.failing[node].add(DNS)
    break_on(services, DNS, node)


def repair(services, node):
    services.failing[node].clear()
    stub(services, node, DNS).broken = ""


@pytest.mark.release
@pytest.mark.parametrize("on_failure", ["auto", "yield"])
async def test_a_failed_service_moves_to_a_node_that_is_not_preferred(nodes, nursery, on_failure):
    services = await formed(nodes, nursery, evolve(CHECK, name="a", can_run_weight=20))
    service = stub(services, "n1", "a")
    service.config = evolve(service.config, on_failure=on_failure)
    services.failing["n2"] = services.failing["n3"] = {"a"}
    await trio.sleep(1)

    break_on(services, "a", "n1")

    await trio.sleep(4)
    assert [life.node for life in services.lives.running()] == ["n2", "n2"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("preferences", "tunnels"), [(1, 1), (12, 1), (0, 12)])
async def test_no_name_server_drops_out_of_a_long_report(nodes, nursery, preferences, tunnels):
    own = [f"{n:032}" for n in range(preferences)]
    served = [f"tunnel-{n:020}" for n in range(tunnels)]
    companions = {f"{each}:dns" for each in served}
    failing = [*own, *companions]
    services = await formed(nodes, nursery, *(evolve(CHECK, name=each) for each in failing))
    nodes.up["n3"].node.member_health.update(services=(*own, *served))
    services.failing["n3"] = {*failing}

    await trio.sleep(1)

    assert nodes.up["n1"].node.member_health.report_of("n3").cannot_run == companions


async def test_a_failed_service_stays_until_another_node_can_run_it(services):
    lose(services, "n2")
    await trio.sleep(1)

    break_on(services, DNS, "n1")
    await trio.sleep(4)
    assert leaders(services) == ["n1"]

    repair(services, "n3")
    await run_on(services, "n3")
    assert leaders(services) == ["n1", "n3"]


@pytest.mark.release
async def test_a_service_returns_from_a_node_that_cannot_run_it(services):
    break_on(services, DNS, "n1")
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
    break_on(services, DNS, "n1", "n2")
    for _ in range(400):
        for name in ("n1", "n2"):
            services.failing[name] = {DNS} if name == services.cluster.leader else set()
        await trio.sleep(0.25)
    assert 3 <= len(leaders(services)) <= 7
    assert "n3" not in leaders(services)
