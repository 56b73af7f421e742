"""`recover --from-log`: rolls a node back to a log that was set aside (`wal.set_aside`).

A node keeps a copy of a log that was corrupt or discarded, and of entries that a leader has
overwritten. If acknowledged changes survive only in such a copy, the operator can continue from it.
"""

import secrets
from pathlib import Path

from attrs import evolve, frozen

from nefia.base.errors import NotFound, RecoveryRefused
from nefia.raft.effects import Write
from nefia.raft.entries import EMPTY_BASE, Entry, HardState, RepairState, SnapshotMeta
from nefia.raft.repair import GENERATION_BITS
from nefia.storage.file_store import FileStore
from nefia.storage.interface import Identity
from nefia.storage.startup import log_of
from nefia.storage.wal import set_aside, stable_store
from nefia.storage.wal.log_files import DIRECTORY
from nefia.storage.wal.reader import replay_set_aside


@frozen
class KeptLog:
    """The entries after the last gap of a log that was set aside."""

    name: str
    entries: tuple[Entry, ...]
    base: SnapshotMeta | None
    """The entry before them, if the log starts there; None if they follow missing entries."""


def kept_names(data_dir: Path) -> list[str]:
    """Return the names of all logs that were set aside in this data directory."""
    log = data_dir / DIRECTORY
    return [path.name for prefix in set_aside.PREFIXES for path in set_aside.kept_logs(log, prefix)]


def read_kept(data_dir: Path, name: str, identity: Identity) -> KeptLog:
    """Read the set-aside log with this name or path. Raises NotFound and OSError."""
    path, names = data_dir / Path(name).name, kept_names(data_dir)
    if path.name not in names or (data_dir / name).resolve() != path.resolve():
        raise NotFound(
            f"{name} is not a log that was set aside in {data_dir}",
            hint=f"Choose one of {', '.join(names)}." if names else "There is no such log.",
        )
    reader, runs = replay_set_aside(path, identity)
    first_index, state = runs.last.first_index, stable_store.read(path)
    base = state.base if state and state.base else EMPTY_BASE
    entries = tuple(reader.entries(runs.last.spans()))
    return KeptLog(path.name, entries, base if base.index + 1 == first_index else None)


async def roll_back(store: FileStore, kept: KeptLog) -> None:
    """Make the log end with the kept entries, and set aside everything that conflicts with them.

    Raises RecoveryRefused, before any change, if the entries cannot be used.
    """
    log = log_of(await store.load(0))
    shared = [each.index for each in kept.entries if log.term_at(each.index) == each.term]
    entries = tuple([each for each in kept.entries if not shared or each.index > shared[-1]])
    if not entries:
        raise RecoveryRefused(
            f"{kept.name} has no readable entries that the current log lacks",
            hint="Run the command without --from-log.",
        )
    base = None
    if not shared:
        if kept.base is None:
            raise RecoveryRefused(
                f"{kept.name} starts at entry {entries[0].index}, which the current log does not "
                "have: it was compacted or overwritten",
                hint="These entries cannot be used. Nothing was changed.",
            )
        await discard_log(store)
        base = kept.base if kept.base.index else None
    hard_state = _without_vote((await store.load(0)).hard_state)
    if entries[-1].term > hard_state.term:
        hard_state = evolve(hard_state, term=entries[-1].term, vote=None)
    await store.write(Write(0, hard_state, entries, snapshot=base))
    await store.snapshots.reinstate()
    log = log_of(await store.load(0))
    places = [info.place for info in store.snapshots.available]
    matching = [place.index for place in places if log.term_at(place.index) == place.term]
    await store.snapshots.discard_beyond(max(matching, default=log.base_index - 1))


async def discard_log(store: FileStore) -> None:
    """Set the whole log aside."""
    hard_state = _without_vote((await store.load(0)).hard_state)
    await store.write(Write(0, hard_state, snapshot=EMPTY_BASE))


def _without_vote(hard_state: HardState) -> HardState:
    """Mark the node as under repair: having given up entries, it must not vote for now."""
    return evolve(hard_state, repair=RepairState(secrets.randbits(GENERATION_BITS) + 1))
