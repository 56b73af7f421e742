"""Refuses a push whose key stands for another task, and remembers the keys of evicted tasks.

An invoice is pushed with the key `invoice-7`, and by mistake the next invoice too. If the second
push were answered with the first task, its work would be lost without an error.

A key is held for a day, but its task may be evicted after a minute (`finished`). The key is then
*spent*: the state keeps the task's number, and digests in place of the key, the host and the
payload.
"""

import json
from collections.abc import Callable
from hashlib import blake2b
from operator import itemgetter
from typing import TypeAlias

from nefia.api.queue import KEY_IS_TAKEN
from nefia.state import footprint
from nefia.state.commands import DEFAULT_QUEUE, NewTask, PushPeriod, PushTasks
from nefia.state.migrations.single_keys import SingleKeys
from nefia.state.queue.packed_keys import PackedKey, PackedKeys
from nefia.state.records import Refusal, SpentKey, Task
from nefia.state.tables import canonical_plain

Holder: TypeAlias = Task | PackedKey | SpentKey
"""What holds a key."""

_KEY_DIGEST_BYTES = 10
_HOST_DIGEST_BYTES = 6
_PAYLOAD_DIGEST_BYTES = 8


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
    if isinstance(first, PackedKey | SpentKey):
        return first.content.startswith(_digest(host, _HOST_DIGEST_BYTES))
    return first.host == host


def _has_payload(first: Holder | NewTask, payload: bytes) -> bool:
    if isinstance(first, PackedKey | SpentKey):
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


def _digest_of_key(queue: str, key: str) -> bytes:
    return _digest((queue, key), _KEY_DIGEST_BYTES)


class SpentKeys:
    """The keys of evicted tasks. Those that were spent below feature level 13 stay `single`."""

    def __init__(self) -> None:
        self.single = SingleKeys()
        self.packed = PackedKeys()

    def __bool__(self) -> bool:
        return bool(self.packed.by_queue or self.single.by_queue)

    @property
    def queues(self) -> list[str]:
        return [*self.single.by_queue | self.packed.by_queue]

    @property
    def footprint_bytes(self) -> int:
        names = len(self.single.by_queue) + len(self.packed.by_queue)
        single_bytes = footprint.SPENT_KEY_BYTES * len(self.single.table.records)
        return single_bytes + self.packed.footprint_bytes + footprint.SPENT_QUEUE_BYTES * names

    def bytes_of(self, queue: str) -> int:
        single_bytes = footprint.SPENT_KEY_BYTES * self.single.by_queue[queue]
        return single_bytes + footprint.PACKED_KEY_BYTES * self.packed.by_queue[queue]

    def find(self, queue: str, key: str, now: int) -> PackedKey | SpentKey | None:
        for kept in (self.packed, self.single):
            if queue in kept.by_queue:
                found = kept.find(queue, _digest_of_key(queue, key))
                if found and found.expires_ms > now:
                    return found
        return None

    def spend(self, task: Task, expires_ms: int, packs: bool) -> None:
        """Keep the key of a task that is evicted."""
        host = _digest(task.host, _HOST_DIGEST_BYTES)
        payload = _digest(_value(task.payload), _PAYLOAD_DIGEST_BYTES)
        digest = _digest_of_key(task.queue, task.key)
        kept = self.packed if packs else self.single
        kept.add(task.queue, PackedKey(expires_ms, digest, task.number, host + payload))

    def count(self, queue: str) -> int:
        """Return the number of the keys of a queue, or with "" of all."""
        counts = self.single.by_queue, self.packed.by_queue
        return sum(each[queue] if queue else each.total() for each in counts)

    def remove_some(self, queue: str, most: int) -> int:
        """Remove about so many keys of a queue, or with "" of any. Return how many."""
        removed = self.single.remove_some(queue, most)
        return removed + self.packed.remove_some(queue, most - removed)

    @property
    def next_expiry_ms(self) -> int | None:
        times = self.single.next_expiry_ms, self.packed.next_expiry_ms
        return min((each for each in times if each is not None), default=None)

    def is_overdue(self, position: int, now: int) -> bool:
        """Tell whether `expire` has more than `position` steps to take."""
        return self.single.is_overdue(position, now) or self.packed.is_overdue(position, now)

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired keys. Returns True if none are left overdue."""
        return all([self.single.expire(now), self.packed.expire(now)])
