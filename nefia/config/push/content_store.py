"""Keeps the contents of large bundles in `.push/contents/`, each in a file named after its digest.

A large bundle is a manifest: it has only the digest of each file. The contents that it names are
its *body* (`config.files.body`). All versions share this store, so a push adds only what has
changed, and a way back finds the replaced files here. Only the daemon's user can enter it, and
whoever reads a content verifies it.

For each body there is an *index*, which lists its digests. `sweep` deletes the contents that no
index lists. A body arrives with the check of a push, before any bundle names it, so the newest
index always stays, and so does one whose contents are still arriving.

nefia 0.11.0 has stored each body as one file. Such a file is read where it is, and goes with the
last bundle that names it.
"""

import fcntl
import os
import shutil
import struct
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from nefia.base.atomic_files import sync_directory, write_atomically
from nefia.base.errors import Conflict, Permission
from nefia.base.linux import syncfs
from nefia.base.text import format_size
from nefia.config.files.body import Body
from nefia.config.files.contents import pieces_of
from nefia.config.files.places import failing_as, opened
from nefia.config.files.sets import MAX_SYNCED_SINGLY, FileSet
from nefia.config.push import BUNDLE, DIRECTORY

FORMAT_WITH_BODY = 3
HEADER = struct.Struct(">B32sQ")
"""Such a bundle begins with its format, and with the name and the size of its body."""
CONTENTS = "contents"
INDEX = ".index"
"""An index has one digest after the other. The ending is the format's version."""
WHOLE_BODY = ".body"
UNFINISHED = ".part"
LOCK = "contents.lock"
DIGEST_BYTES = 32
ABANDONED_SECONDS = 3600
BLOCK_BYTES = 4096
MIN_FREE_BYTES = 128 * 1024 * 1024
"""New contents must leave this much of the disk, on which the Raft log may lie too."""
SYNC_BYTES = 4 * 1024 * 1024
"""The contents are synced after so many bytes, lest the Raft log wait for all of them at once."""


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


