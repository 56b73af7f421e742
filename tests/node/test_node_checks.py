"""The node that fails the fewest checks leads, and weighted checks change priorities."""

import pytest
import trio

from nefia.config.schema.services import HookConfig
from nefia.diagnosis.why import degradations
from nefia.node.placement.member_health import HealthReport
from nefia.state.cluster.placement import STRIKES, Strikes, text_of
from nefia.state.codec import Codec
from nefia.state.commands import Remember
from tests.diagnosis.statuses import received
from tests.node.moving import NODES, fail, known, leaders, run_on
from tests.node.service_stubs import NEEDS_LINK, ServiceCluster

pytestmark = pytest.mark.slow


async def form(nodes, nursery, **weights):
    """Form a cluster whose nodes have one `can_run` for each name in `weights`."""
    services = ServiceCluster(nodes, nursery)
    check = {"can_run": ("true",), "check_interval": 0.25, "can_run_failures": 1}
    hooks = [HookConfig(name=name, can_run_weight=it, **check) for name, it in weights.items()]
    services.needs = [*NEEDS_LINK, *hooks]
    await nodes.form(*NODES)
    await run_on(services, "n1")
    return services


def priorities(services, seen_by):
    eligibility = services.cluster.up[seen_by].raft.eligibility
    return [eligibility[name].priority for name in NODES]


@pytest.mark.release
@pytest.mark.parametrize("weight", [0, -10])
async def test_the_node_that_fails_fewer_checks_takes_over(nodes, nursery, weight):
    services = await form(nodes, nursery, upstream=0, proxy=weight)
    await fail(services, "upstream", "n3", "n2", "n1")
    assert leaders(services) == ["n1"]
    await fail(services, "proxy", "n2", "n1")
    assert {life.node for life in services.lives.running()} == {"n3"}
    services.failing["n1"].remove("proxy")
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n3"], "an equal node does not take them back"
    assert not services.lives.overlaps()


async def test_a_node_names_all_checks_that_it_fails(nodes, nursery):
    services = await form(nodes, nursery, upstream=0, proxy=0)
    services.failing["n2"] |= {"upstream", "proxy"}
    await trio.sleep(1)
    members = (await nodes.ask("n1", "members"))["members"]
    assert members[1]["unfit_because"] == "upstream could not run; proxy could not run"


@pytest.mark.release
async def test_what_keeps_services_from_starting_outweighs_any_can_run(nodes, nursery):
    services = await form(nodes, nursery, upstream=0, proxy=0)
    services.guards["n2"].vanish()
    services.links_down["n3"].set(True)
    await known(services, "n2", "UNFIT")
    await fail(services, "upstream", "n1")
    await fail(services, "proxy", "n1")
    assert leaders(services) == ["n1"]
    services.guards["n1"].vanish()
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n3"]


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("weight", "passing", "failing"),
    [(-20, [100, 90, 50], 80), (20, [120, 110, 70], 100), (200, [255, 255, 250], 100)],
)
async def test_a_weighted_check_moves_the_services_at_once(
    nodes, nursery, weight, passing, failing
):
    services = await form(nodes, nursery, proxy=weight)
    services.prefer("n1", 100)
    services.prefer("n2", 90)
    await trio.sleep(1)
    assert priorities(services, "n3") == passing
    await fail(services, "proxy", "n1")
    assert priorities(services, "n3") == [failing, *passing[1:]]
    assert nodes.up["n3"].raft.eligibility["n1"].ability.name == "FIT"
    assert {life.node for life in services.lives.running()} == {"n2"}


@pytest.mark.release
async def test_a_weight_that_leaves_the_highest_priority_moves_nothing(nodes, nursery):
    services = await form(nodes, nursery, proxy=-20)
    services.prefer("n1", 70)
    await fail(services, "proxy", "n1")
    await trio.sleep(2)
    assert leaders(services) == ["n1"]


@pytest.mark.release
async def test_a_weighted_check_overrides_an_operators_switchover(nodes, nursery):
    services = await form(nodes, nursery, proxy=-20)
    await nodes.ask("n1", "drain", id="n3")
    await nodes.ask("n1", "transfer_leader", to="n2")
    await run_on(services, "n2")
    await fail(services, "proxy", "n2")
    assert leaders(services) == ["n1", "n2", "n1"]


@pytest.mark.release
async def test_a_flapping_weighted_check_moves_the_services_once(nodes, nursery, monkeypatch):
    monkeypatch.setattr("nefia.state.cluster.placement.FIRST_FAILBACK_MS", 4000)
    monkeypatch.setattr("nefia.state.cluster.placement.SECOND_FAILBACK_MS", 4000)
    monkeypatch.setattr("nefia.node.placement.records.ONE_STRIKE_MS", 1000)
    services = await form(nodes, nursery, proxy=-20, minor=-1)
    services.prefer("n1", 60)
    await fail(services, "minor", "n2", "n3")
    for _ in range(4):
        await fail(services, "proxy", "n1")
        services.failing["n1"].clear()
        await trio.sleep(1)
    assert leaders(services) == ["n1", "n2"]
    await run_on(services, "n1")


