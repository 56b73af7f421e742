"""The spent keys of feature level 12, which have a record each (`queue.keys`).

They are not converted when the level rises, since the last of them expires a day later.
"""

from collections import Counter
from hashlib import blake2b
from itertools import islice
from sys import intern

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.state.limits import MAX_EXPIRIES_PER_APPLY
from nefia.state.queue.packed_keys import PackedKey
from nefia.state.records import SpentKey
from nefia.state.tables import SortedTable, canonical_plain

_QUEUE_DIGEST_BYTES = 6
_LAST_NAME = "~"
"""It sorts after every name of a spent key."""


def _prefix_of(queue: str) -> str:
    """The names of one queue's keys have the same beginning, by which they are removed."""
    return blake2b(canonical_plain(queue), digest_size=_QUEUE_DIGEST_BYTES).hexdigest()


class SingleKeys:
    """It has the methods of `PackedKeys`. Only `table` is replicated."""

    def __init__(self) -> None:
        self.table: SortedTable[SpentKey] = SortedTable()
        self.by_queue: Counter[str] = Counter()
        self._by_expiry: SortedList[SpentKey] = SortedList()

    def find(self, queue: str, digest: bytes) -> SpentKey | None:
        return self.table.records.get(_prefix_of(queue) + digest.hex())

    def add(self, queue: str, key: PackedKey) -> None:
        name = _prefix_of(queue) + key.digest.hex()
        self.store(SpentKey(key.expires_ms, name, queue, key.number, key.content))

    def store(self, key: SpentKey) -> None:
        if overdue := self.table.records.get(key.name):
            self._remove(overdue)
        key = replace(key, queue=intern(key.queue))
        self.table.put(key.name, key)
        self.by_queue[key.queue] += 1
        self._by_expiry.add(key)

    def remove_some(self, queue: str, most: int) -> int:
        prefix = _prefix_of(queue) if queue else ""
        names = list(islice(self.table.keys.irange(prefix, prefix + _LAST_NAME), most))
        for name in names:
            self._remove(self.table.records[name])
        return len(names)

    @property
    def next_expiry_ms(self) -> int | None:
        return self._by_expiry[0].expires_ms if self._by_expiry else None

    def is_overdue(self, position: int, now: int) -> bool:
        return len(self._by_expiry) > position and self._by_expiry[position].expires_ms <= now

    def expire(self, now: int) -> bool:
        for _ in range(MAX_EXPIRIES_PER_APPLY):
            if not self.is_overdue(0, now):
                return True
            self._remove(self._by_expiry[0])
        return False

    def _remove(self, key: SpentKey) -> None:
        self.table.remove(key.name)
        self._by_expiry.remove(key)
        self.by_queue[key.queue] -= 1
        if not self.by_queue[key.queue]:
            del self.by_queue[key.queue]
