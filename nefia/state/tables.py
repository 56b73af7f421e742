"""Tables of records, with an incremental digest, copy-on-write snapshots and paging.

The digest of a table is the sum, modulo 2^256, of one BLAKE2b hash per record. Records can
therefore be added, changed and removed in any order, and updating the digest costs only the changed
records. The digest detects nodes that diverged by mistake. It does not resist an attacker who
crafts records to match it.

`Table` takes any key. `NumberedTable` is compact, fast and ordered, for the numerous records whose
keys are numbers. `SortedTable` is ordered by text, and its changes cost the same at any size.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain
from typing import Any, Protocol, cast

import attrs
import msgspec
from msgspec import Struct
from sortedcontainers import SortedList

from nefia.base.errors import InvalidArgument
from nefia.state.levels import packer
from nefia.state.limits import MAX_ANSWER_BYTES, MAX_PAGE_RECORDS
from nefia.state.persistent_map import PersistentMap
from nefia.state.records import TunnelRecord

DIGEST_BYTES = 32
DIGEST_MODULUS = 1 << (8 * DIGEST_BYTES)

MAX_UNHASHED_RECORDS = 256
"""The most changed records that wait to be hashed. Hashing them takes a third of a millisecond.

A larger number would save work when the same records change repeatedly, but would delay more
changes each time.
"""
MANY_RECORDS = 32
"""This many new records are hashed at once, which spares looking them up again."""


_pack = msgspec.msgpack.Encoder().encode


def canonical(value: object) -> bytes:
    """Return the encoding that is hashed for a value made of records, tuples, dicts and scalars."""
    return _pack(_plain(value))


def canonical_plain(value: object) -> bytes:
    """Return `canonical(value)` quickly, for a value without records."""
    try:
        return _pack(value)
    except OverflowError, UnicodeEncodeError:
        return canonical(value)


def _plain(value: object) -> object:
    """Replace records by their name and fields, and values that msgspec refuses by substitutes.

    No valid command has an integer beyond 64 bits or a lone surrogate, but a digest that raises an
    exception would stop the node.
    """
    match value:
        case int() if not -(2**63) <= value < 2**64:
            return str(value)
        case str() if not value.isascii():
            data = value.encode(errors="surrogatepass")
            string_header = _pack(" " * len(data))[: -len(data)]
            return msgspec.Raw(string_header + data)
        case tuple() | list():
            return [_plain(item) for item in value]
        case dict():
            return _raw_map(value)
        case Struct():
            fields = msgspec.structs.astuple(value)
        case _ if attrs.has(type(value)):
            fields = attrs.astuple(cast(attrs.AttrsInstance, value), recurse=False)
        case _:
            return value
    return type(value).__name__, _plain(fields[0] if len(fields) == 1 else fields or None)


def _raw_map(value: dict[object, object]) -> msgspec.Raw:
    """Encode a map by hand, because the substitutes are not hashable and so cannot be keys."""
    count = len(value)
    header = bytes([0x80 + count]) if count < 16 else b"\xde" + count.to_bytes(2)
    return msgspec.Raw(header + b"".join(map(canonical, chain.from_iterable(value.items()))))


def hash_sum(records: Iterable[attrs.AttrsInstance | Struct | None]) -> int:
    """Return the sum of the hashes of records of one class. None stands for no record.

    Each hash covers the class's name and the record, so renaming a record class changes the digest.
    Copying a hasher that has the name already is a third faster than starting a new one.
    """
    present = [record for record in records if record is not None]
    if not present:
        return 0
    begun = blake2b(type(present[0]).__name__.encode(), digest_size=DIGEST_BYTES)
    total = 0
    pack = packer(type(present[0]))
    for record in present:
        try:
            encoded = pack(record)
        except OverflowError, UnicodeEncodeError:
            encoded = canonical(record)
        hasher = begun.copy()
        hasher.update(encoded)
        total += int.from_bytes(hasher.digest())
    return total


class DigestedTable[K: Hashable, R: attrs.AttrsInstance | Struct]:
    """The base of all tables: it maintains the sum of the records' hashes."""

    def __init__(self) -> None:
        self.observe: Callable[[R | None, R | None], object] | None = None
        """If set, it is called with the old and the new record of each change. None is no
        record.
        """
        self._sum = 0
        self._unhashed: dict[K, R | None] = {}
        """For each changed key, the record that `_sum` still includes; None if the key is new."""

    def get_many(self, keys: Iterable[K]) -> Iterable[R | None]:
        """Return the records of these keys, with None for each missing one."""
        raise NotImplementedError

    def digest(self) -> int:
        if changed := self._unhashed:
            self._sum += hash_sum(self.get_many(changed)) - hash_sum(changed.values())
            changed.clear()
        self._sum %= DIGEST_MODULUS
        return self._sum


