"""A leader that cannot serve passes the leadership through a witness to a node that can."""

import pytest
import trio

from tests.node.moving import break_on, known, leaders, run_on
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow


async def form(nodes, nursery):
    nodes.witnesses = {"witness"}
    services = ServiceCluster(nodes, nursery)
    await nodes.form("n1", "n2", "witness")
    await run_on(services, "n1")
    return services


@pytest.fixture
async def services(nodes, nursery):
    return await form(nodes, nursery)


def pull_cable(services):
    services.cluster.cut("n1", "n2")
    services.links_down["n1"].set(True)


def serving(services):
    return {life.node for life in services.lives.running()}


@pytest.mark.release
async def test_the_other_server_takes_over_when_the_leaders_cable_is_pulled(services):
    pull_cable(services)
    await trio.sleep(4)
    assert serving(services) == {"n2"}
    await trio.sleep(5)
    assert leaders(services) == ["n1", "witness", "n2"]
    assert not services.lives.overlaps()


@pytest.mark.release
async def test_the_witness_waits_for_the_better_server_to_catch_up(services):
    services.cluster.cut("n1", "n2")
    for number in range(100):
        await services.cluster.push("n1", number)
    services.cluster.disks["n2"].write_latency = lambda: 0.2
    services.links_down["n1"].set(True)
    await trio.sleep(5)
    assert leaders(services) == ["n1", "witness", "n2"]


@pytest.mark.release
async def test_a_service_that_keeps_failing_moves_through_the_witness_too(services):
    services.cluster.cut("n1", "n2")
    break_on(services, "a", "n1")
    await trio.sleep(4)
    assert serving(services) == {"n2"}


@pytest.mark.release
@pytest.mark.parametrize("handicap", ["lag", "suspicion", "drift"])
async def test_the_witness_does_not_return_to_a_server_that_has_given_up(services, handicap):
    nodes = services.cluster
    if handicap == "suspicion":
        services.prefer("n1", 90)
        services.links_down["n2"].set(True)
        await known(services, "n2", "UNFIT")
        services.links_down["n2"].set(False)
        await known(services, "n2", "SUSPECT")
    nodes.cut("n1", "n2")
    if handicap == "lag":
        for number in range(100):
            await nodes.push("n1", number)
        nodes.disks["n2"].write_latency = lambda: 0.2
    if handicap == "drift":
        for name in ("n1", "witness"):
            health = nodes.up[name].node.member_health
            health.drift_of = lambda node_id: "services" if node_id == "n2" else ""
            health.refresh()
    break_on(services, "a", "n1")
    await trio.sleep(8)
    assert leaders(services) == ["n1", "witness", "n2"]
    assert serving(services) == {"n2"}


@pytest.mark.release
async def test_a_server_that_recovers_behind_the_partition_is_noticed(services):
    services.links_down["n2"].set(True)
    await known(services, "n2", "UNFIT")
    pull_cable(services)
    await trio.sleep(4)
    assert leaders(services) == ["n1"], "the other server is no better"
    services.links_down["n2"].set(False)
    await trio.sleep(3)
    assert serving(services) == {"n2"}


@pytest.mark.release
async def test_a_partition_alone_moves_nothing(services):
    services.cluster.cut("n1", "n2")
    services.prefer("n2", 90)
    await trio.sleep(4)
    assert leaders(services) == ["n1"]


@pytest.mark.release
async def test_nothing_stops_for_a_server_that_the_witness_has_just_lost(services):
    running = services.lives.running()
    services.cluster.isolate("n2")
    services.links_down["n1"].set(True)
    await trio.sleep(6)
    assert (leaders(services), services.lives.running()) == (["n1"], running)


@pytest.mark.release
async def test_a_detour_that_fails_is_repeated_ever_less(services, monkeypatch):
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_SUSPICION_MS", 3000)
    monkeypatch.setattr("nefia.node.placement.evidence.CATCH_UP_SECONDS", 0.5)
    services.cluster.cut("n1", "n2")
    for number in range(100):
        await services.cluster.push("n1", number)
    services.cluster.disks["n2"].stall()
    services.links_down["n1"].set(True)
    await trio.sleep(18)
    assert leaders(services) == ["n1", *["witness", "n1"] * 3]
    assert serving(services) == {"n1"}
