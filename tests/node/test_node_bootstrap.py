"""Bootstrapping a cluster, and resolving a duplicate one."""

import pytest
import trio

from nefia.base.errors import AlreadyInitialized, OtherCluster
from nefia.net.handshake import ClusterClaim
from tests.node.cluster import Cluster
from tests.node.service_stubs import ServiceCluster
from tests.storage.memory_store import Disk

pytestmark = pytest.mark.slow

ROUND_SECONDS = 8.0
"""Longer than the interval at which a node probes its peers."""


def test_of_two_clusters_one_gives_way() -> None:
    claims = [
        ClusterClaim(False, False, 3, 9, "a"),
        ClusterClaim(False, True, 1, 5, "b"),
        ClusterClaim(False, True, 1, 5, "a"),
        ClusterClaim(False, True, 1, 6, "c"),
        ClusterClaim(False, True, 2, 3, "d"),
        ClusterClaim(True, True, 1, 2, "e"),
    ]
    assert sorted(claims) == claims, (
        "who asks nobody, the firm one, members, entries, then the smaller id"
    )


@pytest.mark.release
async def test_no_second_cluster_is_bootstrapped_where_a_peer_has_one(cluster: Cluster) -> None:
    await cluster.start("n4", peers=("gone", "n2"))
    with pytest.raises(OtherCluster) as refused:
        await cluster.ask("n4", "init")
    assert refused.value.exit_code == 5
    assert "on its leader, n1 at n1:9700," in refused.value.hint
    assert "nefia cluster add-peer --id n4 --addr n4:9700" in refused.value.hint
    assert cluster.up["n4"].node.status().state == "Uninitialized"
    forced = await cluster.ask("n4", "init", force=True)
    assert forced["cluster_id"] != cluster.up["n1"].node.cluster_id
    with pytest.raises(AlreadyInitialized):
        await cluster.ask("n4", "init")


async def test_init_is_proposed_only_where_no_peer_can_have_a_cluster(nodes: Cluster) -> None:
    one = await nodes.start("n1", peers=("n1", "n2"))
    await trio.sleep(ROUND_SECONDS)
    hint = one.node.status().hint
    assert "init" not in hint
    assert "it is not known yet whether n2 has one" in hint
    await nodes.start("n2", peers=("n1", "n2"))
    await trio.sleep(ROUND_SECONDS)
    assert "run nefia cluster init here" in one.node.status().hint
    assert (await nodes.ask("n1", "init"))["cluster_id"]


@pytest.mark.release
async def test_a_wiped_member_is_told_the_remedy(cluster: Cluster) -> None:
    """Both sides report it, and `init`, which a playbook may run, does not make it worse."""
    cluster.crash("n3")
    cluster.disks["n3"] = Disk()
    wiped = await cluster.start("n3", peers=("n1", "n2"))
    await trio.sleep(ROUND_SECONDS)
    hint = wiped.node.status().hint
    assert "nefia cluster remove-peer --id n3, then nefia cluster add-peer --id n3" in hint
    assert "init" not in hint
    with pytest.raises(OtherCluster, match="belongs to the cluster"):
        await cluster.ask("n3", "init")
    [seen] = [p for p in cluster.up["n1"].node.status().evidence.peers if p.id == "n3"]
    assert "with nefia cluster remove-peer and add-peer" in seen.error
    await cluster.ask("n1", "remove_peer", id="n3")
    await cluster.ask("n1", "add_peer", id="n3", addr="n3:9700")
    assert cluster.members() == {"n1": True, "n2": True, "n3": True}


@pytest.mark.release
async def test_of_two_members_a_wiped_one_is_told_that_it_cannot_be_removed(
    cluster: Cluster,
) -> None:
    await cluster.ask("n1", "remove_peer", id="n2")
    cluster.crash("n3")
    cluster.disks["n3"] = Disk()
    wiped = await cluster.start("n3", peers=("n1", "n2"))
    await trio.sleep(ROUND_SECONDS)
    hint = wiped.node.status().hint
    assert "run nefia cluster recover --lost n3 on n1, start both, then run nefia cluster" in hint
    assert "remove-peer" not in hint
    [seen] = [p for p in cluster.up["n1"].node.status().evidence.peers if p.id == "n3"]
    assert "see nefia cluster recover" in seen.error