class Table[K: Hashable, R: attrs.AttrsInstance | Struct](DigestedTable[K, R]):
    """A table in a persistent map, so a reference to `records` is a snapshot.

    Its iteration order differs between processes.
    """

    def __init__(self, records: Iterable[tuple[K, R]] = ()) -> None:
        super().__init__()
        self.records = PersistentMap(records)
        self._sum = hash_sum(self.records.values())

    def get_many(self, keys: Iterable[K]) -> Iterable[R | None]:
        return map(self.records.get, keys)

    def put(self, key: K, record: R) -> None:
        before = self.records.get(key)
        self._unhashed.setdefault(key, before)
        self.records = self.records.set(key, record)
        if self.observe is not None:
            self.observe(before, record)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()

    def remove(self, key: K) -> R:
        """Remove and return the record of `key`, which must exist."""
        record = self.records[key]
        if self._unhashed.setdefault(key, record) is None:
            del self._unhashed[key]
        self.records = self.records.delete(key)
        if self.observe is not None:
            self.observe(record, None)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()
        return record

    def snapshot(self) -> Iterator[R]:
        """Return the current records by their keys. Later changes do not affect the iterator."""
        records: Any = self.records
        return map(records.__getitem__, sorted(records))


class KeyedTable[T: TunnelRecord](Table[Any, T]):
    """A table of the records of the class `kind`, by the key that it declares."""

    def __init__(self, kind: type[T]) -> None:
        super().__init__()
        self.kind = kind

    def store(self, record: T) -> None:
        self.put(record.stored.key_of(record), record)


class SortedTable[R: attrs.AttrsInstance | Struct](DigestedTable[str, R]):
    """A table in a plain dict, with its keys in order.

    A change of a `Table` copies a part of it, which grows with the table. Here a change copies
    nothing, and a snapshot copies the references instead.
    """

    def __init__(self, records: Iterable[tuple[str, R]] = ()) -> None:
        super().__init__()
        self.records = dict(records)
        self.keys: SortedList[str] = SortedList(self.records)
        self._sum = hash_sum(self.records.values())

    def get_many(self, keys: Iterable[str]) -> Iterable[R | None]:
        return map(self.records.get, keys)

    def put(self, key: str, record: R) -> None:
        before = self.records.get(key)
        self._unhashed.setdefault(key, before)
        self.records[key] = record
        if before is None:
            self.keys.add(key)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()

    def remove(self, key: str) -> None:
        """Remove the record of `key`, which must exist."""
        self._unhashed.setdefault(key, self.records.pop(key))
        self.keys.remove(key)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()

    def snapshot(self) -> Iterator[R]:
        """Return the current records in order. Later changes do not affect the iterator."""
        return map(self.records.copy().__getitem__, list(self.keys))


BLOCK_SHIFT = 8
BLOCK_SIZE = 1 << BLOCK_SHIFT
BLOCK_MASK = BLOCK_SIZE - 1
_NOTHING = [None] * BLOCK_SIZE


class Snapshot[R: attrs.AttrsInstance | Struct]:
    """The records of a `NumberedTable` at one moment. Iteration is in the order of numbers."""

    def __init__(self, blocks: dict[int, list[R | None]]) -> None:
        self._blocks = blocks

    def __iter__(self) -> Iterator[R]:
        for key in sorted(self._blocks):
            for record in self._blocks[key]:
                if record is not None:
                    yield record

    def get(self, number: int) -> R | None:
        block = self._blocks.get(number >> BLOCK_SHIFT)
        return None if block is None else block[number & BLOCK_MASK]


