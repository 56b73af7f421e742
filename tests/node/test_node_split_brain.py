"""A recovered cluster warns if the nodes that it left out run as a cluster of their own."""

import pytest
import trio

from nefia.diagnosis.why import degradations
from nefia.node.cluster.split_brain import ASK_SECONDS
from tests.node.cluster import Cluster
from tests.node.recovering import recover_alone

pytestmark = pytest.mark.slow


async def wait_for_warning(cluster: Cluster) -> list[str]:
    await trio.sleep(2 * ASK_SECONDS)
    return degradations(cluster.up["n1"].node.status())


async def test_it_warns_while_the_old_nodes_have_a_leader(cluster: Cluster) -> None:
    await recover_alone(cluster, "n2", "n3")
    await cluster.start("n2")
    assert await wait_for_warning(cluster) == [], "one of three runs no services"
    await cluster.start("n3")
    [warning] = await wait_for_warning(cluster)
    assert "(according to n2, n3), so the services may run twice" in warning
    cluster.crash("n3")
    assert await wait_for_warning(cluster) == []


@pytest.mark.release
async def test_an_unsolicited_report_is_not_believed(cluster: Cluster) -> None:
    await recover_alone(cluster)
    for name in ("n2", "n3"):
        await cluster.start(name)
        cluster.up["n1"].node.on_other_cluster(name, f"{name}:9700")
    assert await wait_for_warning(cluster) == []
