"""Keeps the bodies of large bundles in `.push/`. `config.files.body` says what a body is.

A body is named after its content, and the bundle names it in its first bytes. So a rollback, and
the fallback that each push stores, cost no second copy. A body arrives with the check of a push,
before any bundle is stored. `sweep` deletes it if none follows.
"""

import os
import shutil
import struct
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from nefia.base.atomic_files import sync_directory
from nefia.base.errors import Permission
from nefia.base.text import format_size
from nefia.config.files.body import Body, Shared
from nefia.config.files.contents import PIECE_BYTES, read_pieces
from nefia.config.files.places import failing_as
from nefia.config.files.stamps import is_verified, note_verified
from nefia.config.push import BUNDLE, DIRECTORY

FORMAT_WITH_BODY = 3
HEADER = struct.Struct(">B32sQ")
"""Such a bundle begins with its format, and with the name and the size of its body."""
BODY = ".body"
UNFINISHED = ".part"
ABANDONED_SECONDS = 3600
MIN_FREE_BYTES = 128 * 1024 * 1024
"""A body must leave this much of the disk, on which the Raft log may lie too."""


class BodyName(NamedTuple):
    digest: bytes
    size: int


def body_named_by(data: bytes) -> BodyName | None:
    """Return None for a bundle without a body. Only the beginning of `data` is needed."""
    if len(data) < HEADER.size or data[0] != FORMAT_WITH_BODY:
        return None
    _, digest, size = HEADER.unpack_from(data)
    return BodyName(digest, size)


def body_named_in(bundle: Path) -> BodyName | None:
    """Like `body_named_by`, for a stored bundle. Raises Permission."""
    with failing_as(bundle, "read"), suppress(FileNotFoundError), bundle.open("rb") as file:
        return body_named_by(file.read(HEADER.size))
    return None


class Bodies:
    """The bodies of the node with this nefia.yaml. The methods raise Permission."""

    def __init__(self, config_path: Path) -> None:
        self._directory = Path(os.path.abspath(config_path)).with_name(DIRECTORY)

    def path_of(self, name: bytes) -> Path:
        return self._directory / (name.hex() + BODY)

    def was_verified(self, name: bytes) -> bool:
        """Return whether this body was found whole a moment ago, and has not changed since."""
        return is_verified(self.path_of(name))

    def has(self, body: Body) -> bool:
        """A push asks ten times. An installation still verifies each content that it takes."""
        path = self.path_of(body.name)
        if self.was_verified(body.name):
            return True
        if is_whole := body.is_at(path):
            note_verified(path)
        return is_whole

    def piece(self, name: bytes, offset: int) -> bytes | None:
        with suppress(OSError, ValueError), self.path_of(name).open("rb") as file:
            file.seek(offset)
            return file.read(PIECE_BYTES)
        return None

    def keep(self, body: Body) -> None:
        """Store a body whose contents are on this machine. Raises NefiaError."""
        if self.has(body):
            return
        with removing(self.begin(body)) as unfinished:
            for piece in body.pieces():
                self.extend(unfinished, piece)
            self._name(unfinished, body)  # `pieces` has verified each content.

    def begin(self, body: Body) -> Path:
        """Return a new file for `extend` and `finish`."""
        self.sweep()
        with failing_as(self._directory, "written"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            free_bytes = shutil.disk_usage(self._directory).free
            if free_bytes < body.size + MIN_FREE_BYTES:
                raise Permission(
                    f"{self._directory} has {format_size(free_bytes)} free, and these files need "
                    f"{format_size(body.size + MIN_FREE_BYTES)}",
                    hint="make room on that disk",
                )
            descriptor, name = tempfile.mkstemp(UNFINISHED, dir=self._directory)
            os.close(descriptor)
        return Path(name)

    def extend(self, unfinished: Path, piece: bytes | bytearray) -> None:
        """Each piece is synced by itself, so that the Raft log never waits for a large sync."""
        with failing_as(self._directory, "written"), unfinished.open("r+b") as file:
            file.seek(0, os.SEEK_END)
            file.write(piece)
            file.flush()
            os.fdatasync(file.fileno())

    def extend_from(self, unfinished: Path, other: Body, shared: deque[Shared]) -> int:
        """Copy from a stored body for as long as that has what comes next. Return the new size.

        The stretches that are done with are taken from `shared`.
        """
        with failing_as(self._directory, "written"):
            size = unfinished.stat().st_size
            waiting = bytearray()
            with self.path_of(other.name).open("rb", buffering=0) as file:
                while shared and shared[0].start <= size:
                    stretch = shared.popleft()
                    file.seek(stretch.start_in_other + size - stretch.start)
                    for piece in read_pieces(file.fileno(), stretch.end - size):
                        size += len(piece)
                        waiting += piece
                        if len(waiting) >= PIECE_BYTES:
                            self.extend(unfinished, waiting)
                            waiting.clear()
        if waiting:
            self.extend(unfinished, waiting)
        return size

    def finish(self, unfinished: Path, body: Body) -> None:
        if not body.is_at(unfinished):
            raise Permission("its files are not those that the operator has signed")
        self._name(unfinished, body)

    def _name(self, unfinished: Path, body: Body) -> None:
        with failing_as(self._directory, "written"):
            unfinished.rename(self.path_of(body.name))
            sync_directory(self._directory)
            sync_directory(self._directory.parent)  # The directory itself may be new.
        note_verified(self.path_of(body.name))

    def sweep(self) -> None:
        """Delete the bodies that no stored bundle names, except for the newest.

        A push that is being checked or confirmed has the newest.
        """
        with suppress(OSError, Permission):
            named = filter(None, map(body_named_in, self._directory.glob(f"*{BUNDLE}")))
            needed = {self.path_of(each.digest) for each in named}
            stored = sorted(self._directory.glob(f"*{BODY}"), key=os.path.getmtime)
            for path in stored[:-1]:
                if path not in needed:
                    path.unlink()
            for path in self._directory.glob(f"*{UNFINISHED}"):
                if path.stat().st_mtime < time.time() - ABANDONED_SECONDS:
                    path.unlink()


@contextmanager
def removing(path: Path) -> Iterator[Path]:
    try:
        yield path
    finally:
        with suppress(OSError):
            path.unlink()
