"""The format of a log segment. Each write adds one frame of checksummed sectors. No I/O.

A disk writes a sector completely or not at all. Each sector of a segment is written once, over
zeros, and ends with a checksum that also covers the segment and the sector's position. So a sector
is either valid, unwritten (zeros) or corrupt. A sector from another position is corrupt too.

A frame has the next sequence number, and is written only after the previous one is durable. So a
crash can tear only the last frame, by leaving some of its sectors zero. Every other flaw is
corruption, and the frames after it can still be read.
"""

import struct
from collections.abc import Mapping, Sequence
from typing import NamedTuple
from zlib import crc32

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry, EntryId

SECTOR_BYTES = 512
BLOCK_BYTES = 4096
"""The block size of file systems, and the largest sector size of disks."""

MIN_BITS = 8
"""A sector with fewer set bits counts as unwritten, with a few flipped bits. A written sector has
about 16 set bits in its checksum alone."""

_NOTHING, _BEGINS, _CONTINUES, _CORRUPT = range(4)
"""The kinds of sectors. A sector's first byte is its kind, except for `_CORRUPT`."""
_CHECKSUM = struct.Struct("<I")
_CHECKED_BYTES = SECTOR_BYTES - _CHECKSUM.size
_CONTENT_BYTES = _CHECKED_BYTES - 1
_VALID_CRC = 0x2144DF1C
"""The CRC-32 of any data that are followed by their own CRC-32."""
_ALL_BITS = 0xFFFFFFFF
_ZEROS = bytes(128 * SECTOR_BYTES)


class FrameHeader(NamedTuple):
    """The header of a frame. The frame's entries replace the log from index `first` on."""

    sequence: int
    """Frames are numbered consecutively."""
    first: int
    """The index of the first entry."""
    last: int
    """The index of the last entry."""
    first_term: int
    last_term: int
    configured: int
    """1 if one of the entries is a configuration, else 0."""
    replaced_at: int
    """The sequence number of the last earlier frame that overwrote entries."""
    replaced_from: int
    """The lowest index that any such frame overwrote. If that frame is lost, the entries from here
    on cannot be trusted."""
    body_bytes: int

    @property
    def is_plain(self) -> bool:
        """True if the header suffices to index the entries, so they need not be decoded."""
        return self.first_term == self.last_term and not self.configured

    @property
    def end(self) -> EntryId:
        return EntryId(self.last_term, self.last)

    @property
    def sectors(self) -> int:
        return -(-(_HEAD.size + self.body_bytes) // _CONTENT_BYTES)


_HEAD = struct.Struct(">9Q")


class Frame(NamedTuple):
    """A frame that starts at `sector`, as it was read."""

    sector: int
    head: FrameHeader
    entries: bytes | None
    """The encoded entries; None if the frame is incomplete."""
    corrupt: bool = False
    """True if it is incomplete because of corruption, not because its write was torn."""


class SegmentScan(NamedTuple):
    """The contents of a segment."""

    frames: Sequence[Frame]
    ends_clean: bool
    """True if only zeros, or the rest of one torn frame, follow the start of the last frame."""


def header_of(
    entries: Sequence[Entry], sequence: int, replaced: tuple[int, int], size: int
) -> FrameHeader:
    """Build the header of a frame whose encoded `entries` take `size` bytes."""
    first, last = entries[0], entries[-1]
    configured = Configuration in [type(entry.payload) for entry in entries]
    return FrameHeader(
        sequence, first.index, last.index, first.term, last.term, int(configured), *replaced, size
    )


def seal(head: FrameHeader, body: bytes, seed: int, sector: int) -> bytes:
    """Return the sectors of a frame that will start at `sector` of the segment with this `seed`."""
    content = _HEAD.pack(*head) + body
    content += bytes(-len(content) % _CONTENT_BYTES)
    sealed: list[bytes] = []
    kind, continues = bytes((_BEGINS,)), bytes((_CONTINUES,))
    for seeded, start in enumerate(range(0, len(content), _CONTENT_BYTES), seed + sector):
        part = kind + content[start : start + _CONTENT_BYTES]
        sealed += part, _CHECKSUM.pack(crc32(part, seeded & _ALL_BITS))
        kind = continues
    return b"".join(sealed)


def seed_of(instance_id: str, number: int) -> int:
    """Return the checksum seed of segment `number` in the data directory `instance_id`."""
    return crc32(f"{instance_id} {number}".encode())


def scan(
    data: bytes,
    seed: int,
    sectors: int,
    known: Mapping[int, FrameHeader] | None = None,
    start: int = 1,
) -> SegmentScan:
    """Find the frames in a segment that should have `sectors` sectors, from sector `start` on.

    `known` maps sectors to headers that are known from elsewhere. They stand in for corrupt ones.
    """
    kinds = _kinds(data, seed, sectors)
    heads = {at: head for at, head in (known or {}).items() if kinds[at] == _CORRUPT}
    for at in heads:
        kinds[at] = _BEGINS
    frames: list[Frame] = []
    end = at = start
    while (at := kinds.find(_BEGINS, at)) >= 0:
        head = heads.get(at) or FrameHeader._make(_HEAD.unpack_from(data, at * SECTOR_BYTES + 1))
        end = at + head.sectors
        rest = kinds[at + 1 : end]
        if at not in heads and rest.count(_CONTINUES) == head.sectors - 1:
            frames.append(Frame(at, head, _content(data, at, end)[_HEAD.size :][: head.body_bytes]))
            at = end
        else:
            corrupt = at in heads or _CORRUPT in rest or _BEGINS in rest
            frames.append(Frame(at, head, None, corrupt))
            at += 1
    behind = kinds[end:]
    whole = not frames or frames[-1].entries is not None
    return SegmentScan(frames, _CORRUPT not in behind and (whole or _CONTINUES not in behind))


def _kinds(data: bytes, seed: int, sectors: int) -> bytearray:
    """Return the kind of each sector. Sectors beyond the end of `data` are corrupt."""
    there = min(len(data) // SECTOR_BYTES, sectors)
    used = there * SECTOR_BYTES
    while used and data[max(0, used - len(_ZEROS)) : used] == _ZEROS[: min(used, len(_ZEROS))]:
        used -= min(used, len(_ZEROS))
    kinds = bytearray(sectors)
    kinds[there:] = bytes((_CORRUPT,)) * (sectors - there)
    for at in range(used // SECTOR_BYTES):
        start = at * SECTOR_BYTES
        sector = data[start : start + SECTOR_BYTES]
        if crc32(sector, (seed + at) & _ALL_BITS) == _VALID_CRC:
            kinds[at] = sector[0]
        elif int.from_bytes(sector).bit_count() >= MIN_BITS:
            kinds[at] = _CORRUPT
    return kinds


def _content(data: bytes, begin: int, end: int) -> bytes:
    starts = range(begin * SECTOR_BYTES + 1, end * SECTOR_BYTES, SECTOR_BYTES)
    return b"".join([data[start : start + _CONTENT_BYTES] for start in starts])
