"""Loads a node's state at the start: the newest valid snapshot and the log after it."""

import math
from functools import partial
from random import Random

import structlog
from attrs import evolve

from nefia.base.errors import DataDamaged, Undecodable
from nefia.raft.effects import Write
from nefia.raft.entries import Amnesia, Corruption, Gap, HardState, SnapshotMeta
from nefia.raft.log import Log
from nefia.raft.repair import GENERATION_BITS, record_corruption
from nefia.raft.timing import epoch_of
from nefia.state.application import Host, hosted
from nefia.state.codec import FEATURES, require_known
from nefia.state.machine import Machine
from nefia.storage.interface import LogStore, Stored
from nefia.storage.snapshot.interface import Build

NOTHING_REPAIRED = (
    "If a member that is not listed here has data, recover on that one. Otherwise keep the data "
    "directories, start a new cluster, and restore a backup with nefia snapshot restore."
)

LOADED_BYTES = 1024 * 1024
"""The size of the newest entries that a start reads into memory. The state limit, which bounds them
later, is not known yet. Older entries are read from disk when they are needed."""


_log = structlog.get_logger("nefia.node")


class SnapshotMissing(DataDamaged):
    """Raised when no valid snapshot covers the entries before the start of the log."""


async def restore(
    store: LogStore, random: Random, features: int = FEATURES, host: Host | None = None
) -> tuple[HardState, Log, Machine]:
    """Return the hard state, the log, and the state machine from which the log is applied.

    Missing entries are recorded on disk before it returns (`HardState.repair`). If the snapshot is
    missing, the log stays unchanged and the machine is empty, so it is older than the log's base;
    `node.snapshot.repair` then fetches a snapshot. `host` creates an embedded state machine.

    Raises DiskFailed, Undecodable, OtherMachine and MachineFailed, and NewerFormat if the cluster's
    feature level is above `features`.
    """
    build = partial(Machine.from_records, host=host)
    await record_found_corruption(store, random)
    try:
        hard_state, log, machine = await align_with_snapshot(store, build, features)
    except SnapshotMissing as error:
        _log.error("snapshot_missing", what=error.message)
        machine = None
        stored = await store.load(LOADED_BYTES)
        hard_state, log = stored.hard_state, log_of(stored)
    if hard_state.repair is not None and await salvage(store):
        stored = await store.load(LOADED_BYTES)
        hard_state, log = stored.hard_state, log_of(stored)
        require_known(log.configuration.features, features)
    return hard_state, log, machine or Machine(application=hosted(host))


async def salvage(store: LogStore) -> bool:
    """Copy missing entries back from set-aside logs. Returns False if those have none."""
    found = False
    while entries := await store.salvageable():
        await store.fill(entries)
        _log.info("entries_salvaged", first=entries[0].index, last=entries[-1].index)
        found = True
    return found


async def record_found_corruption(store: LogStore, random: Random) -> None:
    """Record corruption in the hard state. It must be the first write, which replaces the files."""
    stored = await store.load(0)
    corruption, before = stored.corruption, stored.hard_state.repair
    if corruption is None:
        return
    if isinstance(corruption, Gap) and before is not None and before.end >= corruption.end:
        return  # Every start finds the gap again until it is filled.
    _log.error("log_damaged", what=describe(corruption))
    await store.write(Write(0, hard_state=_noted(stored, corruption, random)))


def _noted(stored: Stored, corruption: Corruption, random: Random) -> HardState:
    """Return the hard state that records this corruption, under a new random id."""
    generation = random.getrandbits(GENERATION_BITS) + 1
    return record_corruption(stored.hard_state, corruption, log_of(stored).last_term, generation)


def describe(corruption: Corruption) -> str:
    """Describe the corruption in one clause."""
    match corruption:
        case Gap(first=first):
            return f"entry {first} of the log is corrupt or missing, and perhaps later ones too"
        case Amnesia(what=what):
            return what


async def align_with_snapshot[T](
    store: LogStore, build: Build[T], features: int = FEATURES
) -> tuple[HardState, Log, T | None]:
    """Load the newest valid snapshot. If the log lacks its last entry, restart the log after it.

    The last item of the result is what `build` returns for that snapshot, or None if there is none.
    """
    stored = await store.load(LOADED_BYTES)
    log = log_of(stored)
    places = (info.place for info in store.snapshots.available)  # One may be ahead of the log.
    for configuration in (log.configuration, *(place.configuration for place in places)):
        require_known(configuration.features, features)
    try:
        await _discard_superseded(store, log)
        place, built = await newest_valid_snapshot(store, log.base_index, build)
    except SnapshotMissing:
        if not await store.snapshots.reinstate():
            raise
        await _discard_superseded(store, log)
        place, built = await newest_valid_snapshot(store, log.base_index, build)
    if place is not None and log.term_at(place.index) != place.term:
        # The snapshot has committed entries that this log lacks: it came from a leader, or it was
        # durable before the entries were. The log restarts after it. If the snapshot's term is new
        # to this node, the node has not voted in it.
        newer = place.term > stored.hard_state.term
        hard_state = evolve(stored.hard_state, term=place.term, vote=None) if newer else None
        await store.write(Write(0, hard_state=hard_state, snapshot=place))
        stored = await store.load(LOADED_BYTES)
        log = log_of(stored)
    return stored.hard_state, log, built


async def _discard_superseded(store: LogStore, log: Log) -> None:
    """Discard snapshots of an older epoch that the log lacks. `recover` has left those out."""
    for info in store.snapshots.available:
        place = info.place
        is_foreign = place.index >= log.base_index and log.term_at(place.index) != place.term
        if is_foreign and epoch_of(place.term) < epoch_of(log.last_term):
            await store.snapshots.discard(info)


async def newest_valid_snapshot[T](
    store: LogStore,
    base_index: int,
    build: Build[T],
    *,
    before: float = math.inf,
) -> tuple[SnapshotMeta | None, T | None]:
    """Load the newest valid snapshot that reaches `base_index`, and is older than entry `before`.

    Returns its position and the result of `build`. Corrupt snapshots are set aside. If the log
    needs a snapshot and none loads, it raises Undecodable if one matched its checksums, and
    otherwise SnapshotMissing.
    """
    undecodable: Undecodable | None = None
    for info in store.snapshots.available:
        if info.place.index < base_index:
            break
        if info.place.index >= before:
            continue
        try:
            built = await store.snapshots.restore(info, build)
        except DataDamaged as error:
            _log.error("snapshot_damaged", snapshot=info.id, error=error.message)
            await store.snapshots.set_aside(info)
        except Undecodable as error:
            _log.error("snapshot_undecodable", snapshot=info.id, error=error.message)
            undecodable = undecodable or error
        else:
            return info.place, built
    if undecodable is not None and base_index > 0:
        raise undecodable
    if base_index > 0:
        raise SnapshotMissing(
            f"the log starts after entry {base_index}, and no valid snapshot reaches that entry",
            hint=NOTHING_REPAIRED,
        )
    return None, None


def missing_from(stored: Stored) -> str:
    """Describe what a corrupt log that is not yet repaired lacks; empty if it is complete."""
    if stored.corruption is not None:
        return describe(stored.corruption)
    return "an earlier corruption is not repaired yet" if stored.hard_state.repair else ""


def log_of(stored: Stored) -> Log:
    return Log(
        base=stored.snapshot,
        last_index=stored.last_index,
        term_starts=stored.term_starts,
        configurations=stored.configurations,
        tail=stored.tail,
    )
