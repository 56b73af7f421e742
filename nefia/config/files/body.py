"""The *body* of large `files:`, which is the content of all their files, one after the other.

Up to `SMALL_ENTRIES` and `SMALL_BYTES`, a set travels with its contents in it. A larger one travels
with a digest in the place of each content, and its body follows in pieces: all of it for `join`,
and for a push only the stretches that a server lacks. Whoever has signed or proved the set has thus
vouched for the body too.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from hashlib import sha256
from itertools import accumulate
from pathlib import Path
from typing import TypeAlias

from msgspec.structs import replace

from nefia.config.files.contents import (
    PIECE_BYTES,
    OnDisk,
    described,
    digest_of_content,
    part_of,
    pieces_of,
)
from nefia.config.files.sets import SMALL_ENTRIES, FileSet

Stretch: TypeAlias = tuple[int, int]
"""The start and the end of a part of a body."""


def is_large(sets: Sequence[FileSet]) -> bool:
    """Return whether the sets need a body. nefia 0.10.0 cannot take such sets."""
    if sum(len(each.entries) for each in sets) > SMALL_ENTRIES:
        return True
    return any(isinstance(it.content, OnDisk) for each in sets for it in each.entries.values())


class Body:
    """The body of some sets. It follows from their entries alone, and has no content twice."""

    def __init__(self, sets: Sequence[FileSet]) -> None:
        self._sets = sets
        entries = (entry for each in sets for entry in each.entries.values())
        contents = (entry.content for entry in entries if entry.kind == "file")
        self.contents = {digest_of_content(each): each for each in contents}
        """The contents by their digests, in the body's order."""
        self.name = sha256(b"".join(self.contents)).digest()
        self.size = sum(map(len, self.contents.values()))

    def pieces(self) -> Iterator[bytes]:
        """Read it from where the contents are now. Raises NefiaError."""
        waiting = bytearray()
        for content in self.contents.values():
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
            for expected, content in self.contents.items():
                found = sha256()
                for bytes_left in range(len(content), 0, -PIECE_BYTES):
                    found.update(file.read(min(bytes_left, PIECE_BYTES)))
                if found.digest() != expected:
                    return False
            return not file.read(1)
        return False

    def described_sets(self) -> tuple[FileSet, ...]:
        """Return the sets as they travel."""
        return self._sets_with(lambda it: it)

    def sets_at(self, place: str) -> tuple[FileSet, ...]:
        """Return the sets so that their contents are read from the body at this real path."""
        return self._sets_with(lambda it: replace(it, place=place, offset=self.offsets[it.digest]))

    def sets_in(self, directory: str) -> tuple[FileSet, ...]:
        """Return the sets so that each content is read from the file that has its digest's name."""
        return self._sets_with(lambda it: replace(it, place=f"{directory}/{it.digest.hex()}"))

    @cached_property
    def offsets(self) -> dict[bytes, int]:
        """Where each content begins, by its digest."""
        starts = accumulate(map(len, self.contents.values()), initial=0)
        return dict(zip(self.contents, starts, strict=False))

    def read(self, stretches: Iterable[Stretch]) -> bytes:
        """Return these parts of it, unverified. Raises NefiaError."""
        starts = [*self.offsets.values()]
        contents = [*self.contents.values()]
        found = bytearray()
        for start, end in stretches:
            for number in range(max(bisect_right(starts, start) - 1, 0), bisect_left(starts, end)):
                first = max(start - starts[number], 0)
                found += part_of(contents[number], first, end - starts[number])
        return bytes(found)

    def _sets_with(self, new: Callable[[OnDisk], OnDisk]) -> tuple[FileSet, ...]:
        return tuple(each.with_contents(lambda _, it: new(described(it))) for each in self._sets)
