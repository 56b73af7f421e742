"""Tells a database that is a part of a build from one that holds a service's data.

pyproj ships its map projections in `proj.db`. That file is code, as long as it is exactly what
`config push --file` has brought. Any other SQLite database is data, which no push may mirror.

A machine needs no record to know which is which. A built database is installed with a time of
modification that follows from its content. A write sets another time, and another content would
need another. So the mark is renamed into place with the file, and lasts as long as it is true.
"""

import os
from collections.abc import Mapping
from contextlib import suppress

from msgspec.structs import replace

from nefia.config.files.contents import Content, OnDisk, digest_of_content, read_pieces
from nefia.config.files.places import READING
from nefia.config.files.sets import Entry

SQLITE_HEADER = b"SQLite format 3\0"
PENDING_WRITES = ("-wal", "-journal")
"""SQLite keeps writes in files with these endings, and changes the database itself only later."""
MARKS = 2**28
"""A mark is one of so many seconds after 1970. They end in 1978, so no write sets such a time."""


def as_built(entries: Mapping[str, Entry]) -> dict[str, Entry]:
    """Return the entries of a build, with its databases as code unless they are being written."""

    def is_at_rest(path: str) -> bool:
        journals = (entries.get(path + ending) for ending in PENDING_WRITES)
        return not any(journal and len(journal.content) for journal in journals)

    return {
        path: replace(it, is_built_database=True) if _is_database(it) and is_at_rest(path) else it
        for path, it in entries.items()
    }


def mark(descriptor: int, entry: Entry) -> None:
    """Mark a file that has just got the content of `entry`, if that is a built database."""
    if entry.is_built_database:
        seconds = _mark_of(entry.content)
        os.utime(descriptor, (seconds, seconds))


def recognized(entry: Entry, found: os.stat_result) -> Entry:
    """Return an entry that was read from the disk, as a built database if it has that mark."""
    is_built = _is_database(entry) and found.st_mtime == _mark_of(entry.content)
    return replace(entry, is_built_database=True) if is_built else entry


def is_data(entry: Entry) -> bool:
    """Return whether an entry is a database that no build has brought."""
    return _is_database(entry) and not entry.is_built_database


def holds_data(parent: int, name: str) -> bool:
    """Return whether a file is a database that differs from what was built. Raises OSError."""
    descriptor = os.open(name, READING, dir_fd=parent)
    try:
        if os.pread(descriptor, len(SQLITE_HEADER), 0) != SQLITE_HEADER:
            return False
        found = os.fstat(descriptor)
        if found.st_mtime >= MARKS or _has_pending_writes(parent, name):
            return True
        return found.st_mtime != _mark_of(OnDisk.of(read_pieces(descriptor, found.st_size)))
    finally:
        os.close(descriptor)


def _has_pending_writes(parent: int, name: str) -> bool:
    for ending in PENDING_WRITES:
        with suppress(OSError):
            if os.lstat(name + ending, dir_fd=parent).st_size:
                return True
    return False


def _is_database(entry: Entry) -> bool:
    return entry.kind == "file" and entry.content.startswith(SQLITE_HEADER)


def _mark_of(content: Content) -> int:
    return int.from_bytes(digest_of_content(content)) % MARKS
