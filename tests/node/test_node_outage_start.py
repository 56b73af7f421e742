"""A downtime includes the time that the leader has taken to be sure of the outage."""

import pytest
import trio

from nefia.hub.gateway.uplinks import INTERVAL_SECONDS, Uplinks
from nefia.services.checks.eligibility import EligibilityCheck
from tests.node import service_stubs
from tests.node.moving import NODES, run_on

pytestmark = pytest.mark.slow


@pytest.fixture
def unplugged():
    """The nodes whose uplink is down."""
    return set()


@pytest.fixture
async def services(nodes, nursery, monkeypatch, unplugged):
    def check(health, clock, *others):
        async def ask(_):
            return "eth1 has no carrier" if health.node_id in unplugged else ""

        uplinks = Uplinks("wg0", health.replica, clock)
        uplinks.close()
        uplinks._ask = ask
        return EligibilityCheck(health, clock, *others, more=lambda _: [uplinks.condition([])])

    monkeypatch.setattr(service_stubs, "EligibilityCheck", check)
    made = service_stubs.ServiceCluster(nodes, nursery)
    await nodes.form(*NODES)
    await run_on(made, "n1")
    return made


async def recorded_downtime(nodes) -> float:
    recorder = nodes.up["n1"].node.failovers
    await nodes.until(recorder.last)
    return recorder.last().downtime_ms / 1000


@pytest.mark.release
async def test_the_downtime_begins_when_the_uplink_is_lost(nodes, services, unplugged):
    unplugged.add("n1")
    lost_at = trio.current_time()
    recorded = await recorded_downtime(nodes)
    real = max(life.begin for life in services.lives.running()) - lost_at
    assert recorded == pytest.approx(real, abs=INTERVAL_SECONDS + 0.1)


@pytest.mark.release
@pytest.mark.parametrize("seconds", [2.5, 12], ids=["unconfirmed", "long ago"])
async def test_a_loss_that_has_moved_nothing_is_no_part_of_a_switchover(
    nodes, services, unplugged, seconds
):
    unplugged.update(NODES)
    await trio.sleep(seconds)
    await nodes.ask("n1", "transfer_leader")
    assert await recorded_downtime(nodes) < 1
