"""A `can_run` that fails or recovers on all nodes at once moves nothing, and blames nobody."""

import pytest
import trio

from nefia.config.schema.services import HookConfig
from nefia.diagnosis.why import explain
from nefia.state.cluster.placement import STRIKES, Strikes, text_of
from nefia.state.commands import Remember
from tests.node.moving import NODES, fail, leaders, run_on
from tests.node.service_stubs import NEEDS_LINK, ServiceCluster
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

INTERVALS = (0.5, 0.7, 0.9)


async def form(nodes, nursery, intervals=INTERVALS, **values):
    """Form a cluster whose nodes check at different moments."""
    services = ServiceCluster(nodes, nursery)
    start = nodes.started

    def started(process):
        every = intervals[NODES.index(process.name)]
        hooks = [
            HookConfig(name=name, can_run=("true",), check_interval=every, **values)
            for name in ("upstream", "proxy")
        ]
        services.needs = [*NEEDS_LINK, *hooks]
        start(process)

    nodes.started = started
    await nodes.form(*NODES)
    await run_on(services, "n1")
    return services


async def outage(services, seconds):
    for name in NODES:
        services.failing[name].add("upstream")
    await trio.sleep(seconds)
    for name in NODES:
        services.failing[name].clear()


@pytest.mark.parametrize("intervals", mostly_for_release([INTERVALS, INTERVALS[::-1]], landing=1))
@pytest.mark.parametrize(
    "values",
    [{}, {"can_run_failures": 1, "can_run_successes": 2}, {"can_run_weight": -20}],
    ids=["default", "rise", "weight"],
)
async def test_a_shared_outage_moves_nothing(nodes, nursery, intervals, values):
    services = await form(nodes, nursery, intervals, **values)
    for seconds in (3.2, 1.6):
        await outage(services, seconds)
        await trio.sleep(2)
    assert leaders(services) == ["n1"]
    assert not nodes.up["n1"].node.member_health.placement.strikes


@pytest.mark.release
async def test_a_failure_of_the_leader_alone_waits_for_no_other_nodes_interval(nodes, nursery):
    services = await form(nodes, nursery, (0.1, 60, 60), can_run_failures=1)
    services.prefer("n3", 60)
    services.prefer("n1", 70)
    services.failing["n1"].add("upstream")
    await trio.sleep(0.5)
    assert leaders(services) == ["n1", "n3"]
    assert nodes.up["n3"].node.member_health.suspect_seconds("n1") > 0


@pytest.mark.release
async def test_a_leader_that_alone_does_not_recover_makes_way(nodes, nursery):
    services = await form(nodes, nursery, can_run_failures=1)
    await outage(services, 2)
    services.failing["n1"].add("upstream")
    await trio.sleep(1.5)
    assert leaders(services) in (["n1", "n2"], ["n1", "n3"])


@pytest.mark.release
async def test_followers_that_are_repaired_later_are_not_suspect(nodes, nursery):
    services = await form(nodes, nursery, can_run_failures=1)
    await outage(services, 2)
    await fail(services, "upstream", "n2")
    assert not nodes.up["n1"].node.member_health.placement.strikes


@pytest.mark.release
async def test_a_hold_off_is_short_and_explained(nodes, nursery):
    services = await form(nodes, nursery, can_run_failures=1)
    await nodes.ask("n1", "drain", id="n3")
    leader = nodes.up["n1"]
    strikes = Strikes(2, leader.node.replica.cluster_ms(leader.clock.now()))
    await leader.node.replica.change(Remember(STRIKES, "n2", text_of(strikes)))
    await fail(services, "upstream", "n2", "n1")
    await fail(services, "proxy", "n1")
    assert leaders(services) == ["n1"]
    said = " ".join(explain(leader.node.status()))
    assert "n2 fails fewer checks, but has failed repeatedly: it takes over in about" in said
    await trio.sleep(4)
    assert leaders(services) == ["n1", "n2"]
