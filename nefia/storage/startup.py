"""What a node begins with: the newest sound snapshot, and the log behind it (SPEC 6)."""

from __future__ import annotations

import math
from functools import partial
from random import Random
from typing import TypeVar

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
"""The newest entries that a start reads into memory. The state limit, which bounds the entries in
memory later, is not known yet; older ones are read from the disk when they are needed."""

T = TypeVar("T")

_log = structlog.get_logger("nefia.node")


class SnapshotMissing(DataDamaged):
    """What was before the log begins is in no sound snapshot."""


async def restore(
    store: LogStore, random: Random, features: int = FEATURES, host: Host | None = None
) -> tuple[HardState, Log, Machine]:
    """Term and vote, log, and the state at `Machine.applied_index`, from which the log goes on.

    Where entries are missing, that is on disk before it returns (`HardState.healing`). Where the
    snapshot is missing, the log stays as it is and the state is empty, so it is older than the
    log's base: `node.snapshot.repair` fetches another. `host` makes a program's own machine.

    Raises DiskFailed, Undecodable, NewerFormat if the cluster has gone beyond the feature level
    `features`, OtherMachine and MachineFailed.
    """
    build = partial(Machine.from_records, host=host)
    await note_damage(store, random)
    try:
        hard_state, log, machine = await begin_behind_snapshot(store, build, features)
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
    """Put back the missing entries that logs which were set aside have. False if there are none."""
    found = False
    while entries := await store.salvageable():
        await store.fill(entries)
        _log.info("entries_salvaged", first=entries[0].index, last=entries[-1].index)
        found = True
    return found


async def note_damage(store: LogStore, random: Random) -> None:
    """Before anything else is written: the files of the log are as they were found until then."""
    stored = await store.load(0)
    damage, before = stored.damage, stored.hard_state.repair
    if damage is None:
        return
    if isinstance(damage, Gap) and before is not None and before.place >= damage.place[::-1]:
        return  # a gap is found at each start until it is filled
    _log.error("log_damaged", what=describe(damage))
    await store.write(Write(0, hard_state=_noted(stored, damage, random)))


def _noted(stored: Stored, damage: Corruption, random: Random) -> HardState:
    generation = random.getrandbits(GENERATION_BITS) + 1
    return record_corruption(stored.hard_state, damage, log_of(stored).last_term, generation)


def describe(damage: Corruption) -> str:
    """One clause for people."""
    match damage:
        case Gap(first=first):
            return f"entry {first} of the log is damaged or missing, and perhaps more behind it"
        case Amnesia(what=what):
            return what


async def begin_behind_snapshot(
    store: LogStore, build: Build[T], features: int = FEATURES
) -> tuple[HardState, Log, T | None]:
    """Have the log begin where the newest sound snapshot ends, if that is not in it.

    The last is what `build` makes of that snapshot, None if there is none.
    """
    stored = await store.load(LOADED_BYTES)
    log = log_of(stored)
    places = (info.place for info in store.snapshots.found)  # one may be ahead of the log
    for configuration in (log.configuration, *(place.configuration for place in places)):
        require_known(configuration.features, features)
    try:
        await _discard_superseded(store, log)
        place, built = await newest_sound_snapshot(store, log.base_index, build)
    except SnapshotMissing:
        if not await store.snapshots.reinstate():
            raise
        await _discard_superseded(store, log)
        place, built = await newest_sound_snapshot(store, log.base_index, build)
    if place is not None and log.term_at(place.index) != place.term:
        # The snapshot holds what was committed and is not in this log: because it came from a
        # leader, or because it was written sooner than the entries. The log begins anew behind it.
        # The term of the snapshot may be new here too, and then no vote was given in it.
        newer = place.term > stored.hard_state.term
        hard_state = evolve(stored.hard_state, term=place.term, vote=None) if newer else None
        await store.write(Write(0, hard_state=hard_state, snapshot=place))
        stored = await store.load(LOADED_BYTES)
        log = log_of(stored)
    return stored.hard_state, log, built


async def _discard_superseded(store: LogStore, log: Log) -> None:
    """A snapshot of an older epoch that the log does not contain was left out by `recover`."""
    for info in store.snapshots.found:
        place = info.place
        is_foreign = place.index >= log.base_index and log.term_at(place.index) != place.term
        if is_foreign and epoch_of(place.term) < epoch_of(log.last_term):
            await store.snapshots.discard(info)


async def newest_sound_snapshot(
    store: LogStore,
    base_index: int,
    build: Build[T],
    *,
    before: float = math.inf,
) -> tuple[SnapshotMeta | None, T | None]:
    """Of those that a log can go on from that begins behind `base_index`; and what `build` makes.

    Damaged ones are set aside. With `before` it is one from before that entry. If there is none and
    the log needs one, it raises SnapshotMissing, or Undecodable if one is sound but does not load.
    """
    undecodable: Undecodable | None = None
    for info in store.snapshots.found:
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
            f"the log begins behind entry {base_index}, and there is no sound snapshot of what "
            "was before",
            hint=NOTHING_REPAIRED,
        )
    return None, None


def missing_from(stored: Stored) -> str:
    """What a log lacks that was damaged and has not healed yet; empty if it is whole."""
    if stored.damage is not None:
        return describe(stored.damage)
    return "an earlier corruption is not repaired yet" if stored.hard_state.repair else ""


def log_of(stored: Stored) -> Log:
    return Log(
        base=stored.snapshot,
        last_index=stored.last_index,
        term_starts=stored.term_starts,
        configurations=stored.configurations,
        tail=stored.tail,
    )