class ContentStore:
    """The store of the node with this nefia.yaml. The methods raise Permission."""

    def __init__(self, config_path: Path) -> None:
        directory = Path(os.path.abspath(config_path)).with_name(DIRECTORY)
        self._directory = Path(os.path.realpath(directory))
        self._contents = self._directory / CONTENTS

    def place_of(self, name: bytes) -> Path:
        """Return the directory that has the contents of this body, or the file of 0.11.0."""
        whole = self._path(name, WHOLE_BODY)
        return whole if os.path.exists(whole) else self._contents

    def located(self, body: Body) -> tuple[FileSet, ...]:
        """Return the sets of a body so that their contents are read from this store."""
        place = self.place_of(body.name)
        return body.sets_in(str(place)) if place == self._contents else body.sets_at(str(place))

    def has(self, name: bytes) -> bool:
        """Return whether all contents of this body are here. Only `scrub` verifies them again."""
        if self.place_of(name) != self._contents:
            return True
        listed = _listed_in(self._path(name, INDEX))
        return listed is not None and listed <= self._stored()

    def keep(self, body: Body) -> None:
        """Store a body whose contents are on this machine. Raises NefiaError."""
        if self.has(body.name):
            return
        intake = self.begin(body)
        try:
            for digest in [*intake.wanted]:
                for piece in pieces_of(body.contents[digest]):
                    intake.write(piece)
            intake.finish()
        finally:
            intake.discard()

    def begin(self, body: Body) -> Intake:
        """Return the intake of those contents of a body that this store lacks."""
        self.sweep()
        with failing_as(self._directory, "written"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            self._contents.mkdir(mode=0o700, exist_ok=True)
            sync_directory(self._directory.parent)  # The directory itself may be new.
            with self._locked():
                stored = self._stored()
                contents = body.contents.items()
                sizes = {digest: len(it) for digest, it in contents if digest.hex() not in stored}
                self._require_room(sum(sizes.values()) + BLOCK_BYTES * len(sizes))
                index = self._path(body.name, INDEX)
                write_atomically(index, b"".join(body.contents), 0o600)
                return Intake(index, sizes)

    def _require_room(self, new_bytes: int) -> None:
        free_bytes = shutil.disk_usage(self._directory).free
        if new_bytes and free_bytes < new_bytes + MIN_FREE_BYTES:
            raise Permission(
                f"{self._directory} has {format_size(free_bytes)} free, and these files need "
                f"{format_size(new_bytes + MIN_FREE_BYTES)}",
                hint="make room on that disk",
            )

    def scrub(self, body: Body) -> None:
        """Delete what the disk has corrupted of a body, so that it is fetched again."""
        place = self.place_of(body.name)
        for digest, content in Body(self.located(body)).contents.items():
            try:
                deque(pieces_of(content), maxlen=0)
            except Permission:
                continue  # It is missing, or may be readable later.
            except Conflict:
                with suppress(OSError):
                    (place / digest.hex() if place == self._contents else place).unlink()

    def sweep(self) -> None:
        """Delete the bodies that no stored bundle names, except for the newest."""
        if not self._bodies():
            return
        with suppress(OSError, Permission), self._locked():
            named = filter(None, map(body_named_in, self._directory.glob(f"*{BUNDLE}")))
            needed = {each.digest.hex() for each in named}
            needed |= {it.name.partition(".")[0] for it in self._directory.glob(f"*{UNFINISHED}")}
            bodies = sorted(self._bodies(), key=os.path.getmtime)
            if needless := [path for path in bodies[:-1] if path.stem not in needed]:
                self._delete_all_but([path for path in bodies if path not in needless])
                for path in needless:
                    path.unlink()
            for path in self._directory.glob(f"*{UNFINISHED}"):
                if path.stat().st_mtime < time.time() - ABANDONED_SECONDS:
                    shutil.rmtree(path, ignore_errors=True)
                    path.unlink(missing_ok=True)  # That of 0.11.0 is a file.

    def _bodies(self) -> list[Path]:
        return [*self._directory.glob(f"*{INDEX}"), *self._directory.glob(f"*{WHOLE_BODY}")]

    def _delete_all_but(self, bodies: list[Path]) -> None:
        unused = self._stored()
        for index in (path for path in bodies if path.suffix == INDEX):
            if (listed := _listed_in(index)) is None:
                return  # Any of the contents may be that body's.
            unused -= listed
        for name in unused:
            (self._contents / name).unlink()

    def _stored(self) -> set[str]:
        with suppress(OSError):
            return set(os.listdir(self._contents))
        return set()

    def _path(self, name: bytes, ending: str) -> Path:
        return self._directory / (name.hex() + ending)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """The command adds contents too, while the daemon may be sweeping."""
        with (self._directory / LOCK).open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


def _listed_in(index: Path) -> set[str] | None:
    """Return the names of the contents in an index, or None if it is missing or corrupt."""
    with suppress(OSError):
        digests = index.read_bytes()
        if sha256(digests).hexdigest() == index.stem:
            return set(digests.hex(" ", DIGEST_BYTES).split())
    return None


class Intake:
    """Takes contents one after the other, in pieces of any size. Raises Permission.

    `sizes` has them by digest. None gets its name before it is verified and durable. `discard`
    must follow.
    """

    def __init__(self, index: Path, sizes: dict[bytes, int]) -> None:
        self.wanted = deque(sizes)
        """The digests of the contents that are not complete yet."""
        self.offset = 0
        """How much of the first of them has been written."""
        self._index = index
        self._contents = index.with_name(CONTENTS)
        self._sizes = sizes
        self._directory = tempfile.mkdtemp(UNFINISHED, f"{index.stem}.", index.parent)
        self._found = sha256()
        self._unsynced_bytes = 0
        self.write(b"")  # The first content may be empty.

    def write(self, piece: bytes) -> None:
        rest = memoryview(piece)
        with failing_as(self._contents, "written"):
            while self.wanted and (rest or self._sizes[self.wanted[0]] == 0):
                count = self._sizes[self.wanted[0]] - self.offset
                self._append(rest[:count])
                rest = rest[count:]
            self._unsynced_bytes += len(piece)
            if self._unsynced_bytes >= SYNC_BYTES:
                self._sync_all()

    def _append(self, part: memoryview) -> None:
        digest = self.wanted[0]
        with open(f"{self._directory}/{digest.hex()}", "ab") as file:
            file.write(part)
        self._found.update(part)
        self.offset += len(part)
        if self.offset == self._sizes[digest]:
            if self._found.digest() != digest:
                raise Permission("its files are not those that the operator has signed")
            self.wanted.popleft()
            self.offset = 0
            self._found = sha256()

    def finish(self) -> None:
        assert not self.wanted
        names = [digest.hex() for digest in self._sizes]
        with failing_as(self._contents, "written"):
            if len(names) > MAX_SYNCED_SINGLY:
                self._sync_all()
            else:
                for name in names:
                    with open(f"{self._directory}/{name}", "rb") as file:
                        os.fsync(file.fileno())
            for name in names:
                os.rename(f"{self._directory}/{name}", f"{self._contents}/{name}")
            sync_directory(self._contents)
            os.utime(self._index)  # As the newest, it stays until its bundle is stored.

    def discard(self) -> None:
        """After a crash or a cancellation, `ContentStore.sweep` does this."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _sync_all(self) -> None:
        with opened(self._directory) as directory:
            syncfs(directory)
        self._unsynced_bytes = 0
