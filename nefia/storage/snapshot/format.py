"""The format of a snapshot: data in chunks, and metadata with their checksum. No I/O.

The data are the state's records, each encoded by `nefia.state.codec` and preceded by its length.
They are grouped into chunks. A chunk has a header (its length, and a checksum over its number and
body) and a body that is compressed with Zstandard. The metadata are one line of JSON, which an
operator can read, and one line with its checksum. A backup (`nefia snapshot save`) is one file with
the metadata and then the data.
"""

import json
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from compression import zstd
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, BinaryIO, TypeAlias, cast

from attrs import frozen

from nefia.base.errors import DataDamaged, NewerFormat, NotFound
from nefia.raft.entries import SnapshotMeta
from nefia.state.codec import MAX_PLAIN_BYTES, RECORDS, Codec, Malformed
from nefia.state.levels import has_grown
from nefia.state.records import KINDS, Record

FORMATS = {1: 1, 2: 1, 3: 2, 4: 3, 5: 4, 6: 5, 7: 6, 8: 7, 9: 8, 10: 9, 11: 10, 12: 11, 13: 12}
"""The format that holds the records and values of each feature level. A snapshot is written in the
oldest possible format, so that the previous release can read it. That release refuses a later
format as newer, whereas it would take an unknown record for corruption."""
SNAPSHOT_FORMAT = max(FORMATS.values())
_MARKS = {level: f"level_{level}_values" for level in FORMATS}
"""Pseudo-kinds, which the metadata list with no records. If an old kind of record has a field of
level 6 set, for example, `level_6_values` raises the snapshot's format accordingly."""
_FORMAT_OF_KIND = {name: FORMATS[kind.stored.level] for name, kind in KINDS.items()} | {
    mark: FORMATS[level] for level, mark in _MARKS.items()
}
_MAY_NEED_MARK = {
    name
    for name, kind in KINDS.items()
    if has_grown(cast(type, kind)) or kind.level_of_values is not Record.level_of_values
}
_LISTED_AT = {7: 11.1, 8: 11.2, 20: 15.1}
"""Sort keys that replace these type bytes, so that the metadata keep their released order."""

METADATA_START = b'{"format":'
"""What the metadata of every format begin with."""

CHUNK_BYTES = 128 * 1024
"""A chunk ends with the record that reaches this size."""
MAX_CHUNK_BYTES = 16 * 1024 * 1024
"""The size limit of a chunk that is read, compressed or not. Every record is below 2 MiB."""
MAX_METADATA_BYTES = 1024 * 1024
COMPRESSION_LEVEL = 1
CHECKSUM_BYTES = 16
DATA_CHECKSUM_BYTES = 32

_CHUNK = struct.Struct(f">I{CHECKSUM_BYTES}s")
_LENGTH = struct.Struct(">I")

Records: TypeAlias = Iterable[tuple[str, Record]]


@frozen
class SnapshotOrigin:
    """The origin of a snapshot: its position in the log, its cluster and its time."""

    place: SnapshotMeta
    cluster_id: str
    cluster_ms: int
    """The cluster time of the state."""
    version: str
    """The version of nefia that wrote it."""


@frozen
class KindSize:
    """The number of records of one kind, and their size before compression."""

    kind: str
    count: int
    size_bytes: int


@frozen
class SnapshotInfo:
    """The description of a complete snapshot.

    It is sent to other nodes before the data, so a new field must come last and have a default.
    """

    described: SnapshotOrigin
    kinds: tuple[KindSize, ...]
    data_bytes: int
    data_checksum: bytes
    """The BLAKE2b hash of the whole data file."""

    @property
    def place(self) -> SnapshotMeta:
        return self.described.place

    @property
    def id(self) -> str:
        return f"{self.place.term}-{self.place.index}"

    @property
    def format(self) -> int:
        """The oldest format that can hold these records."""
        return max([_FORMAT_OF_KIND.get(it.kind, SNAPSHOT_FORMAT) for it in self.kinds], default=1)

    @property
    def order(self) -> tuple[int, int]:
        """The sort key: a larger one is newer."""
        return self.place.index, self.place.term


