"""Tables of records, with an incremental digest, copy-on-write snapshots and paging.

The digest of a table is the sum, modulo 2^256, of one BLAKE2b hash per record. Records can
therefore be added, changed and removed in any order, and updating the digest costs only the changed
records. The digest detects nodes that diverged by mistake. It does not resist an attacker who
crafts records to match it.

`Table` takes any key. `NumberedTable` is compact, fast and ordered, for the numerous records whose
keys are numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from hashlib import blake2b
from operator import attrgetter
from typing import Generic, Protocol, TypeVar

import attrs
import msgpack
import msgspec
from immutables import Map
from msgspec import Struct

from nefia.base.errors import InvalidArgument
from nefia.state.limits import MAX_ANSWER_BYTES, MAX_PAGE_RECORDS

K = TypeVar("K", bound=Hashable)
R = TypeVar("R", bound=attrs.AttrsInstance | Struct)

DIGEST_BYTES = 32
DIGEST_MODULUS = 1 << (8 * DIGEST_BYTES)

MAX_UNCOUNTED_RECORDS = 256
"""The most changed records that wait to be hashed. Hashing them takes a third of a millisecond.

A larger number would save work when the same records change repeatedly, but would delay more
changes each time.
"""


_fields: dict[type, Callable[[object], object]] = {}


def _fields_of(record: attrs.AttrsInstance) -> object:
    """The values of the fields of an attrs record, in order; of a single field its value."""
    kind = type(record)
    fields = _fields.get(kind)
    if fields is None:
        names = _names_of(kind)
        fields = _fields[kind] = attrgetter(*names) if names else lambda _: None
    return fields(record)


def _names_of(kind: type[attrs.AttrsInstance | Struct]) -> Sequence[str]:
    if issubclass(kind, Struct):  # a part of a command, in a fingerprint
        return kind.__struct_fields__
    return [field.name for field in attrs.fields(kind)]


def _plain(value: attrs.AttrsInstance | int) -> object:
    """What msgpack has no form for: records, and integers beyond 64 bits.

    No valid command makes such an integer, but a digest that raises would stop the node.
    """
    if isinstance(value, int):
        return str(value)
    return type(value).__name__, _fields_of(value)


_pack: Callable[[object], bytes] = msgpack.Packer(
    default=_plain, unicode_errors="surrogatepass"
).pack
"""One packer for all, since making one takes longer than most of what it does."""

_pack_quickly = msgspec.msgpack.Encoder().encode


def canonical(value: object) -> bytes:
    """The one encoding of a value made of records, tuples, dicts in order and scalars.

    Of one thread at a time: that of the event loop.
    """
    return _pack(value)


def canonical_plain(value: object) -> bytes:
    """As `canonical`, in half the time, for a value without records."""
    try:
        return _pack_quickly(value)
    except (OverflowError, UnicodeEncodeError):
        return canonical(value)


def sum_of(records: Iterable[attrs.AttrsInstance | Struct | None]) -> int:
    """Return the sum of the hashes of records of one class. None stands for no record.

    Each hash covers the class's name and the record, so renaming a record class changes the digest.
    Copying a hasher that has the name already is a third faster than starting a new one.
    """
    present = [record for record in records if record is not None]
    if not present:
        return 0
    begun = blake2b(type(present[0]).__name__.encode(), digest_size=DIGEST_BYTES)
    total = 0
    for record in present:
        try:
            encoded = _pack_quickly(record)
        except (OverflowError, UnicodeEncodeError):
            encoded = canonical(record)
        hasher = begun.copy()
        hasher.update(encoded)
        total += int.from_bytes(hasher.digest())
    return total


class Counted(Generic[K, R]):
    """The base of both tables: it maintains the sum of the records' hashes."""

    def __init__(self) -> None:
        self.observe: Callable[[R | None, R | None], object] | None = None
        """If set, it is called with the old and the new record of each change. None is no
        record.
        """
        self._sum = 0
        self._uncounted: dict[K, R | None] = {}
        """For each changed key, the record that `_sum` still includes; None if the key is new."""

    def all_of(self, keys: Iterable[K]) -> Iterable[R | None]:
        """Return the records of these keys, with None for each missing one."""
        raise NotImplementedError

    def digest(self) -> int:
        if changed := self._uncounted:
            self._sum += sum_of(self.all_of(changed)) - sum_of(changed.values())
            changed.clear()
        self._sum %= DIGEST_MODULUS
        return self._sum


