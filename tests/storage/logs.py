"""Creates and inspects logs on disk."""

import sys
from pathlib import Path

from nefia.raft.configuration import Configuration
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.storage.file_store import open_store
from nefia.storage.interface import Stored
from nefia.storage.wal.log_files import DIRECTORY, LogFiles

ALL_BYTES = 1 << 30
CHILD_TIMEOUT_SECONDS = 30


def marked(index: int) -> Entry:
    """An entry whose payload can be found in the file."""
    return Entry(index, 1, b"<payload %06d>" % index + b"." * 280)


async def filled(data_dir: Path, count: int = 200) -> Path:
    """Write a store with `count` entries, a vote and a base. Close it, and return its log's
    path.
    """
    store = await open_store(data_dir, "node-1")
    await store.join("cluster-a")
    await store.write(Write(1, snapshot=SnapshotMeta(0, 0, Configuration(), 0)))
    half = count // 2
    entries = tuple(marked(index) for index in range(1, count + 1))
    await store.write(Write(2, hard_state=HardState(3, "node-2"), entries=entries[:half]))
    await store.write(Write(3, entries=entries[half:]))
    await store.close()
    return data_dir / DIRECTORY


def loaded(path: Path) -> Stored:
    """Return the log's contents, without changing it."""
    return LogFiles(path).load(ALL_BYTES)


def python(code: str, *arguments: str) -> list[str]:
    return [sys.executable, "-c", code, *arguments]
