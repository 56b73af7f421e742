"""The portal is not vital: nothing waits for it, and its failures move nothing."""

import pytest
import trio

from tests.node.moving import break_on, leaders, stub
from tests.node.service_stubs import PORTAL, ServiceCluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes, nursery):
    made = ServiceCluster(nodes, nursery, names=(PORTAL, "a"))
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(2)
    assert running(made) == [("n1", "a"), ("n1", PORTAL)], "it starts last, wherever it is listed"
    return made


def running(services):
    return [(life.node, life.service) for life in services.lives.running()]


async def test_a_portal_that_keeps_failing_is_only_restarted(services):
    break_on(services, PORTAL, "n1")
    await trio.sleep(8)
    assert leaders(services) == ["n1"]
    assert running(services) == [("n1", "a")]
    view = services.cluster.up["n1"].node.services.view(PORTAL)
    assert view.state != "running"
    assert view.failures > 3


@pytest.mark.release
async def test_a_slow_portal_does_not_count_as_downtime(services):
    stub(services, "n2", PORTAL).start_seconds = 5
    await services.cluster.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(2)
    assert running(services) == [("n2", "a")]
    assert (await services.cluster.ask("n2", "status"))["last_failover"]["downtime_ms"] < 1000
