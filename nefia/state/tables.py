"""Records by their keys: with a digest of them all, snapshots that are references, and pages.

The digest of a table is the sum modulo 2^256 of one BLAKE2b per record, so that records can come,
change and go in any order, and it costs only what has changed since it was last asked for. It finds
nodes that have diverged by mistake; it is no defence against anyone who makes up records to match.

`Table` is for any key. `Numbered` is for the many, whose keys are numbers: small, quick, in order.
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
"""Changed records that wait for the digest: a third of a millisecond of hashing, at a time.

More would be hashed less often where the same ones change again and again, and hold up more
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
    """Of the hashes of records, all of one kind; None is no record.

    A hash is over the name of the kind and the record. It goes on from a copy of one that has begun
    with the name, and that is a third quicker than to begin each.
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
    """Records of one kind by their key, and the sum of their hashes.

    Whoever changes a record notes in `_uncounted` what the sum has of it: nothing for a new one.
    `observe(old, new)` is called with each change, if anybody has set it; None is no record.
    """

    def __init__(self) -> None:
        self.observe: Callable[[R | None, R | None], object] | None = None
        self._sum = 0
        self._uncounted: dict[K, R | None] = {}

    def all_of(self, keys: Iterable[K]) -> Iterable[R | None]:
        """The records of these keys, None where there is none."""
        raise NotImplementedError

    def digest(self) -> int:
        if changed := self._uncounted:
            self._sum += sum_of(self.all_of(changed)) - sum_of(changed.values())
            changed.clear()
        self._sum %= DIGEST_MODULUS
        return self._sum


class Table(Counted[K, R]):
    """A persistent map: `records` may be kept by anyone as a snapshot.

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
        """Take out the record of `key`, which must be there, and return it."""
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
    """The records of a `Numbered` at one moment. Iterates in the order of the numbers."""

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
    """The records of one kind by their number, from 0 on, in blocks; `len`: how many there are.

    A snapshot takes the blocks as they are and marks them as shared; a shared block is copied
    before it is first changed. So taking one costs a step for each block, and a change never costs
    more than one block, however many records there are.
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
        """The record of a number that has one."""
        record = self._blocks[number >> BLOCK_SHIFT][number & BLOCK_MASK]
        assert record is not None, number
        return record

    def put(self, number: int, record: R, before: R | None) -> None:
        """`before` is the record that it takes the place of, if there is one."""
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
        """`records` are new, and their numbers follow one another from `first` on."""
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
        """Take out the record of `number`, which must be there, and return it."""
        record = self[number]
        if self._uncounted.setdefault(number, record) is None:
            del self._uncounted[number]
        block = self._own_block(number)
        block[number & BLOCK_MASK] = None
        if block[-1] is None and not any(block):  # mostly the last of a block is the last to go
            del self._blocks[number >> BLOCK_SHIFT]
        self._count -= 1
        if self.observe is not None:
            self.observe(record, None)
        if len(self._uncounted) > MAX_UNCOUNTED_RECORDS:
            self.digest()
        return record

    def snapshot(self) -> Snapshot[R]:
        """The records as they are now, however they change."""
        self._shared = set(self._blocks)
        return Snapshot(self._blocks.copy())

    def _own_block(self, number: int) -> list[R | None]:
        """The block of `number`, in no snapshot."""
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
    """The first records, at most `limit` and at least one if there is any; whether more follow.

    Raises InvalidArgument for a limit that is not from 1 to MAX_PAGE_RECORDS.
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
