"""Whole nodes on a network whose connections back off like TCP's."""

from itertools import combinations

import pytest
import trio

from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(cluster: Cluster) -> Cluster:
    cluster.net.backs_off, cluster.net.delay_seconds = True, 0.0002
    return cluster


async def cut_all(cluster: Cluster, seconds: float) -> None:
    for pair in combinations(cluster.up, 2):
        cluster.cut(*pair)
    await trio.sleep(seconds)
    cluster.heal()


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("blocks_udp", [False, True])
async def test_the_lease_outlasts_a_brief_cut_by_udp(cluster, blocks_udp) -> None:
    cluster.net.blocks_udp = blocks_udp
    leader = cluster.up["n1"].raft.leader
    await cut_all(cluster, 0.35)
    await trio.sleep(2)
    assert (cluster.up["n1"].raft.leader is leader) != blocks_udp
    await cluster.until(cluster.is_calm)


@pytest.mark.release
@pytest.mark.parametrize(("seconds", "phase_seconds"), [(1, 0.01), (1, 0.43), (2, 0.99), (4, 0.5)])
async def test_a_change_is_committed_when_a_cut_ends(cluster, seconds, phase_seconds) -> None:
    await trio.sleep_until(trio.current_time() // 1 + 1 + phase_seconds)
    cluster.begin("n1", "queue_push", payload="its acknowledgements are lost")
    await trio.sleep(0.001)
    await cut_all(cluster, seconds)
    ended_at = trio.current_time()
    await cluster.push(await cluster.new_leader(), "after the cut")
    assert trio.current_time() - ended_at < 0.05


async def test_a_healthy_cluster_sends_no_datagram(cluster) -> None:
    for number in range(30):
        await cluster.push("n1", number)
        await trio.sleep(0.13)
    assert cluster.net.datagram_count == 0