INFOS: Codec[SnapshotInfo] = Codec({1: SnapshotInfo}, MAX_PLAIN_BYTES)
"""The codec of the description, in the metadata and in an offer to another node."""


# Records and chunks.


def encode_record(record: Record) -> bytes:
    body = RECORDS.encode(record)
    return _LENGTH.pack(len(body)) + body


def seal_chunk(number: int, records: bytes) -> bytes:
    """Build chunk `number`, counted from 0. It compresses the records, so call it in a thread."""
    with _allocating():
        body = zstd.compress(records, level=COMPRESSION_LEVEL)
    return _CHUNK.pack(len(body), _chunk_checksum(number, body)) + body


@contextmanager
def _allocating() -> Iterator[None]:
    """Zstandard reports a lack of memory with the same exception as bad data."""
    try:
        yield
    except zstd.ZstdError as error:
        if "not enough memory" in str(error):
            raise MemoryError(str(error)) from error
        raise


def _chunk_checksum(number: int, body: bytes) -> bytes:
    return blake2b(number.to_bytes(8) + body, digest_size=CHECKSUM_BYTES).digest()


def data_hasher() -> blake2b:
    return blake2b(digest_size=DATA_CHECKSUM_BYTES)


def read_records(file: BinaryIO, info: SnapshotInfo, where: str) -> Iterator[tuple[str, Record]]:
    """Yield the records of a data file. Each chunk's checksum is checked before its records.

    Raises DataDamaged, which names `where`, for a corrupt chunk and for data that do not match
    `info`.
    """
    hasher, found = data_hasher(), Counter[str]()
    number = 0
    while header := file.read(_CHUNK.size):
        body = _body_of(file, header, number)
        if body is None:
            raise corrupt(where, f"chunk {number} has a bad checksum")
        hasher.update(header)
        hasher.update(body)
        try:
            # A frame need not state its size, whatever the type stubs say.
            size_bytes: int | None = zstd.get_frame_info(body).decompressed_size
            if size_bytes is None or size_bytes > MAX_CHUNK_BYTES:
                raise corrupt(where, f"chunk {number} is too large")
            with _allocating():
                records = _records_of(_first_frame_of(body))
        except (zstd.ZstdError, struct.error, Malformed) as error:
            raise corrupt(where, f"chunk {number} does not decode: {error}") from error
        number += 1
        kinds = [record.stored.kind for record in records]
        found.update(kinds)
        yield from zip(kinds, records, strict=True)
    expected = Counter({size.kind: size.count for size in info.kinds})
    if hasher.digest() != info.data_checksum or found != expected:
        raise corrupt(where, "its data do not match its metadata")


def _first_frame_of(body: bytes) -> bytes:
    """`zstd.decompress` would go on with further frames, whose sizes nobody has checked."""
    decompressor = zstd.ZstdDecompressor()
    records = decompressor.decompress(body)
    if not decompressor.eof:
        raise zstd.ZstdError("the frame is incomplete")
    return records


def _body_of(file: BinaryIO, header: bytes, number: int) -> bytes | None:
    """Read the body after `header`. Returns None if it is corrupt."""
    if len(header) < _CHUNK.size:
        return None
    size_bytes, checksum = _CHUNK.unpack(header)
    if size_bytes > MAX_CHUNK_BYTES:
        return None
    body = file.read(size_bytes)
    return body if _chunk_checksum(number, body) == checksum else None


def _records_of(raw: bytes) -> list[Record]:
    encoded: list[bytes] = []
    offset = 0
    while offset < len(raw):
        begin = offset + _LENGTH.size
        offset = begin + _LENGTH.unpack_from(raw, offset)[0]
        encoded.append(raw[begin:offset])
    return RECORDS.decode_all(encoded)


def corrupt(where: str, what: str, **details: Any) -> DataDamaged:
    return DataDamaged(f"{where} is corrupt: {what}", **details)


def gone(info: SnapshotInfo) -> NotFound:
    return NotFound(f"the snapshot {info.id} no longer exists: a newer one has replaced it")


