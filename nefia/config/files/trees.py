"""Turns the scan of a tree into its entries, and reads only the files that have changed.

Most of an application stays as it was, and a push looks at it about ten times. So this process
remembers the description of each entry, for as long as that entry has the same stamp (`scans`).
"""

import math
import os
import shlex
import stat
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import groupby
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from nefia.base import acl
from nefia.base.atomic_files import write_atomically
from nefia.base.errors import InvalidConfiguration, Permission, TooLarge
from nefia.base.text import format_size, printable
from nefia.config.files.contents import Content, OnDisk, read_pieces
from nefia.config.files.databases import recognized
from nefia.config.files.places import (
    READING,
    WRITER_DIRECTORY,
    cannot_be,
    failing_as,
    group_name,
    is_copyable_name,
    is_protected,
    opened,
    user_name,
)
from nefia.config.files.scans import Stamp, Status, scan, stamp_of
from nefia.config.files.sets import (
    MAX_BYTES,
    MAX_DEPTH,
    MAX_ENTRIES,
    MODES,
    SMALL_BYTES,
    SMALL_ENTRIES,
    Entry,
    rebased,
)
from nefia.config.files.stamps import Brief

WRITERS_RECORD = WRITER_DIRECTORY / "known"
"""What the last writer has known. The name is the format's version."""
PAGE_BYTES = 4096
MAX_KNOWN = 3 * MAX_ENTRIES
"""`--file` reads a build, and the files that it replaces."""


class Known(Struct):
    """What a process has learned of the entries that it has read."""

    entries: dict[str, tuple[Stamp, Entry]] = {}
    """By real path."""
    users: dict[int, str] = {}
    groups: dict[int, str] = {}
    """The names that those entries have for the owners' numbers."""

    def forget_if_outdated(self) -> None:
        """An account can get another name, and no file's stamp shows that."""
        users = {uid: user_name(uid) for uid in [*self.users]}
        groups = {gid: group_name(gid) for gid in [*self.groups]}
        if users != self.users or groups != self.groups or len(self.entries) > MAX_KNOWN:
            self.entries = {}
            self.users = {}
            self.groups = {}

    def save(self, path: Path) -> None:
        """Spare the next process the reading of a large tree. Only root may read the file."""
        if len(self.entries) > SMALL_ENTRIES:
            with suppress(OSError):
                write_atomically(path, msgspec.msgpack.encode(self), 0o600)

    def load(self, path: Path) -> None:
        """Undo `save`. Without that file, each entry is just read again."""
        with suppress(OSError, msgspec.DecodeError):
            saved = msgspec.msgpack.decode(path.read_bytes(), type=Known)
            self.entries = saved.entries
            self.users = saved.users
            self.groups = saved.groups


known = Known()
_small_contents = Brief[bytes](most=MAX_ENTRIES)
"""The contents of small files, by their real paths."""


