"""Stores the spent keys (`keys`) in 38 bytes each, where a record for each took 340.

The keys of a queue lie in *blocks*, like the leaves of a B-tree. Each block has one range of the
keys' digests, and is split in half when it is full. So a lookup searches one string of a few KB.
Within a block the keys are in the order of their expiry, and so expire from its front. A block
goes with its last key, and its range then belongs to the block before it.
"""

from collections import Counter
from collections.abc import Iterator
from sys import intern
from typing import NamedTuple, Self

from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.limits import MAX_EXPIRIES_PER_APPLY
from nefia.state.records import KEYS_IN_BLOCK, PACKED_KEY_BYTES, SpentKeyBlock
from nefia.state.tables import SortedTable

_EXPIRY = slice(0, 6)
_DIGEST = slice(6, 16)
_NUMBER = slice(16, 24)
_CONTENT = slice(24, PACKED_KEY_BYTES)
_AFTER_ALL_DIGESTS = "~"


class PackedKey(NamedTuple):
    expires_ms: int
    digest: bytes
    number: int
    """The number of the key's task."""
    content: bytes
    """As in `SpentKey`."""

    @classmethod
    def decode(cls, packed: bytes) -> Self:
        number = int.from_bytes(packed[_NUMBER])
        return cls(int.from_bytes(packed[_EXPIRY]), packed[_DIGEST], number, packed[_CONTENT])

    def encode(self) -> bytes:
        return self.expires_ms.to_bytes(6) + self.digest + self.number.to_bytes(8) + self.content


class PackedKeys:
    """Only `table` is replicated."""

    def __init__(self) -> None:
        self.table: SortedTable[SpentKeyBlock] = SortedTable()
        self.by_queue: Counter[str] = Counter()
        """The number of keys of each queue that has any."""
        self.footprint_bytes = 0
        self._by_expiry: SortedList[tuple[int, str]] = SortedList()
        """The time at which each block's first key expires, and the block's name."""

    def find(self, queue: str, digest: bytes) -> PackedKey | None:
        """Return the key with this digest, even if it has expired."""
        block = self._block_for(queue, digest)
        start = None if block is None else _position(block.keys, digest)
        if block is None or start is None:
            return None
        return PackedKey.decode(block.keys[start : start + PACKED_KEY_BYTES])

    def add(self, queue: str, key: PackedKey) -> None:
        block = self._block_for(queue, key.digest) or SpentKeyBlock(queue, b"", b"")
        keys = block.keys
        if (overdue := _position(keys, key.digest)) is not None:
            keys = keys[:overdue] + keys[overdue + PACKED_KEY_BYTES :]
        packed = key.encode()
        start = len(keys)
        while start and keys[start - PACKED_KEY_BYTES : start] > packed:  # Mostly it comes last.
            start -= PACKED_KEY_BYTES
        keys = keys[:start] + packed + keys[start:]
        if len(keys) <= KEYS_IN_BLOCK * PACKED_KEY_BYTES:
            self.store(SpentKeyBlock(queue, block.first, keys))
        else:
            self._split(queue, block.first, [*_each_of(keys)])

    def _split(self, queue: str, first: bytes, keys: list[bytes]) -> None:
        middle = sorted(each[_DIGEST] for each in keys)[len(keys) // 2]
        lower = b"".join([each for each in keys if each[_DIGEST] < middle])
        upper = b"".join([each for each in keys if each[_DIGEST] >= middle])
        self.store(SpentKeyBlock(queue, first, lower))
        self.store(SpentKeyBlock(queue, middle, upper))

    def store(self, block: SpentKeyBlock) -> None:
        """Store a block in place of the one with its range. An empty block only removes that."""
        name = _name_of(block.queue, block.first)
        if former := self.table.records.get(name):
            self._count(former, -1)
            self._by_expiry.remove((_first_expiry_ms(former), name))
        if block.keys:
            block = SpentKeyBlock(intern(block.queue), block.first, block.keys)
            self.table.put(name, block)
            self._count(block, 1)
            self._by_expiry.add((_first_expiry_ms(block), name))
        elif former:
            self.table.remove(name)

    def remove_some(self, queue: str, most: int) -> int:
        """Remove blocks of a queue, or with "" of any, until so many keys are gone. Count those."""
        removed = 0
        while removed < most and (name := next(self._names_in(queue), None)):
            block = self.table.records[name]
            removed += len(block.keys) // PACKED_KEY_BYTES
            self.store(SpentKeyBlock(block.queue, block.first, b""))
        return removed

    @property
    def next_expiry_ms(self) -> int | None:
        return self._by_expiry[0][0] if self._by_expiry else None

    def is_overdue(self, position: int, now: int) -> bool:
        """Tell whether more than `position` blocks have a key that has expired."""
        return len(self._by_expiry) > position and self._by_expiry[position][0] <= now

    def expire(self, now: int) -> bool:
        """Remove the expired keys of a bounded number of blocks. Returns True if none are left."""
        for _ in range(MAX_EXPIRIES_PER_APPLY):
            if not self.is_overdue(0, now):
                return True
            block = self.table.records[self._by_expiry[0][1]]
            keys = block.keys
            while keys and int.from_bytes(keys[_EXPIRY]) <= now:
                keys = keys[PACKED_KEY_BYTES:]
            self.store(SpentKeyBlock(block.queue, block.first, keys))
        return False

    def _block_for(self, queue: str, digest: bytes) -> SpentKeyBlock | None:
        names = self.table.keys.irange(_name_of(queue, b""), _name_of(queue, digest), reverse=True)
        name = next(names, None)
        return None if name is None else self.table.records[name]

    def _names_in(self, queue: str) -> Iterator[str]:
        if not queue:
            return iter(self.table.keys)
        lowest = _name_of(queue, b"")
        return self.table.keys.irange(lowest, lowest + _AFTER_ALL_DIGESTS)

    def _count(self, block: SpentKeyBlock, sign: int) -> None:
        count = len(block.keys) // PACKED_KEY_BYTES
        name_bytes = footprint.weighted(footprint.of_text(block.queue))
        block_bytes = footprint.KEY_BLOCK_BYTES + name_bytes
        self.footprint_bytes += sign * (block_bytes + count * footprint.PACKED_KEY_BYTES)
        self.by_queue[block.queue] += sign * count
        if not self.by_queue[block.queue]:
            del self.by_queue[block.queue]


def _name_of(queue: str, first: bytes) -> str:
    return f"{queue}\0{first.hex()}"


def _first_expiry_ms(block: SpentKeyBlock) -> int:
    return int.from_bytes(block.keys[_EXPIRY])


def _each_of(keys: bytes) -> Iterator[bytes]:
    for start in range(0, len(keys), PACKED_KEY_BYTES):
        yield keys[start : start + PACKED_KEY_BYTES]


def _position(keys: bytes, digest: bytes) -> int | None:
    """Return where the key with this digest begins."""
    found = keys.find(digest)
    while found >= 0 and found % PACKED_KEY_BYTES != _DIGEST.start:
        found = keys.find(digest, found + 1)
    return None if found < 0 else found - _DIGEST.start
