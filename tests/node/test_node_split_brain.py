"""A recovered cluster warns if the nodes that it left out run as a cluster of their own."""

from __future__ import annotations

import pytest
import trio
from attrs import evolve

from nefia.admin.why import degradations
from nefia.node.cluster.split_brain import ASK_SECONDS
from nefia.raft.configuration import RECOVERED, Note
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.raft.timing import first_of_next_epoch
from tests.node.cluster import Cluster

pytestmark = pytest.mark.slow


async def recover_alone(cluster: Cluster, *peers: str) -> None:
    """Stop all nodes, and start n1 with the data that `recover` writes."""
    raft, disk = cluster.up["n1"].raft, cluster.disks["n1"]
    for name in [*cluster.up]:
        cluster.crash(name)
    before, term = raft.log.configuration, first_of_next_epoch(raft.term)
    alone = before.with_members(before.members[:1], Note(kind=RECOVERED, node_id="n1"))
    entry = Entry(disk.last_index + 1, term, alone)
    disk.begin(Write(0, hard_state=HardState(term), entries=(entry,)))
    disk.settle()
    assert disk.identity is not None
    disk.identity = evolve(disk.identity, lineage="recovered")
    await cluster.start("n1", peers=peers)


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


async def test_an_unsolicited_report_is_not_believed(cluster: Cluster) -> None:
    await recover_alone(cluster)
    for name in ("n2", "n3"):
        await cluster.start(name)
        cluster.up["n1"].node.on_other_cluster(name, f"{name}:9700")
    assert await wait_for_warning(cluster) == []
