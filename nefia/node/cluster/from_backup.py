"""Writes the data directory of a new cluster's first node from a backup's snapshot."""

from collections.abc import Iterator
from itertools import chain

from attrs import evolve

import nefia
from nefia.node.cluster.bootstrap import assign_cluster_id, first_configuration
from nefia.node.cluster.duplicate_cluster import CLUSTERS, REPLACED
from nefia.raft.configuration import RECOVERED, Configuration, Note
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.timing import first_of_next_epoch
from nefia.state.cluster import placement
from nefia.state.cluster.schedules import as_restored
from nefia.state.records import Counters, Memory, Record, Schedule, Task
from nefia.storage.interface import LogStore
from nefia.storage.snapshot.backup import Summary
from nefia.storage.snapshot.format import Encoder, Records, SnapshotOrigin

_OF_OLD_MEMBERS = (
    placement.ATTEMPTS,
    placement.DRAINED,
    placement.STRIKES,
    placement.PASSED_OVER,
    placement.SERVED,
    CLUSTERS,
)
"""The stored values that would be held against new machines with the old machines' ids."""


async def restore_cluster(
    store: LogStore, summary: Summary, records: Records, address: str, utc_ms: int
) -> str:
    """Fill an empty store, and return the new cluster's id. Raises DiskFailed and DataDamaged.

    The new id keeps the old nodes out. Revocations are kept, because the CA may be the same.
    """
    old = summary.info.place
    term = first_of_next_epoch(old.term, summary.last_token)
    members = first_configuration(store, address, utc_ms=utc_ms).members
    configuration = evolve(old.configuration, members=members, note=Note())
    place = SnapshotMeta(old.index, term, configuration, old.index)
    time_ms = summary.cluster_ms_at(utc_ms)
    replaced = Memory(CLUSTERS, summary.info.described.cluster_id, REPLACED, time_ms)
    encoder = Encoder(chain(_carried_over(records, time_ms), [("memory", replaced)]))
    cluster_id = await assign_cluster_id(store)
    writer = await store.snapshots.create(
        SnapshotOrigin(place, cluster_id, time_ms, nefia.__version__)
    )
    while chunk := encoder.next_chunk():
        await writer.add(chunk)
    await writer.finish(encoder.kinds)
    await store.write(Write(0, hard_state=HardState(term), snapshot=place))
    entry = Entry(old.index + 1, term, _noted(configuration, summary, time_ms, utc_ms))
    await store.write(Write(1, entries=(entry,)))
    return cluster_id


def _noted(only: Configuration, summary: Summary, time_ms: int, utc_ms: int) -> Configuration:
    reason = f"from a backup of the cluster {summary.info.described.cluster_id}, {summary.date}"
    return evolve(only, note=Note(RECOVERED, only.members[0].id, reason, time_ms, utc_ms))


def _carried_over(records: Records, time_ms: int) -> Iterator[tuple[str, Record]]:
    scheduled = set()
    for kind, record in records:
        match record:
            case Counters():
                yield kind, evolve(record, time_ms=time_ms)
            case Memory() if (record.service, record.value) == (CLUSTERS, REPLACED):
                yield kind, record  # The cluster in the backup was itself restored.
            case Memory() if record.service in _OF_OLD_MEMBERS:
                pass
            case Schedule():  # A snapshot has these before its tasks.
                scheduled.add(record.service)
            case Task() if record.queue in scheduled:
                yield kind, as_restored(record, time_ms)
            case _ if record.stored.restore.outlives_cluster:
                yield kind, record
