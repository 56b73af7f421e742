"""Reads `raft.journal`, which holds the entries that had not been moved to `raft.db` yet.

The file has two halves. Generation N of the journal fills half N % 2, and `raft.db` names the first
generation that it does not contain. A record is a run of whole blocks. Each of its sectors starts
with a mark that names the generation, so a record that a crash cut short has sectors with an older
mark. Such a record was never acknowledged. Every other flaw is corruption.
"""

import struct
from collections.abc import Iterator
from pathlib import Path
from zlib import crc32

import msgspec

from nefia.base.errors import DataDamaged

HALF_BYTES = 1024 * 1024
SECTOR_BYTES = 512
BLOCK_SECTORS = 8

_MARK = struct.Struct(">QQ")
"""The generation, and the same number with all bits inverted."""
_ALL_BITS = 2**64 - 1
_HEADER = struct.Struct(">QII")
"""The index of a record's first entry, the size of its body, and the CRC-32 of those two."""
_CHECKED_BYTES = 12
_CONTENT_BYTES = SECTOR_BYTES - _MARK.size


def read(path: Path, first_generation: int) -> Iterator[tuple[int, bytes]]:
    """Yield the index and the sealed record of each entry. Raises DataDamaged and OSError."""
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        raise DataDamaged(f"{path} is missing") from None
    if len(data) != 2 * HALF_BYTES:
        raise _corrupt(path, f"it has {len(data)} bytes instead of {2 * HALF_BYTES}")
    for generation in (first_generation, first_generation + 1):
        start = generation % 2 * HALF_BYTES
        offsets = range(start, start + HALF_BYTES, SECTOR_BYTES)
        sectors = [_content(path, data[at : at + SECTOR_BYTES], generation) for at in offsets]
        yield from _entries(path, sectors)


def _content(path: Path, sector: bytes, generation: int) -> bytes:
    """Return what follows the mark, or nothing if the sector is unwritten or older."""
    found, inverted = _MARK.unpack_from(sector)
    if (found or inverted) and (inverted != found ^ _ALL_BITS or found > generation):
        raise _corrupt(path, "a sector has an invalid mark")
    return sector[_MARK.size :] if found == generation else b""


def _entries(path: Path, sectors: list[bytes]) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at < len(sectors) and sectors[at]:
        if not _has_header(sectors[at]):
            raise _corrupt(path, f"sector {at} does not start a record")
        first_index, size_bytes, _ = _HEADER.unpack_from(sectors[at])
        count = -(-(_HEADER.size + size_bytes) // _CONTENT_BYTES)
        end = at + count + -count % BLOCK_SECTORS
        if not all(sectors[at:end]):
            break
        body = b"".join(sectors[at:end])[_HEADER.size :][:size_bytes]
        try:
            records = msgspec.msgpack.decode(body, type=list[bytes])
        except msgspec.DecodeError as error:
            raise _corrupt(path, f"the record at sector {at} does not decode: {error}") from None
        yield from enumerate(records, first_index)
        at = end
    # A record was written only when the one before it was durable.
    if any(map(_has_header, sectors[at + 1 :])):
        raise _corrupt(path, f"the record at sector {at} is incomplete, and others follow it")


def _has_header(content: bytes) -> bool:
    return bool(content) and crc32(content[:_CHECKED_BYTES]) == _HEADER.unpack_from(content)[2]


def _corrupt(path: Path, what: str) -> DataDamaged:
    return DataDamaged(f"{path} is corrupt: {what}")
