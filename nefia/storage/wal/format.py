"""What a write adds to the log: one piece, in sectors that each tell where they belong. No I/O.

A disk writes a sector whole or not at all. Each sector of a segment is written once, over zeros,
and ends with a checksum that depends on the segment and on the sector's place in it. So a sector is
as it was written, or was never written (zeros), or is damaged, as is one from another place.

A piece is written when the one before it is durable, and has the next sequence number. So of a log
that a crash has ended only the last piece may be there in part, some of its sectors being zeros.
Every other flaw is damage, and what stands behind it can still be read.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from zlib import crc32

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry

SECTOR_BYTES = 512
BLOCK_BYTES = 4096
"""Of file systems, and of the disks that have the largest sectors."""

MIN_BITS = 8
"""With fewer that are set a sector was never written, and some have flipped since: what is written
has some 16 of them in its checksum alone."""

_NOTHING, _BEGINS, _GOES_ON, _DAMAGED = range(4)
"""What a sector is to a piece; its first byte, but for the last, which no sector says of itself."""
_CHECKSUM = struct.Struct("<I")
_CHECKED_BYTES = SECTOR_BYTES - _CHECKSUM.size
_CONTENT_BYTES = _CHECKED_BYTES - 1
_SOUND = 0x2144DF1C
"""The CRC-32 of anything that is followed by its own CRC-32."""
_ALL_BITS = 0xFFFFFFFF
_ZEROS = bytes(128 * SECTOR_BYTES)


class Head(NamedTuple):
    """How a piece begins. `first` and `last` are indexes of its entries, which replace the log from
    `first` on.

    `replaced_at` is the sequence number of the last piece before this one that did more than extend
    the log, and `replaced_from` the lowest index that any such piece has begun with: what has to be
    known if that piece is lost. `configured`: 1 if a configuration is among the entries.
    """

    sequence: int
    first: int
    last: int
    first_term: int
    last_term: int
    configured: int
    replaced_at: int
    replaced_from: int
    body_bytes: int

    @property
    def is_plain(self) -> bool:
        """Whether its head says all that an index has to know of its entries."""
        return self.first_term == self.last_term and not self.configured

    @property
    def place(self) -> tuple[int, int]:
        """Index and term of its last entry."""
        return self.last, self.last_term

    @property
    def sectors(self) -> int:
        return -(-(_HEAD.size + self.body_bytes) // _CONTENT_BYTES)


_HEAD = struct.Struct(">9Q")


class Found(NamedTuple):
    """A piece that begins at `sector`. `entries`: as `wire` encodes them; None if not all is there.

    `damaged`: not because it was never written whole.
    """

    sector: int
    head: Head
    entries: bytes | None
    damaged: bool = False


class Scanned(NamedTuple):
    """What a segment holds. `ends_clean`: behind the last piece that begins there is nothing, or
    what is left of one piece that was never written whole."""

    pieces: Sequence[Found]
    ends_clean: bool


def head_of(entries: Sequence[Entry], sequence: int, replaced: tuple[int, int], size: int) -> Head:
    """Of a piece whose `entries` take `size` bytes."""
    first, last = entries[0], entries[-1]
    configured = any(type(entry.payload) is Configuration for entry in entries)
    return Head(
        sequence, first.index, last.index, first.term, last.term, int(configured), *replaced, size
    )


def seal(head: Head, body: bytes, seed: int, sector: int) -> bytes:
    """The sectors of a piece that is to begin at `sector` of the segment with this `seed`."""
    content = _HEAD.pack(*head) + body
    sealed: list[bytes] = []
    kind = _BEGINS
    for number, start in enumerate(range(0, len(content), _CONTENT_BYTES), sector):
        part = bytes((kind,)) + content[start : start + _CONTENT_BYTES]
        part = part.ljust(_CHECKED_BYTES, b"\0")
        sealed += part, _CHECKSUM.pack(crc32(part, _seeded(seed, number)))
        kind = _GOES_ON
    return b"".join(sealed)


def seed_of(instance_id: str, number: int) -> int:
    """That of the segment `number` of a data directory."""
    return crc32(f"{instance_id} {number}".encode())


def _seeded(seed: int, sector: int) -> int:
    return (seed + sector) & _ALL_BITS


def scan(data: bytes, seed: int, sectors: int, known: Mapping[int, Head] | None = None) -> Scanned:
    """The pieces in a segment that should have so many `sectors`.

    `known`: heads that are known from elsewhere, by sector, for where the sector is damaged.
    """
    kinds = _kinds(data, seed, sectors)
    heads = {at: head for at, head in (known or {}).items() if kinds[at] == _DAMAGED}
    for at in heads:
        kinds[at] = _BEGINS
    pieces: list[Found] = []
    end = at = 1
    while (at := kinds.find(_BEGINS, at)) >= 0:
        head = heads.get(at) or Head._make(_HEAD.unpack_from(data, at * SECTOR_BYTES + 1))
        end = at + head.sectors
        rest = kinds[at + 1 : end]
        if at not in heads and rest.count(_GOES_ON) == head.sectors - 1:
            pieces.append(Found(at, head, _content(data, at, end)[_HEAD.size :][: head.body_bytes]))
            at = end
        else:
            damaged = at in heads or _DAMAGED in rest or _BEGINS in rest
            pieces.append(Found(at, head, None, damaged))
            at += 1
    behind = kinds[end:]
    whole = not pieces or pieces[-1].entries is not None
    return Scanned(pieces, _DAMAGED not in behind and (whole or _GOES_ON not in behind))


def _kinds(data: bytes, seed: int, sectors: int) -> bytearray:
    """What each sector is. Those that are missing are damaged."""
    there = min(len(data) // SECTOR_BYTES, sectors)
    used = there * SECTOR_BYTES
    while used and data[max(0, used - len(_ZEROS)) : used] == _ZEROS[: min(used, len(_ZEROS))]:
        used -= min(used, len(_ZEROS))
    kinds = bytearray(sectors)
    kinds[there:] = bytes((_DAMAGED,)) * (sectors - there)
    for at in range(used // SECTOR_BYTES):
        start = at * SECTOR_BYTES
        sector = data[start : start + SECTOR_BYTES]
        if crc32(sector, (seed + at) & _ALL_BITS) == _SOUND:
            kinds[at] = sector[0]
        elif int.from_bytes(sector).bit_count() >= MIN_BITS:
            kinds[at] = _DAMAGED
    return kinds


def _content(data: bytes, begin: int, end: int) -> bytes:
    starts = range(begin * SECTOR_BYTES + 1, end * SECTOR_BYTES, SECTOR_BYTES)
    return b"".join([data[start : start + _CONTENT_BYTES] for start in starts])