async def flap(services, check, name, times):
    for _ in range(times):
        await fail(services, check, name)
        services.failing[name].remove(check)
        await trio.sleep(1)


@pytest.fixture
def short_faults(monkeypatch):
    monkeypatch.setattr("nefia.node.placement.records.ONE_STRIKE_MS", 500)


@pytest.mark.release
@pytest.mark.parametrize("flapping", ["n1", "n2"])
async def test_a_flapping_check_that_moved_nothing_is_no_fault(
    nodes, nursery, short_faults, flapping
):
    services = await form(nodes, nursery, proxy=-100, minor=-1)
    services.prefer("n1", 100)
    await nodes.ask("n1", "drain", id="n3")
    await flap(services, "minor", flapping, 3)
    await fail(services, "proxy", "n1")
    assert leaders(services) == ["n1", "n2"]
    assert nodes.up["n2"].node.member_health.placement.strikes.get("n1", Strikes()).count == 1


@pytest.mark.release
async def test_many_faults_delay_a_failover_only_for_a_while(nodes, nursery, monkeypatch):
    monkeypatch.setattr("nefia.node.placement.rule.MAX_SUSPICION_MS", 3000)
    services = await form(nodes, nursery, proxy=-100)
    await nodes.ask("n1", "drain", id="n3")
    leader = nodes.up["n1"]
    strikes = Strikes(8, leader.node.replica.cluster_ms(leader.clock.now()))
    await leader.node.replica.change(Remember(STRIKES, "n2", text_of(strikes)))
    await fail(services, "proxy", "n1")
    assert leaders(services) == ["n1"]
    await trio.sleep(4)
    assert leaders(services) == ["n1", "n2"]


@pytest.mark.release
async def test_the_end_of_a_shared_outage_moves_nothing(nodes, nursery):
    services = await form(nodes, nursery, proxy=-20)
    await fail(services, "proxy", "n3", "n2", "n1")
    for name in ("n2", "n3", "n1"):
        services.failing[name].clear()
        await trio.sleep(1)
    assert leaders(services) == ["n1"]


@pytest.mark.release
async def test_a_small_weight_does_not_outweigh_the_priority_of_an_unfit_node(nodes, nursery):
    services = await form(nodes, nursery, upstream=0, minor=-1)
    services.prefer("n1", 200)
    await fail(services, "upstream", "n3", "n2", "n1")
    await fail(services, "minor", "n1")
    assert leaders(services) == ["n1"]


@pytest.mark.release
@pytest.mark.parametrize("weight", [0, -20])
async def test_flapping_checks_stop_moving_the_services_between_unfit_nodes(
    nodes, nursery, short_faults, weight
):
    services = await form(nodes, nursery, upstream=0, proxy=weight)
    await nodes.ask("n1", "drain", id="n3")
    await fail(services, "upstream", "n2", "n1")
    for name in ("n1", "n2") * 2:
        await flap(services, "proxy", name, 1)
    assert leaders(services) == ["n1", "n2"]
    services.guards["n2"].vanish()
    await trio.sleep(3)
    assert leaders(services) == ["n1", "n2", "n1"], "a graver failure still moves them"


@pytest.mark.release
async def test_grave_failures_that_flap_move_leadership_between_unfit_nodes_ever_less(
    nodes, nursery, short_faults
):
    services = await form(nodes, nursery, upstream=0)
    await nodes.ask("n1", "drain", id="n3")
    await fail(services, "upstream", "n2", "n1")
    for name in ("n1", "n2") * 5:
        services.links_down[name].set(True)
        await trio.sleep(1)
        services.links_down[name].set(False)
    assert len(leaders(services)) <= 5
    leader = nodes.leader
    services.links_down[leader].set(True)
    await nodes.new_leader(leader, seconds=10)


@pytest.mark.release
async def test_the_status_and_the_history_name_a_failing_weighted_check(nodes, nursery):
    services = await form(nodes, nursery, proxy=-20, minor=-1)
    await fail(services, "proxy", "n1")
    await trio.sleep(1)
    status = await nodes.ask(nodes.leader, "status")
    fact = "can_run of proxy fails on n1, which lowers its priority to 30"
    assert any(each.startswith(fact) for each in status["notices"])
    assert not degradations(received(status))
    assert "can_run of proxy fails on n1" in status["last_failover"]["detail"]
    services.failing["n1"].clear()
    await trio.sleep(1)
    assert "notices" not in await nodes.ask(nodes.leader, "status")


def test_a_negative_count_is_refused():
    codec = Codec({1: HealthReport})
    encoded = codec.encode(HealthReport())
    with pytest.raises(ValueError, match="negative"):
        codec.decode(encoded.replace(b"\x94\x00", b"\x94\xff"))