# Metadata.


def encode_metadata(info: SnapshotInfo, saved_ms: int = 0) -> bytes:
    """Encode the metadata. `read_metadata` uses `format` and `info`; the rest is for operators.

    `saved_ms` is the UTC time at which a backup's state was current. Readers need not know the key.
    """
    value = {
        "format": info.format,
        "id": info.id,
        "cluster_id": info.described.cluster_id,
        "index": info.place.index,
        "term": info.place.term,
        "version": info.described.version,
        "members": sorted(info.place.configuration.ids),
        "kinds": {each.kind: [each.count, each.size_bytes] for each in info.kinds},
        "data_bytes": info.data_bytes,
        "info": INFOS.encode(info).hex(),
    }
    line = json.dumps(value | {"saved_ms": saved_ms} if saved_ms else value).encode()
    return line + b"\n" + _metadata_checksum(line) + b"\n"


def _metadata_checksum(line: bytes) -> bytes:
    return blake2b(line, digest_size=CHECKSUM_BYTES).hexdigest().encode()


def read_metadata(file: BinaryIO, where: str) -> SnapshotInfo:
    """Read the metadata at the start of `file`. Raises DataDamaged and NewerFormat."""
    line = file.readline(MAX_METADATA_BYTES).removesuffix(b"\n")
    checksum = file.readline(2 * CHECKSUM_BYTES + 1)
    if checksum != _metadata_checksum(line) + b"\n":
        raise corrupt(where, "its metadata have a bad checksum")
    try:
        value = json.loads(line)
        version = int(value["format"])
        if version > SNAPSHOT_FORMAT:
            raise NewerFormat(
                f"{where} has format {version}, and this nefia knows up to {SNAPSHOT_FORMAT}",
                hint="Run the newer nefia that wrote it.",
            )
        return INFOS.decode(bytes.fromhex(value["info"]))
    except (LookupError, TypeError, ValueError, RecursionError) as error:
        what = f"its metadata do not decode: {error!r}"
        raise corrupt(where, what, checksum_holds=True) from error


class Encoder:
    """Encodes records one chunk at a time, so that the caller can do other work in between.

    The state keeps changing meanwhile, so the records must come from `Machine.snapshot_records`.
    """

    def __init__(self, records: Records) -> None:
        self._records = iter(records)
        stored = [kind.stored for kind in KINDS.values()]
        stored.sort(key=lambda it: _LISTED_AT.get(it.type_byte, it.type_byte))
        self._counts = {it.kind: 0 for it in stored}
        self._bytes = dict.fromkeys(KINDS, 0)
        self._marks: set[str] = set()

    def next_chunk(self) -> bytes:
        """Return the encoded records of the next chunk, or nothing at the end. It takes 0.5 ms."""
        parts: list[bytes] = []
        size_bytes = 0
        for kind, record in self._records:
            part = encode_record(record)
            parts.append(part)
            self._counts[kind] += 1
            self._bytes[kind] += len(part)
            if kind in _MAY_NEED_MARK and (level := record.level_of_values()):
                self._marks.add(_MARKS[level])
            size_bytes += len(part)
            if size_bytes >= CHUNK_BYTES:
                break
        return b"".join(parts)

    @property
    def kinds(self) -> tuple[KindSize, ...]:
        """The counts and sizes of the records encoded so far."""
        kinds = [KindSize(k, n, self._bytes[k]) for k, n in self._counts.items() if n]
        return (*kinds, *[KindSize(mark, 0, 0) for mark in sorted(self._marks)])


class Sealer:
    """Compresses and checksums chunks for the data file. Use it in a thread."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._number = 0
        self._hasher = data_hasher()

    def seal(self, records: bytes) -> bytes:
        chunk = seal_chunk(self._number, records)
        self._number += 1
        self._hasher.update(chunk)
        self.size_bytes += len(chunk)
        return chunk

    def info(self, described: SnapshotOrigin, kinds: tuple[KindSize, ...]) -> SnapshotInfo:
        return SnapshotInfo(described, kinds, self.size_bytes, self._hasher.digest())
