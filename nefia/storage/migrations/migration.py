"""Converts a data directory of log format 3, once, while the caller holds its lock.

1. The new log is written to `migration/` and read back.
2. The journal, and then the database, move to `format3/`, where they stay. Without its journal the
   first release refuses the directory, so it cannot add to a log that has been copied.
3. The new log moves to `raft.db`. This rename completes the migration.

After a crash before the last step, the next start converts the old files again from wherever they
are. It never trusts a half-written `migration/`.

Every entry keeps its index and term, whether it is committed or not, and its content does not
depend on the rest of the log. Nodes that stopped at different indexes therefore still have matching
logs, and Raft decides as usual what becomes of an uncommitted tail.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing
from pathlib import Path

import structlog

from nefia.base import errors
from nefia.raft.effects import Write
from nefia.raft.entries import Entry
from nefia.storage import files
from nefia.storage.wal import log_files
from nefia.storage.wal.log_files import LogFiles
from nefia.storage.wal.stable_store import IDENTITY_FILE

DATABASE_FILE = log_files.DIRECTORY
JOURNAL_FILE = "raft.journal"
STAGING_DIRECTORY = "migration"
KEPT_DIRECTORY = "format3"
WRITE_BYTES = 1024 * 1024
"""Entries are copied in writes of about this size, which bounds the memory that is needed."""

_log = structlog.get_logger("nefia.storage")


def migrate_if_needed(data_dir: Path, node_id: str | None) -> None:
    """Raises OldFormat, OtherNode, DataDamaged, DiskFailed and OSError, with the old files intact.

    A `node_id` of None accepts the directory of any node.
    """
    staging, kept = data_dir / STAGING_DIRECTORY, data_dir / KEPT_DIRECTORY
    if _is_needed(data_dir):
        journal, database = (_locate(data_dir, name) for name in (JOURNAL_FILE, DATABASE_FILE))
        try:
            last_index = _convert(database, journal, data_dir, node_id)
        except Exception:
            if journal.parent == data_dir:  # Later, `staging` marks the migration as unfinished.
                files.remove(staging)
            raise
        _make_directory(kept)
        _move(journal, kept)
        _move(database, kept)
        _move(staging / DATABASE_FILE, data_dir)
        _log.info("log_migrated", last_index=last_index, old_files=str(kept))
    if kept.is_dir() and staging.is_dir():
        files.remove(staging)
        files.sync_directory(data_dir)


def _is_needed(data_dir: Path) -> bool:
    """Say whether the directory has format 3, or its migration was interrupted."""
    path, has_begun = data_dir / DATABASE_FILE, (data_dir / STAGING_DIRECTORY).is_dir()
    if path.is_file():
        has_journal = (data_dir / JOURNAL_FILE).exists()
        return has_begun or has_journal or not (data_dir / IDENTITY_FILE).exists()
    # The kept files alone are no reason: a node that has lost its new log must not go back to them.
    return has_begun and not path.exists() and (data_dir / KEPT_DIRECTORY / DATABASE_FILE).exists()


def _locate(data_dir: Path, name: str) -> Path:
    """Return where an old file is: in its original place, or already among the kept ones."""
    original, moved = data_dir / name, data_dir / KEPT_DIRECTORY / name
    if original.exists() and moved.exists():
        raise errors.OldFormat(
            f"{original} has to be migrated, but {moved} of an earlier migration is in the way",
            hint=f"Nothing was changed. Move the one that is outdated out of {data_dir}.",
        )
    return moved if moved.exists() else original


def _move(path: Path, directory: Path) -> None:
    files.rename(path, directory / path.name)
    files.sync_directory(directory)
    files.sync_directory(path.parent)


def _make_directory(path: Path) -> None:
    path.mkdir(mode=0o700, exist_ok=True)
    files.sync_directory(path.parent)


def _convert(database: Path, journal: Path, data_dir: Path, node_id: str | None) -> int:
    """Write the new log to the staging directory, and return the index of its last entry."""
    try:
        from nefia.storage.migrations.database import opened
    except ModuleNotFoundError as error:
        raise errors.OldFormat(
            f"{database} has log format 3, and migrating it needs the Python package lmdb",
            hint="Nothing was changed. Install nefia with that extra, for example with "
            "pip install 'nefia[lmdb]', and start it again.",
        ) from error
    path = data_dir / STAGING_DIRECTORY / DATABASE_FILE
    with opened(database, journal) as old:
        if node_id not in (None, old.identity.node_id):
            raise errors.OtherNode(
                f"{data_dir} belongs to node {old.identity.node_id}, and this node is {node_id}",
                hint="Check node_id and data_dir in nefia.yaml.",
            )
        _make_directory(path.parent)
        for leftover in path.parent.iterdir():
            files.remove(leftover)
        log_files.create(path, old.identity)
        last_index = old.base.index if old.base else 0
        with closing(LogFiles(path)) as new:
            new.begin()
            new.write(Write(0, hard_state=old.hard_state, snapshot=old.base))
            for entries in _in_batches(old.entries):
                new.write(Write(0, entries=entries))
                last_index = entries[-1].index
            new.record_end()
    with closing(LogFiles(path)) as written:
        stored = written.load(0)
    if stored.corruption or (stored.hard_state, stored.last_index) != (old.hard_state, last_index):
        raise errors.DiskFailed(f"{path} does not read back as it was written", full=False)
    return last_index


def _in_batches(entries: Iterable[Entry]) -> Iterator[tuple[Entry, ...]]:
    batch: list[Entry] = []
    size_bytes = 0
    for entry in entries:
        batch.append(entry)
        size_bytes += entry.size_bytes
        if size_bytes >= WRITE_BYTES:
            yield tuple(batch)
            batch, size_bytes = [], 0
    if batch:
        yield tuple(batch)
