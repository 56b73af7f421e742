"""Reads the log of format 3 without changing it. This is the only module that needs `lmdb`.

The database `meta` holds the format, the identity, term and vote, the base of the log and the
journal's generation, each under a name. The database `log` holds the entries under their indexes.
Every value is sealed: it starts with a checksum over its key and its body.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain
from pathlib import Path

import lmdb
from attrs import evolve, frozen
from lmdb.verify import VerifyError, verify

from nefia.base.errors import DataDamaged, DiskFailed, OldFormat
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.state import codec
from nefia.storage import files
from nefia.storage.interface import Identity
from nefia.storage.migrations import journal

FORMAT = 3
CHECKSUM_BYTES = 16
INDEX_BYTES = 8

_META: codec.Codec[object] = codec.Codec({1: Identity, 2: HardState, 3: SnapshotMeta})
_LIST_OF_ONE = b"\x91"
"""Put before an encoded entry, it makes the msgpack list that `codec.decode_entries` reads."""
_META_PAGE = struct.Struct("=40xI92xQQ")
"""The page size, the last page and the transaction id in `MDB_meta` of LMDB 0.9."""
_CORRUPTION = (
    VerifyError,
    lmdb.CorruptedError,
    lmdb.IncompatibleError,
    lmdb.InvalidError,
    lmdb.NotFoundError,
    lmdb.PageNotFoundError,
    lmdb.VersionMismatchError,
)


@frozen
class OldLog:
    """The content of a format 3 log. `entries` follow `base`, and each is checked as it is read."""

    identity: Identity
    hard_state: HardState
    base: SnapshotMeta | None
    entries: Iterator[Entry]


@contextmanager
def opened(path: Path, journal_path: Path) -> Iterator[OldLog]:
    """Raises DataDamaged, OldFormat, Undecodable, DiskFailed and OSError, also while reading."""
    try:
        _check_pages(path)
        options = {"subdir": False, "readonly": True, "lock": False, "max_dbs": 2, "lib_version": 0}
        with lmdb.open(os.fspath(path), **options) as environment:  # type: ignore[arg-type]
            meta, log = (environment.open_db(name, create=False) for name in (b"meta", b"log"))
            with environment.begin() as transaction:
                values = {key: _unseal(path, key, each) for key, each in transaction.cursor(meta)}
                records = ((int.from_bytes(key), each) for key, each in transaction.cursor(log))
                yield _log_of(path, journal_path, values, records)
    except _CORRUPTION as error:
        raise _corrupt(path, str(error)) from error
    except codec.Malformed as error:
        raise files.undecodable(f"A record of {path}", error) from error
    except lmdb.MemoryError as error:
        raise MemoryError(str(error)) from error
    except lmdb.Error as error:
        raise DiskFailed(f"{path} cannot be read: {error}", full=False) from error


def _check_pages(path: Path) -> None:
    """Check the file by ordinary reads. LMDB maps and trusts it, so a flaw could end in SIGBUS."""
    if problems := verify(os.fspath(path)):  # type: ignore[no-untyped-call]
        raise _corrupt(path, problems[0])
    with path.open("rb") as file:
        page_bytes, *first = _META_PAGE.unpack(file.read(_META_PAGE.size))
        file.seek(page_bytes)
        _, *second = _META_PAGE.unpack(file.read(_META_PAGE.size))
        size_bytes = file.seek(0, os.SEEK_END)
    if size_bytes < (max(first[0], second[0]) + 1) * page_bytes:
        raise _corrupt(path, "it is truncated")
    # Transactions use the two pages in turn. Otherwise LMDB might pick an outdated one.
    if abs(first[1] - second[1]) > 1:
        raise _corrupt(path, "its meta pages are not of consecutive transactions")


def _log_of(
    path: Path, journal_path: Path, meta: dict[bytes, bytes], records: Iterator[tuple[int, bytes]]
) -> OldLog:
    if (found := int(meta.get(b"format", FORMAT))) != FORMAT:
        raise OldFormat(
            f"{path} has log format {found}, which is older than the first release",
            hint="Nothing was changed. Run nefia snapshot save with the build that wrote it.",
        )
    if missing := {b"format", b"identity", b"generation"} - meta.keys():
        raise _corrupt(path, f"the record {min(missing).decode()} is missing")
    identity = _META.decode(meta[b"identity"])
    hard_state = _META.decode(meta[b"hard_state"]) if b"hard_state" in meta else HardState()
    base = _META.decode(meta[b"snapshot"]) if b"snapshot" in meta else None
    assert isinstance(identity, Identity)
    assert isinstance(hard_state, HardState)
    assert isinstance(base, SnapshotMeta | None)
    first_index = base.index + 1 if base else 1
    # Entries up to the base were deleted a few at a time, so some may be left.
    kept = (record for record in records if record[0] >= first_index)
    newest = journal.read(journal_path, int(meta[b"generation"]))
    return OldLog(identity, hard_state, base, _entries(path, chain(kept, newest), first_index))


def _entries(path: Path, records: Iterator[tuple[int, bytes]], first_index: int) -> Iterator[Entry]:
    """Decode the entries, and mark their commands to be applied by the rules of their release."""
    for due, (index, record) in enumerate(records, first_index):
        if index != due:
            raise _corrupt(path, f"entry {due} is missing")
        [entry] = codec.decode_entries(
            _LIST_OF_ONE + _unseal(path, index.to_bytes(INDEX_BYTES), record, f"entry {index}")
        )
        if isinstance(entry.payload, bytes):
            entry = evolve(entry, payload=codec.FORMAT3_BATCH_BYTE + entry.payload[1:])
        yield entry


def _unseal(path: Path, key: bytes, record: bytes, name: str = "a record") -> bytes:
    checksum, body = record[:CHECKSUM_BYTES], record[CHECKSUM_BYTES:]
    if checksum != blake2b(key + body, digest_size=CHECKSUM_BYTES).digest():
        raise _corrupt(path, f"{name} has a bad checksum")
    return body


def _corrupt(path: Path, what: str) -> DataDamaged:
    return DataDamaged(f"{path} is corrupt: {what}")
