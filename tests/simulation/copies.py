"""Tracks the copies of committed entries, and injects the faults that threaten them.

The invariant is that nefia never deletes the last copy of a committed entry. A copy is the entry
itself, readable in a log, or a sound snapshot that covers it. Only a fault may destroy the last
copy.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

from nefia.raft.effects import Write
from nefia.raft.entries import Entry
from nefia.state import codec
from tests.simulation.checkers import require
from tests.storage.memory_snapshots import is_sound
from tests.storage.memory_store import Disk


def snapshot_index(disk: Disk) -> int:
    """The index of the newest sound snapshot, or 0."""
    held = disk.snapshot_area.snapshots.values()
    return max([info.place.index for info, data in held if is_sound(info, data)], default=0)


def lacks_snapshot(disk: Disk) -> bool:
    return snapshot_index(disk) < disk.base_index


def without_copy(disks: Iterable[Disk], entries: Iterable[Entry]) -> set[int]:
    """The indexes of those `entries` that survive on none of the disks."""
    disks = list(disks)
    covered = max(map(snapshot_index, disks))
    held = {(each.index, each.term) for disk in disks for each in (*disk.entries, *disk.behind)}
    return {e.index for e in entries if e.index > covered and (e.index, e.term) not in held}


class Copies:
    """Watches every deletion on the disks. `committed` is the ledger, by index."""

    def __init__(self, disks: Mapping[str, Disk], committed: Mapping[int, Entry]) -> None:
        self._disks = disks
        self._committed = committed
        self.may_be_forged = False
        """True if a member lies. A node may then give up a state whose snapshots are sound."""

    def lost(self) -> set[int]:
        return without_copy(self._disks.values(), self._committed.values())

    def watch(self, name: str) -> None:
        disk, copies = self._disks[name], self
        apply = disk._apply

        def watched_apply(write: Write) -> None:
            replaces = write.entries and (disk.behind or write.entries[0].index <= disk.last_index)
            if write.snapshot or write.compact or replaces:
                with self._deleting(name):
                    apply(write)
            else:
                apply(write)

        class WatchedSnapshots(dict):
            def __delitem__(self, snapshot_id):
                with copies._deleting(name):
                    super().__delitem__(snapshot_id)

            def pop(self, snapshot_id, default=None):
                """The store calls this to set a corrupt snapshot aside."""
                held = self.get(snapshot_id)
                is_needed = held and is_sound(*held) and not copies.may_be_forged
                require(not is_needed, f"{name} condemns a sound snapshot")
                return super().pop(snapshot_id, default)

        disk._apply = watched_apply
        disk.snapshot_area.snapshots = WatchedSnapshots(disk.snapshot_area.snapshots)

    @contextmanager
    def _deleting(self, name: str) -> Iterator[None]:
        before = self.lost()
        yield
        deleted = sorted(self.lost() - before)
        require(not deleted, f"{name} deletes the last copy of the committed entries {deleted}")


def corrupt(disk: Disk, random: Random) -> str:
    """Corrupt a stopped node's snapshots, log entries or both, and return a description."""
    kinds = random.choice(
        [("snapshots",), ("snapshots",), ("log",), ("log",), ("snapshots", "log")]
    )
    if "snapshots" in kinds:
        held = sorted(
            disk.snapshot_area.snapshots.items(), key=lambda each: each[1][0].order, reverse=True
        )
        for snapshot_id, (info, data) in held[: random.choice([1, len(held), len(held)])]:
            flipped = bytearray(data)
            flipped[random.randrange(len(data))] ^= 1 << random.randrange(8)
            disk.snapshot_area.snapshots[snapshot_id] = info, bytes(flipped)
    if "log" in kinds and disk.entries and disk.corruption is None:
        first = random.choice(disk.entries).index
        disk.spoil(first, min(disk.last_index, first + random.choice([0, 0, 1, 5, 20])))
        return f"{' and '.join(kinds)} ({disk.corruption})"
    return "snapshots" if "snapshots" in kinds else "nothing"


@contextmanager
def failing_allocations(fails: Callable[[], bool]) -> Iterator[None]:
    """Every decoder runs out of memory whenever `fails()` says so."""
    untrusted = codec._untrusted

    def starved(parse: Callable[[Any], Any], data: Any) -> Any:
        def allocate(data: Any) -> Any:
            if fails():
                raise MemoryError
            return parse(data)

        return untrusted(allocate, data)

    with patch.object(codec, "_untrusted", starved):
        yield
