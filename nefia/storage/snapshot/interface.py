"""The `SnapshotStore` protocol. `file_store` implements it, and the tests do so in memory.

A snapshot is either complete and durable, or does not exist. A snapshot from another node is staged
first: it grows, also across restarts, until it is complete. Then it is adopted or dropped.
"""

import gc
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

from nefia.state.consistency import checked
from nefia.storage.snapshot.format import KindSize, Records, SnapshotInfo, SnapshotOrigin

MAX_SET_ASIDE = 2
"""How many corrupt snapshots are kept, and how many discarded ones."""


type Build[T] = Callable[[Records], T]
"""Builds a value from the records of a snapshot, which come in the order of writing."""


def read_through(records: Records) -> None:
    """A `Build` that only checks the records."""
    deque(checked(records), maxlen=0)


class SnapshotWriter(Protocol):
    """A snapshot that is being written. End it with `finish` or `abandon`."""

    async def add(self, records: bytes) -> None:
        """Append the encoded records of one chunk (`Encoder.next_chunk`)."""
        ...

    async def finish(self, kinds: tuple[KindSize, ...]) -> SnapshotInfo:
        """Complete the snapshot. It is durable when this returns."""
        ...

    async def abandon(self) -> None: ...


class SnapshotReader(Protocol):
    """Reads one data file. It stays readable even if the snapshot is pruned meanwhile."""

    async def read(self, offset: int, size_bytes: int) -> bytes: ...

    def close(self) -> None: ...


class SnapshotStore(Protocol):
    """The snapshots of one node. Methods that wait for the disk do so in a thread.

    They all may raise DiskFailed. The log is not affected by that, so the node may continue without
    a snapshot and retry later.
    """

    @property
    def available(self) -> tuple[SnapshotInfo, ...]:
        """All complete snapshots, the newest first."""
        ...

    async def create(self, described: SnapshotOrigin) -> SnapshotWriter: ...

    async def reader(self, info: SnapshotInfo) -> SnapshotReader:
        """Raises NotFound if it has been pruned or set aside meanwhile."""
        ...

    async def restore[T](self, info: SnapshotInfo, build: Build[T]) -> T:
        """Return `build(records)`. Raises NotFound if the snapshot was pruned or set aside
        meanwhile.

        Raises DataDamaged only if the data fail their checksum or cannot be read, and Undecodable
        if they match it but do not load. Other errors of `build` propagate. A real store calls
        `build` in its thread, with the garbage collector off.
        """
        ...

    async def set_aside(self, info: SnapshotInfo) -> None:
        """Stop using a corrupt snapshot, and keep it for `reinstate`. It may be gone already."""
        ...

    async def discard(self, info: SnapshotInfo) -> None:
        """Set aside a valid snapshot that must not be used. Only `recover` uses it again.

        The newest `MAX_SET_ASIDE` are kept.
        """
        ...

    async def reinstate(self) -> bool:
        """Use the set-aside snapshots again that now match their checksum. False if none does."""
        ...

    async def prune(self, retain: int) -> None:
        """Keep the newest `retain`, and the newest `MAX_SET_ASIDE` of those set aside.

        It is called only when a new snapshot is durable.
        """
        ...

    async def stage(self, info: SnapshotInfo) -> int:
        """Start or resume receiving `info`, and return how many of its bytes are here already.

        That is all of them if it was adopted. Staged data of any other snapshot are dropped.
        """
        ...

    async def add_staged(self, data: bytes) -> int:
        """Append to the staged data and return their new size. Call `stage` first."""
        ...

    async def adopt(self, info: SnapshotInfo) -> None:
        """Durably turn the staged data into a snapshot.

        If they do not match `info`, it drops them and raises DataDamaged.
        """
        ...


@contextmanager
def collector_off() -> Iterator[None]:
    """Keep the garbage collector from repeatedly scanning the objects that the block creates.

    That would more than double the time, and stall the event loop at each scan. Afterwards all
    objects are treated as permanent (`gc.freeze`), because the state is long-lived.
    """
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_on:
            gc.enable()