@pytest.mark.release
async def test_services_begin_once_the_peers_were_asked_and_not_in_a_stop(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery)
    await nodes.start("n1", peers=("n1", "n2"))
    await nodes.start("n2")
    nodes.cut("n1", "n2")
    await nodes.ask("n1", "init")
    await nodes.new_leader()
    assert services.lives.lives == [], "n2 may still answer"
    await nodes.until(lambda: len(services.lives.running()) == 2)
    nodes.crash("n1")
    again = await nodes.start("n1", peers=("n1", "n2"))
    await nodes.new_leader()
    begun = len(services.lives.lives)
    await again.node.leave()
    await trio.sleep(ROUND_SECONDS)
    assert len(services.lives.lives) == begun


@pytest.mark.release
async def test_a_node_without_peers_learns_of_the_other_cluster_when_probed(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery)
    await nodes.start("n1")
    await nodes.start("n2", peers=("n1",))
    nodes.cut("n1", "n2")
    for name in ("n1", "n2"):
        await nodes.ask(name, "init")
    await nodes.until(lambda: len(services.lives.running()) == 4)
    for payload in range(5):
        await nodes.push("n2", payload)
    nodes.heal()
    await nodes.until(lambda: {life.node for life in services.lives.running()} == {"n2"}, 30)


@pytest.mark.release
async def test_a_wiped_member_without_peers_learns_of_its_cluster_from_the_others(
    cluster: Cluster,
) -> None:
    cluster.crash("n3")
    cluster.disks["n3"] = Disk()
    wiped = await cluster.start("n3")
    await trio.sleep(ROUND_SECONDS)
    assert "nefia cluster remove-peer --id n3" in wiped.node.status().hint
    with pytest.raises(OtherCluster, match="belongs to the cluster"):
        await cluster.ask("n3", "init")


async def test_of_two_clusters_bootstrapped_apart_one_stops_its_services(
    nodes: Cluster, nursery: trio.Nursery
) -> None:
    services = ServiceCluster(nodes, nursery)
    for name in ("n1", "n2"):
        await nodes.start(name, peers=("n1", "n2"))
    nodes.cut("n1", "n2")
    await nodes.ask("n1", "init")
    await nodes.ask("n2", "init")
    await nodes.until(lambda: len(services.lives.running()) == 4)
    for payload in range(5):
        await nodes.push("n1", payload)
    nodes.heal()
    await nodes.until(lambda: {life.node for life in services.lives.running()} == {"n1"}, 30)
    await nodes.until(lambda: nodes.up["n2"].node.status().warning)
    warning = nodes.up["n2"].node.status().warning
    assert "yields to it: its services do not run; decide which cluster to keep" in warning
    assert "on its leader, n1 at n1:9700, run nefia cluster add-peer --id n2" in warning
    assert not nodes.up["n1"].node.status().warning

    await trio.sleep(ROUND_SECONDS)  # Let n1 learn that the other cluster has given way.
    nodes.isolate("n1")
    nodes.crash("n2")
    await nodes.start("n2", peers=("n1", "n2"))
    await trio.sleep(3 * ROUND_SECONDS)
    assert {life.node for life in services.lives.running()} == {"n1"}, "a restart forgets nothing"

    cluster_id = nodes.up["n2"].node.cluster_id
    assert await nodes.ask("n2", "init", force=True) == {"cluster_id": cluster_id}
    await nodes.until(lambda: len(services.lives.running()) == 4)
    nodes.heal()
    await trio.sleep(3 * ROUND_SECONDS)
    assert len(services.lives.running()) == 4, "an operator wanted both"
    assert not nodes.up["n2"].node.status().warning
