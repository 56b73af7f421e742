"""A lost uplink moves the services, unless the nodes lose theirs at about the same time."""

from random import Random

import pytest
import trio

from nefia.hub.gateway.uplinks import IN_A_ROW, INTERVAL_SECONDS
from nefia.services.checks.eligibility import Condition, EligibilityCheck
from tests.node import service_stubs
from tests.node.moving import NODES, leaders, run_on
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.parametrize("seed", mostly_for_release(range(3), landing=1))
async def test_only_a_loss_of_its_own_costs_the_lead(nodes, nursery, monkeypatch, seed):
    lost, random = set(), Random(seed)

    def check(health, *others):
        async def ask():
            return "eth1 has no carrier" * (health.node_id in lost)

        uplink = Condition("uplink", "wg0", ask, INTERVAL_SECONDS, IN_A_ROW, IN_A_ROW)
        return EligibilityCheck(health, *others, more=lambda _: [uplink])

    monkeypatch.setattr(service_stubs, "EligibilityCheck", check)
    services = service_stubs.ServiceCluster(nodes, nursery)
    await nodes.form(*NODES)
    await run_on(services, "n1")
    health = nodes.up["n1"].node.member_health
    # The leader is the first to lose its link, and the last to get it back.
    for order in (NODES, NODES[::-1]):
        await trio.sleep(random.random())
        for name in order:
            lost.symmetric_difference_update({name})
            await trio.sleep(0.95)
        await trio.sleep(3.5)
        assert {*filter(health.has_failed, NODES)} == lost
    assert leaders(services) == ["n1"]
    assert not health.placement.strikes
    lost.add("n1")
    await trio.sleep(5)
    assert leaders(services) in (["n1", "n2"], ["n1", "n3"])