class NumberedTable[R: attrs.AttrsInstance | Struct](DigestedTable[int, R]):
    """A table of records by a non-negative number, stored in blocks.

    A snapshot marks all blocks as shared, and a shared block is copied before its first change. A
    snapshot therefore costs one step per block, and a change copies at most one block, however many
    records there are.
    """

    def __init__(self, records: Iterable[tuple[int, R]] = ()) -> None:
        super().__init__()
        self._blocks: dict[int, list[R | None]] = {}
        self._shared: set[int] = set()
        self._count = 0
        for number, record in records:
            self._own_block(number)[number & BLOCK_MASK] = record
            self._count += 1
        self._sum = sum([hash_sum(block) for block in self._blocks.values()])

    def __len__(self) -> int:
        return self._count

    @property
    def blocks(self) -> int:
        """The number of blocks that have a record."""
        return len(self._blocks)

    def get(self, key: int) -> R | None:
        block = self._blocks.get(key >> BLOCK_SHIFT)
        return None if block is None else block[key & BLOCK_MASK]

    def get_many(self, keys: Iterable[int]) -> Iterable[R | None]:
        blocks = self._blocks
        return [blocks.get(key >> BLOCK_SHIFT, _NOTHING)[key & BLOCK_MASK] for key in keys]

    def __getitem__(self, number: int) -> R:
        """Return the record of `number`, which must exist."""
        record = self._blocks[number >> BLOCK_SHIFT][number & BLOCK_MASK]
        assert record is not None, number
        return record

    def put(self, number: int, record: R, before: R | None) -> None:
        """Store `record`. `before` is the record that it replaces, or None."""
        unhashed = self._unhashed
        unhashed.setdefault(number, before)
        self._own_block(number)[number & BLOCK_MASK] = record
        if before is None:
            self._count += 1
        if self.observe is not None:
            self.observe(before, record)
        if len(unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()

    def extend(self, first: int, records: Sequence[R]) -> None:
        """Add new records with consecutive numbers, starting at `first`."""
        done = 0
        while done < len(records):
            start = (first + done) & BLOCK_MASK
            part = records[done : done + BLOCK_SIZE - start]
            self._own_block(first + done)[start : start + len(part)] = part
            done += len(part)
        if done >= MANY_RECORDS:
            self._sum += hash_sum(records)
        else:
            self._unhashed.update(dict.fromkeys(range(first, first + done)))
        self._count += len(records)
        if self.observe is not None:
            for record in records:
                self.observe(None, record)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()

    def remove(self, number: int) -> R:
        """Remove and return the record of `number`, which must exist."""
        record = self[number]
        if self._unhashed.setdefault(number, record) is None:
            del self._unhashed[number]
        block = self._own_block(number)
        block[number & BLOCK_MASK] = None
        if block[-1] is None and not any(block):  # A block's last record usually goes last.
            del self._blocks[number >> BLOCK_SHIFT]
        self._count -= 1
        if self.observe is not None:
            self.observe(record, None)
        if len(self._unhashed) > MAX_UNHASHED_RECORDS:
            self.digest()
        return record

    def snapshot(self) -> Snapshot[R]:
        """Return a view of the current records that later changes do not affect."""
        self._shared = set(self._blocks)
        return Snapshot(self._blocks.copy())

    def _own_block(self, number: int) -> list[R | None]:
        """Return the block of `number`, after copying it if a snapshot shares it."""
        key = number >> BLOCK_SHIFT
        block = self._blocks.get(key)
        if block is None:
            block = self._blocks[key] = [None] * BLOCK_SIZE
            self._shared.discard(key)
        elif key in self._shared:
            block = self._blocks[key] = block.copy()
            self._shared.discard(key)
        return block


class _Sized(Protocol):
    @property
    def answer_bytes(self) -> int: ...


def page_of[S: _Sized](records: Iterable[S], limit: int) -> tuple[tuple[S, ...], bool]:
    """Return the first page of `records`, and whether more follow.

    A page has at most `limit` records. It ends early at MAX_ANSWER_BYTES, but always includes the
    first record. Raises InvalidArgument unless `limit` is from 1 to MAX_PAGE_RECORDS.
    """
    if not 1 <= limit <= MAX_PAGE_RECORDS:
        raise InvalidArgument(f'"limit" must be from 1 to {MAX_PAGE_RECORDS}, not {limit}.')
    page: list[S] = []
    page_bytes = 0
    for record in records:
        page_bytes += record.answer_bytes
        if len(page) == limit or (page and page_bytes > MAX_ANSWER_BYTES):
            return tuple(page), True
        page.append(record)
    return tuple(page), False
