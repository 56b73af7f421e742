"""Brings one simulated node back alone, from a backup or from its own data."""

import time

from attrs import evolve

from nefia.node.cluster.from_backup import restore_cluster
from nefia.raft.configuration import RECOVERED, Note
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.raft.timing import first_of_next_epoch
from nefia.storage.snapshot.backup import Summary
from tests.node.cluster import Cluster, PausableClock
from tests.storage.memory_store import Disk, open_memory


async def restore_n1(cluster: Cluster) -> None:
    """Stop all nodes, and restore n1 from its snapshot on a new disk."""
    old = cluster.up["n1"]
    info = await old.node.snapshotter.take()
    records = await old.node.snapshotter.snapshots.restore(info, list)
    now_ms = int(time.time() * 1000)
    summary = Summary(info, now_ms, now_ms, old.machine.last_token, ())
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    cluster.disks["n1"] = Disk()
    store = await open_memory(cluster.disks["n1"], "n1", PausableClock(), "restored")
    await restore_cluster(store, summary, records, "n1:9700", now_ms)
    await store.close()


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
