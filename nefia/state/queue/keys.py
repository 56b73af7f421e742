"""Refuses a push whose key stands for another task, and remembers the keys of evicted tasks.

An invoice is pushed with the key `invoice-7`, and by mistake the next invoice too. If the second
push were answered with the first task, its work would be lost without an error.

A key is held for a day, but its task may be evicted after a minute (`finished`). The key is then
*spent*: the state keeps the task's number, and digests in place of the key, the host and the
payload.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable
from hashlib import blake2b
from itertools import islice
from operator import itemgetter
from sys import intern
from typing import TypeAlias

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.api.queue import KEY_IS_TAKEN
from nefia.state import footprint
from nefia.state.commands import DEFAULT_QUEUE, NewTask, PushPeriod, PushTasks
from nefia.state.limits import MAX_EXPIRIES_PER_APPLY
from nefia.state.records import Refusal, SpentKey, Task
from nefia.state.tables import SortedTable, canonical_plain

Holder: TypeAlias = Task | SpentKey
"""What holds a key."""

_QUEUE_DIGEST_BYTES = 6
_KEY_DIGEST_BYTES = 10
_HOST_DIGEST_BYTES = 6
_PAYLOAD_DIGEST_BYTES = 8
_LAST_NAME = "~"
"""It sorts after every name of a spent key."""


def conflict(push: PushTasks, holder_of: Callable[[str, str], Holder | None]) -> Refusal | None:
    """Return the refusal of the whole push, or None if each of its keys stands for one task.

    `holder_of` returns what holds a key in a queue.
    """
    pushed: dict[tuple[str, str], NewTask] = {}
    for new in push.tasks:
        if not new.key:
            continue
        name = new.queue or DEFAULT_QUEUE, new.key
        holder = holder_of(*name)
        first = holder or pushed.setdefault(name, new)
        if difference := _difference(push, first, new):
            other = f"Task {holder.number}" if holder else "An earlier task of this push"
            return Refusal(
                "conflict",
                f'{other} has the key "{new.key}" and another {difference}. {KEY_IS_TAKEN}',
            )
    return None


def _difference(push: PushTasks, first: Holder | NewTask, new: NewTask) -> str:
    if not _has_host(first, new.host):
        return "host"
    if isinstance(push, PushPeriod):
        return ""  # Each node's timer pushes the period's task, perhaps with its own timestamp.
    return "" if _has_payload(first, new.payload) else "payload"


def _has_host(first: Holder | NewTask, host: str) -> bool:
    if isinstance(first, SpentKey):
        return first.content.startswith(_digest(host, _HOST_DIGEST_BYTES))
    return first.host == host


def _has_payload(first: Holder | NewTask, payload: bytes) -> bool:
    if isinstance(first, SpentKey):
        return first.content.endswith(_digest(_value(payload), _PAYLOAD_DIGEST_BYTES))
    return first.payload == payload or _value(first.payload) == _value(payload)


def _sorted_members(members: list[tuple[str, object]]) -> dict[str, object]:
    return dict(sorted(members, key=itemgetter(0)))


_decoder = json.JSONDecoder(
    parse_int=str.encode, parse_float=str.encode, object_pairs_hook=_sorted_members
)


def _value(payload: bytes) -> object:
    """Decode a payload, so that the order of an object's members does not count.

    Numbers stay bytes: the limit on an int's digits can differ between nodes, and in Python
    `1 == True`.
    """
    return _decoder.decode(payload.decode(errors="surrogatepass"))


def _digest(value: object, size_bytes: int) -> bytes:
    return blake2b(canonical_plain(value), digest_size=size_bytes).digest()


def _prefix_of(queue: str) -> str:
    return _digest(queue, _QUEUE_DIGEST_BYTES).hex()


def _name_of(queue: str, key: str) -> str:
    """The names of one queue's keys have the same beginning, by which they are removed."""
    return _prefix_of(queue) + _digest((queue, key), _KEY_DIGEST_BYTES).hex()


class SpentKeys:
    """The keys of evicted tasks. Only `table` is replicated."""

    def __init__(self, keys: Iterable[SpentKey] = ()) -> None:
        self.table: SortedTable[SpentKey] = SortedTable()
        self.by_queue: Counter[str] = Counter()
        """The number of keys of each queue that has any."""
        self._by_expiry: SortedList[SpentKey] = SortedList()
        for key in keys:
            self.store(key)

    @property
    def footprint_bytes(self) -> int:
        keys_bytes = footprint.SPENT_KEY_BYTES * len(self.table.records)
        return keys_bytes + footprint.SPENT_QUEUE_BYTES * len(self.by_queue)

    def bytes_of(self, queue: str) -> int:
        return footprint.SPENT_KEY_BYTES * self.by_queue[queue]

    def find(self, queue: str, key: str, now: int) -> SpentKey | None:
        if queue not in self.by_queue:
            return None
        found = self.table.records.get(_name_of(queue, key))
        return found if found and found.expires_ms > now else None

    def spend(self, task: Task, expires_ms: int) -> None:
        """Keep the key of a task that is evicted."""
        host = _digest(task.host, _HOST_DIGEST_BYTES)
        payload = _digest(_value(task.payload), _PAYLOAD_DIGEST_BYTES)
        name = _name_of(task.queue, task.key)
        self.store(SpentKey(expires_ms, name, task.queue, task.number, host + payload))

    def store(self, key: SpentKey) -> None:
        if overdue := self.table.records.get(key.name):
            self._remove(overdue)
        key = replace(key, queue=intern(key.queue))
        self.table.put(key.name, key)
        self.by_queue[key.queue] += 1
        self._by_expiry.add(key)

    def count(self, queue: str) -> int:
        """Return the number of the keys of a queue, or with "" of all."""
        return self.by_queue[queue] if queue else len(self.table.records)

    def remove_some(self, queue: str, most: int) -> int:
        """Remove keys of a queue, or with "" of any. Return how many."""
        prefix = _prefix_of(queue) if queue else ""
        names = list(islice(self.table.keys.irange(prefix, prefix + _LAST_NAME), most))
        for name in names:
            self._remove(self.table.records[name])
        return len(names)

    @property
    def next_expiry_ms(self) -> int | None:
        return self._by_expiry[0].expires_ms if self._by_expiry else None

    def is_overdue(self, position: int, now: int) -> bool:
        """Tell whether more than `position` keys have expired."""
        return len(self._by_expiry) > position and self._by_expiry[position].expires_ms <= now

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired keys. Returns True if none are left overdue."""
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