class Reader:
    """Reads trees, up to the limits for all of them together. A file's content stays on the disk.

    Below a tree's top, it skips the real paths in `left_out`. If it `is_lenient`, a file that
    cannot be copied has the cause as its content.
    """

    def __init__(self, *, left_out: frozenset[str] = frozenset(), is_lenient: bool = False) -> None:
        self._left_out = left_out
        self._is_lenient = is_lenient
        self._counted_bytes = 0
        self._counted_entries = 0
        self._user = cache(user_name)
        self._group = cache(group_name)
        self._protected: set[str] = set()
        """The directories in which only root can have made a hard link."""
        known.forget_if_outdated()

    @property
    def has_read_little(self) -> bool:
        """True if all contents so far may be `held`."""
        return self._counted_bytes <= SMALL_BYTES and self._counted_entries <= SMALL_ENTRIES

    def tree(self, path: str, real: Path) -> dict[str, Entry]:
        """Return all at and below `real`, named as if it were at `path`. It is empty if missing.

        Raises NefiaError and OSError.
        """
        found = scan(str(real), self._left_out)
        for unreadable, error in found.unreadable.items():
            raise cannot_be(unreadable, "read", error)
        self._counted_entries += len(found.statuses)
        if found.beyond_limits or self._counted_entries > MAX_ENTRIES:
            limit = f"{MAX_ENTRIES:,} entries or {MAX_DEPTH} levels"
            raise _too_large(found.beyond_limits or [*found.statuses][-1], limit)
        entries = self._entries_of(found.statuses)
        top = str(Path(path))
        if top == str(real):
            return entries
        return {rebased(each, str(real), top): entry for each, entry in entries.items()}

    def parent(self, path: Path) -> Entry:
        return self._entry(path.stat(), b"", path)

    def _entries_of(self, statuses: Mapping[str, Status]) -> dict[str, Entry]:
        remembered = known.entries
        entries: dict[str, Entry] = {}
        unknown = []
        for path, status in statuses.items():
            stamp, entry = remembered.get(path, (None, None))
            if entry and stamp == status.stamp:
                entries[path] = entry
                self._counted_bytes += status.size if entry.kind == "file" else 0
            else:
                unknown.append(path)
        for directory, paths in groupby(unknown, key=lambda it: it.rpartition("/")[0] or "/"):
            with failing_as(directory, "read"), opened(directory) as parent:
                for path in paths:
                    entries[path] = self._read(parent, path, statuses[path].stamp)
        if self._counted_bytes > MAX_BYTES:
            largest = max(entries, key=lambda path: len(entries[path].content))
            raise _too_large(largest, format_size(MAX_BYTES))
        return {path: entries[path] for path in statuses} if unknown else entries

    def _read(self, parent: int, real: str, stamp: Stamp | None) -> Entry:
        name = real.rpartition("/")[2]
        if not is_copyable_name(name):
            raise InvalidConfiguration(
                f"{printable(ascii(real))} has a name that is not text in one line",
                hint="rename it",
            )
        try:
            found = os.lstat(name, dir_fd=parent)
            if stat.S_ISLNK(found.st_mode):
                entry = self._entry(found, os.readlink(os.fsencode(name), dir_fd=parent))
            elif stat.S_ISDIR(found.st_mode):
                with opened(name, parent) as directory:
                    found = os.fstat(directory)
                    entry = self._entry(found, b"", directory)
            else:
                try:
                    self._require_ordinary(real, found)  # Opening a device can have effects.
                    entry, found = self._file(parent, real)
                except (InvalidConfiguration, Permission) as error:
                    if not self._is_lenient:
                        raise
                    return self._entry(found, error.message.encode())
        except OSError as error:
            raise cannot_be(real, "read", error) from None
        # Another user may have exchanged a directory since the scan.
        if stamp is not None and stamp == stamp_of(found, now=math.inf):
            known.entries[real] = stamp, entry
        return entry

    def _file(self, parent: int, real: str) -> tuple[Entry, os.stat_result]:
        descriptor = os.open(real.rpartition("/")[2], READING, dir_fd=parent)
        try:
            found = os.fstat(descriptor)
            self._require_ordinary(real, found)
            room = MAX_BYTES - self._counted_bytes
            if found.st_size > room:
                raise _too_large(real, format_size(MAX_BYTES))
            # `read` allocates all that it is asked for, and few files are larger than they say.
            pieces = read_pieces(descriptor, room + 1, max(found.st_size, PAGE_BYTES))
            if self.has_read_little and found.st_size <= SMALL_BYTES:  # `held` will ask for it.
                data = b"".join(pieces)
                content = OnDisk.of([data], real)
                _small_contents.get(real, content.digest, lambda: data)
            else:
                content = OnDisk.of(pieces, real)
            self._counted_bytes += content.size
            return recognized(self._entry(found, content, descriptor), found), found
        finally:
            os.close(descriptor)

    def _entry(
        self, found: os.stat_result, content: Content, file: Path | int | None = None
    ) -> Entry:
        mode = found.st_mode if file is None else acl.narrowed(found.st_mode, file)
        user = self._user(found.st_uid)
        group = self._group(found.st_gid)
        known.users[found.st_uid] = user
        known.groups[found.st_gid] = group
        if stat.S_ISDIR(found.st_mode):
            return Entry("directory", content, mode & MODES["directory"], user, group)
        is_link = stat.S_ISLNK(found.st_mode)
        return Entry("link" if is_link else "file", content, mode & MODES["file"], user, group)

    def _require_ordinary(self, real: str, found: os.stat_result) -> None:
        if not stat.S_ISREG(found.st_mode):
            raise InvalidConfiguration(
                f"{real} is a socket, a pipe or a device, which cannot be copied",
                hint="move it away, or name the other files one by one",
            )
        if found.st_mode & (stat.S_ISUID | stat.S_ISGID):
            raise InvalidConfiguration(
                f"{real} is setuid or setgid, which nefia never copies",
                hint=f"chmod ug-s {shlex.quote(real)}",
            )
        if found.st_nlink > 1 and not self._is_protected(real):
            raise Permission(
                f"{real} is a hard link, which another user may have made to expose any file",
                hint="replace it by a copy",
            )

    def _is_protected(self, real: str) -> bool:
        """uv links each file of a build to its cache, so the answer is kept for a directory."""
        directory = os.path.dirname(real)
        if directory in self._protected:
            return True
        if not is_protected(Path(real)):
            return False
        # In a sticky directory, the answer depends on the file's owner.
        if not os.stat(directory).st_mode & stat.S_ISVTX:
            self._protected.add(directory)
        return True


def held(*trees: Mapping[str, Entry]) -> list[dict[str, Entry]]:
    """Return a `Reader`'s trees with their first `SMALL_BYTES` in memory. Raises NefiaError."""
    copies = [dict(each) for each in trees]
    room = SMALL_BYTES
    for tree in copies:
        for path, entry in tree.items():
            if isinstance(content := entry.content, OnDisk):
                room -= content.size
                if room < 0:
                    return copies
                data = _small_contents.get(content.place, content.digest, partial(bytes, content))
                tree[path] = replace(entry, content=data)
    return copies


def _too_large(real: str, limit: str) -> TooLarge:
    return TooLarge(
        f"with {real}, the files: of the services have more than {limit}",
        hint="build an image of a larger application, and run it with kind: compose "
        "(docs/guides/compose.md)",
    )