class Table(Counted[K, R]):
    """A table in a persistent map, so a reference to `records` is a snapshot.

    Its iteration order differs between processes.
    """

    def __init__(self, records: Iterable[tuple[K, R]] = ()) -> None:
        super().__init__()
        self.records: Map[K, R] = Map(records)
        self._sum = sum_of(self.records.values())

    def all_of(self, keys: Iterable[K]) -> Iterable[R | None]:
        return map(self.records.get, keys)

    def put(self, key: K, record: R) -> None:
        before = self.records.get(key)
        self._uncounted.setdefault(key, before)
        self.records = self.records.set(key, record)
        if self.observe is not None:
            self.observe(before, record)
        if len(self._uncounted) > MAX_UNCOUNTED_RECORDS:
            self.digest()

    def remove(self, key: K) -> R:
        """Remove and return the record of `key`, which must exist."""
        record = self.records[key]
        if self._uncounted.setdefault(key, record) is None:
            del self._uncounted[key]
        self.records = self.records.delete(key)
        if self.observe is not None:
            self.observe(record, None)
        if len(self._uncounted) > MAX_UNCOUNTED_RECORDS:
            self.digest()
        return record


BLOCK_SHIFT = 8
BLOCK_SIZE = 1 << BLOCK_SHIFT
BLOCK_MASK = BLOCK_SIZE - 1
_NOTHING = [None] * BLOCK_SIZE


class Snapshot(Generic[R]):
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


class Numbered(Counted[int, R]):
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
        self._sum = sum([sum_of(block) for block in self._blocks.values()])

    def __len__(self) -> int:
        return self._count

    def get(self, key: int) -> R | None:
        block = self._blocks.get(key >> BLOCK_SHIFT)
        return None if block is None else block[key & BLOCK_MASK]

    def all_of(self, keys: Iterable[int]) -> Iterable[R | None]:
        blocks = self._blocks
        return [blocks.get(key >> BLOCK_SHIFT, _NOTHING)[key & BLOCK_MASK] for key in keys]

    def __getitem__(self, number: int) -> R:
        """Return the record of `number`, which must exist."""
        record = self._blocks[number >> BLOCK_SHIFT][number & BLOCK_MASK]
        assert record is not None, number
        return record

    def put(self, number: int, record: R, before: R | None) -> None:
        """Store `record`. `before` is the record that it replaces, or None."""
        uncounted = self._uncounted
        uncounted.setdefault(number, before)
        self._own_block(number)[number & BLOCK_MASK] = record
        if before is None:
            self._count += 1
        if self.observe is not None:
            self.observe(before, record)
        if len(uncounted) > MAX_UNCOUNTED_RECORDS:
            self.digest()

    def extend(self, first: int, records: Sequence[R]) -> None:
        """Add new records with consecutive numbers, starting at `first`."""
        uncounted, block = self._uncounted, self._own_block(first)
        for number, record in enumerate(records, first):
            position = number & BLOCK_MASK
            if not position:
                block = self._own_block(number)
            block[position] = record
            uncounted[number] = None
        self._count += len(records)
        if self.observe is not None:
            for record in records:
                self.observe(None, record)
        if len(self._uncounted) > MAX_UNCOUNTED_RECORDS:
            self.digest()

    def remove(self, number: int) -> R:
        """Remove and return the record of `number`, which must exist."""
        record = self[number]
        if self._uncounted.setdefault(number, record) is None:
            del self._uncounted[number]
        block = self._own_block(number)
        block[number & BLOCK_MASK] = None
        if block[-1] is None and not any(block):  # A block's last record usually goes last.
            del self._blocks[number >> BLOCK_SHIFT]
        self._count -= 1
        if self.observe is not None:
            self.observe(record, None)
        if len(self._uncounted) > MAX_UNCOUNTED_RECORDS:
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


S = TypeVar("S", bound=_Sized)


def page_of(records: Iterable[S], limit: int) -> tuple[tuple[S, ...], bool]:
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
