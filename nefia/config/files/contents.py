"""The content of a file that is not held in memory.

A push looks at several states of the `files:` at once: the disk, the version in force, the new one.
With 128 MiB each, they would not fit into a small machine. So beyond its first few megabytes, a
state has only a description of each file, and says where the content can be read.
"""

import os
import re
import stat
from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Self, TypeAlias

import msgspec
from msgspec.structs import replace

from nefia.base.errors import Conflict
from nefia.config.files.places import READING, failing_as, opened

PIECE_BYTES = 1024 * 1024
HEAD_BYTES = 16
PRIVATE_KEY = b"PRIVATE KEY"
"""Every key in PEM has these words."""
_KEY_IN_PEM = re.compile(rb"PRIVATE KEY[A-Z ]{0,8}-----.{0,200}?[A-Za-z0-9+/]{40}", re.DOTALL)
_LONGEST_MATCH = 300


class OnDisk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Stands for the bytes of a file, and is equal to them. The fields are part of the formats."""

    size: int
    digest: bytes
    head: bytes
    has_private_key: bool
    place: str = ""
    """The real path of the file that has the content at `offset`. It never leaves this machine."""
    offset: int = 0

    @classmethod
    def of(cls, pieces: Iterable[bytes], place: str = "") -> Self:
        size = 0
        digest = sha256()
        head = b""
        tail = b""
        has_private_key = False
        for piece in pieces:
            size += len(piece)
            digest.update(piece)
            head += piece[: HEAD_BYTES - len(head)]
            has_private_key = has_private_key or PRIVATE_KEY in tail + piece
            tail = piece[-len(PRIVATE_KEY) :]
        return cls(size, digest.digest(), head, has_private_key, place)

    def pieces(self) -> Iterator[bytes]:
        """Read the content. Raises NefiaError, at the latest after the last piece."""
        digest = sha256()
        for piece in self.unverified(0, self.size):
            digest.update(piece)
            yield piece
        if digest.digest() != self.digest:
            raise Conflict(f"{self.place} has changed meanwhile", hint="run the command again")

    def unverified(self, start: int, end: int) -> Iterator[bytes]:
        """Read a part of what is at the content's place now. Raises Permission.

        The place is not trusted: another user may have replaced the file since it was described.
        """
        directory, name = os.path.split(self.place)
        with failing_as(self.place, "read"), opened(directory or "/") as parent:
            if stat.S_ISREG(os.lstat(name, dir_fd=parent).st_mode):
                with open(os.open(name, READING, dir_fd=parent), "rb", buffering=0) as file:
                    file.seek(self.offset + start)
                    yield from read_pieces(file.fileno(), min(end, self.size) - start)

    def startswith(self, start: bytes) -> bool:
        assert len(start) <= HEAD_BYTES
        return self.head.startswith(start)

    def __contains__(self, part: bytes) -> bool:
        if part == PRIVATE_KEY or (PRIVATE_KEY in part and not self.has_private_key):
            return self.has_private_key
        window = b""
        for piece in self.pieces():
            window = window[-len(part) :] + piece
            if part in window:
                return True
        return False

    def __len__(self) -> int:
        return self.size

    def __bytes__(self) -> bytes:
        return b"".join(self.pieces())

    def __eq__(self, other: object) -> bool:
        if isinstance(other, OnDisk):
            return other.digest == self.digest and other.size == self.size
        if isinstance(other, bytes):
            return len(other) == self.size and digest_of_content(other) == self.digest
        return NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None  # type: ignore[assignment]


Content: TypeAlias = bytes | OnDisk


def described(content: Content) -> OnDisk:
    """Return what another machine is told of a content."""
    if isinstance(content, bytes):
        return OnDisk.of([content])
    return replace(content, place="", offset=0) if content.place else content


def digest_of_content(content: Content) -> bytes:
    return sha256(content).digest() if isinstance(content, bytes) else content.digest


def mentions_private_key(content: Content) -> bool:
    return PRIVATE_KEY in content


def holds_private_key(content: Content) -> bool:
    """A library that handles keys, such as OpenSSL, only mentions them. Raises NefiaError."""
    window = b""
    for piece in pieces_of(content) if mentions_private_key(content) else ():
        window = window[-_LONGEST_MATCH:] + piece
        if _KEY_IN_PEM.search(window):
            return True
    return False


def pieces_of(content: Content) -> Iterable[bytes]:
    return [content] if isinstance(content, bytes) else content.pieces()


def part_of(content: Content, start: int, end: int) -> bytes:
    """Like a slice of the content, but unverified. Raises Permission."""
    if isinstance(content, bytes):
        return content[start:end]
    return b"".join(content.unverified(start, end))


def read_pieces(file: int, most_bytes: int, piece_bytes: int = PIECE_BYTES) -> Iterator[bytes]:
    while most_bytes > 0 and (piece := os.read(file, min(most_bytes, piece_bytes, PIECE_BYTES))):
        most_bytes -= len(piece)
        yield piece
