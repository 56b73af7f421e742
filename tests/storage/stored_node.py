"""A node's log and snapshots on disk, and ways to damage them."""

import os
from pathlib import Path
from random import Random

from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.storage.file_store import open_store
from nefia.storage.startup import restore
from tests.storage.sample_snapshots import MEMBERS, described, make

LAST = 30


async def node(directory: Path, *snapshots: int, name: str = "node-1", last: int = LAST) -> Path:
    """Create a stopped node with one frame for each entry, whose log begins after its last
    snapshot."""
    store = await open_store(directory / name, name)
    await store.join("cluster-a")
    await store.write(Write(0, HardState(2), (Entry(1, 1, MEMBERS),)))
    for index in range(2, last + 1):
        await store.write(Write(0, entries=(Entry(index, 2, b"<entry %02d>" % index),)))
    for index in snapshots:
        await make(store.snapshots, index)
        await store.write(Write(0, compact=described(index).place))
    await store.close()
    return directory / name


async def start(data_dir: Path) -> tuple[HardState, int, int]:
    """Return the hard state, the state's index and the log's end that a daemon starts with."""
    store = await open_store(data_dir, data_dir.name)
    try:
        hard_state, log, machine = await restore(store, Random(1))
    finally:
        await store.close()
    return hard_state, machine.applied_index, log.last_index


def names(data_dir: Path) -> set[str]:
    return {*os.listdir(data_dir), *os.listdir(data_dir / "snapshots")}


def flip(path: Path, offset: int = 40) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


def raising(error: BaseException):
    def fail(*_: object, **__: object) -> None:
        raise error

    return fail
