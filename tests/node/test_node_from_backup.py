"""A cluster whose first node was written from another cluster's snapshot."""

import msgspec
import pytest
import trio

from nefia.api.history import HistoryEvent
from nefia.base.errors import LeaseLost
from nefia.raft.timing import epoch_of
from nefia.state.cluster import placement
from nefia.state.commands import PutStatement, Remember
from nefia.state.records import Statement
from tests.node.cluster import Cluster
from tests.node.recovering import restore_n1
from tests.node.service_stubs import ServiceCluster
from tests.storage.memory_store import Disk

pytestmark = pytest.mark.slow


async def test_it_leads_in_a_new_epoch_and_takes_the_old_ids(cluster: Cluster) -> None:
    old = cluster.up["n1"]
    for number in range(2):
        await cluster.push("n1", number)
    token = (await cluster.ask("n1", "queue_claim", worker="w"))["task"]["token"]
    await old.node.replica.change(PutStatement.of(Statement("config", 1, 1, b"", b"")))
    old.node.member_health.update(services=("web",))  # A removed service would be forgotten.
    await old.node.replica.change(Remember(placement.STOPPED, "web", placement.YES))
    await old.node.replica.change(Remember(placement.DRAINED, "n1", placement.YES))
    await restore_n1(cluster)
    new = await cluster.start("n1")
    new.node.member_health.update(services=("web",))
    await cluster.new_leader()
    assert not new.machine.statements.records
    assert new.machine.service_lease.remembered(placement.STOPPED) == {"web": placement.YES}
    assert not new.machine.service_lease.remembered(placement.DRAINED)
    claimed = (await cluster.ask("n1", "queue_claim", worker="w"))["task"]
    assert (claimed["payload"], epoch_of(claimed["token"])) == (1, epoch_of(token) + 1)
    events = (await cluster.ask("n1", "history"))["events"]
    [told] = [
        msgspec.convert(event, HistoryEvent).sentence
        for event in events
        if event["kind"] == "recovered"
    ]
    assert "from a backup of the cluster" in told
    assert "quorum" not in told

    for name in ("n2", "n3"):
        cluster.disks[name] = Disk()
        await cluster.start(name)
        await cluster.ask("n1", "add_peer", id=name, addr=f"{name}:9700")
    await cluster.until(cluster.is_calm)
    assert len(cluster.digests()) == 1
    cluster.crash("n1")
    await cluster.push(await cluster.new_leader("n1"), "after a failover")


async def test_it_has_the_stored_values_but_refuses_their_writers(cluster: Cluster) -> None:
    term = cluster.up["n1"].raft.term
    saved = await cluster.ask("n1", "kv_put", key="cursor", value="1042", term=term)
    await restore_n1(cluster)
    await cluster.start("n1")
    await cluster.new_leader()
    with pytest.raises(LeaseLost):
        await cluster.ask("n1", "kv_put", key="cursor", value="0", term=term)
    assert await cluster.ask("n1", "kv_get", key="cursor") == saved | {"value": "1042"}
    later = await cluster.ask("n1", "kv_put", key="cursor", value="1043")
    assert epoch_of(later["version"]) == epoch_of(saved["version"]) + 1


@pytest.mark.parametrize("returning", [("n2",), ("n2", "n3")])
async def test_it_does_not_yield_to_the_cluster_that_it_replaced(
    cluster: Cluster, nursery: trio.Nursery, returning: tuple[str, ...]
) -> None:
    await restore_n1(cluster)
    services = ServiceCluster(cluster, nursery)
    new = await cluster.start("n1")
    await cluster.until(lambda: len(services.lives.running()) == 2)
    running = services.lives.running()
    for name in returning:
        await cluster.start(name)
    await trio.sleep(20)
    assert [life for life in services.lives.running() if life.node == "n1"] == running
    assert "belongs to the cluster that nefia restore has replaced" in new.node.status().warning
    for name in returning:
        cluster.crash(name)
    await trio.sleep(10)
    assert not new.node.status().warning
