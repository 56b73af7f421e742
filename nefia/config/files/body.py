"""The *body* of large `files:`, which is the content of all their files, one after the other.

Up to `SMALL_ENTRIES` and `SMALL_BYTES`, a set travels with its contents in it. A larger one travels
with a digest in the place of each content, and its body follows in pieces. Whoever has signed or
proved the set has thus vouched for the body too.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from nefia.config.files.contents import (
    PIECE_BYTES,
    Content,
    OnDisk,
    described,
    digest_of_content,
    pieces_of,
)
from nefia.config.files.sets import SMALL_ENTRIES, FileSet


def is_large(sets: Sequence[FileSet]) -> bool:
    """Return whether the sets need a body. nefia 0.10.0 cannot take such sets."""
    if sum(len(each.entries) for each in sets) > SMALL_ENTRIES:
        return True
    return any(isinstance(it.content, OnDisk) for each in sets for it in each.entries.values())


class Shared(NamedTuple):
    """A stretch that two bodies have in common."""

    start: int
    end: int
    start_in_other: int


class Body:
    """The body of some sets. It follows from their entries alone, and has no content twice."""

    def __init__(self, sets: Sequence[FileSet]) -> None:
        self._sets = sets
        entries = (entry for each in sets for entry in each.entries.values())
        contents = (entry.content for entry in entries if entry.kind == "file")
        self._contents = {digest_of_content(each): each for each in contents}
        self.name = sha256(b"".join(self._contents)).digest()
        self.size = sum(map(len, self._contents.values()))

    def pieces(self) -> Iterator[bytes]:
        """Read it from where the contents are now. Raises NefiaError."""
        waiting = bytearray()
        for content in self._contents.values():
            for piece in pieces_of(content):
                waiting += piece
                while len(waiting) >= PIECE_BYTES:
                    yield bytes(waiting[:PIECE_BYTES])
                    del waiting[:PIECE_BYTES]
        if waiting:
            yield bytes(waiting)

    def is_at(self, path: Path) -> bool:
        """Return whether that file is this body, whole."""
        with suppress(OSError), path.open("rb", buffering=PIECE_BYTES) as file:
            for expected, content in self._contents.items():
                found = sha256()
                for bytes_left in range(len(content), 0, -PIECE_BYTES):
                    found.update(file.read(min(bytes_left, PIECE_BYTES)))
                if found.digest() != expected:
                    return False
            return not file.read(1)
        return False

    def described_sets(self) -> tuple[FileSet, ...]:
        """Return the sets as they travel."""
        return self._sets_with(described)

    def sets_at(self, place: str) -> tuple[FileSet, ...]:
        """Return the sets so that their contents are read from the body at this real path."""
        offsets = self._offsets()

        def located(content: Content) -> OnDisk:
            known = content if isinstance(content, OnDisk) else described(content)
            return replace(known, place=place, offset=offsets[known.digest])

        return self._sets_with(located)

    def shared_with(self, other: Body) -> list[Shared]:
        """Return the stretches that `other` has too, in their order here."""
        offsets = other._offsets()
        found: list[Shared] = []
        for digest, start in self._offsets().items():
            there = offsets.get(digest)
            if there is None:
                continue
            end = start + len(self._contents[digest])
            last = found[-1] if found else None
            if last and last.end == start and there - last.start_in_other == start - last.start:
                found[-1] = Shared(last.start, end, last.start_in_other)
            else:
                found.append(Shared(start, end, there))
        return found

    def _offsets(self) -> dict[bytes, int]:
        starts = accumulate(map(len, self._contents.values()), initial=0)
        return dict(zip(self._contents, starts, strict=False))

    def _sets_with(self, new: Callable[[Content], Content]) -> tuple[FileSet, ...]:
        return tuple(each.with_contents(lambda _, content: new(content)) for each in self._sets)
