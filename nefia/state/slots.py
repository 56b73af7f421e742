"""The slots of the store's writers, workers and producers. Each keeps only its last answer.

An importer stores its cursor a thousand times a second. Its request ids would fill the state long
before the first one expired. But a writer that begins a write has seen the answer to the one
before, and will never ask for that again. So it numbers its writes within a *slot*, and the state
forgets each answer when the slot's next write arrives. A delayed copy of an earlier write is
recognized by its lower counter. These are the sessions of Ongaro's dissertation, section 6.3.

A slot's last answer is found by its request id, as any other is (`deduplication`). The writer's
side is `client.attempts`. A worker numbers its claims in the same way, and a producer its pushes.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import TypeAlias

from msgspec.structs import replace

from nefia.base.errors import Conflict, NefiaError
from nefia.state import footprint
from nefia.state.commands import ClaimInSlot, DeleteValueInSlot, PushInSlot, PutValueInSlot
from nefia.state.limits import MAX_EXPIRIES_PER_APPLY
from nefia.state.records import Refusal, Request, Slot
from nefia.state.tables import SortedTable

InSlot: TypeAlias = PutValueInSlot | DeleteValueInSlot | ClaimInSlot | PushInSlot


class LateWrite(Refusal, frozen=True, tag=22):
    """The refusal of a write whose slot has gone on since. It is never remembered."""

    def to_error(self) -> NefiaError:
        hint = "Take a new slot. An earlier copy of this write may have happened."
        return Conflict(self.message, hint=hint, slot_is_ahead=True)


class Slots:
    """The slots that were used within the last hour. Only `table` and the order are replicated."""

    def __init__(self, slots: Iterable[Slot]) -> None:
        """`slots` must be in the order of their expiry."""
        self.table: SortedTable[Slot] = SortedTable()
        self._by_request_id: OrderedDict[str, Slot] = OrderedDict()
        """The same slots, in the order of their expiry."""
        self.footprint_bytes = 0
        """The bytes that the slots count against the state limit."""
        for slot in slots:
            self.store(slot)

    def in_order(self) -> list[Slot]:
        return list(self._by_request_id.values())

    def request(self, request_id: str) -> Request | None:
        """Return the request with this id, if it is the last one of a slot."""
        slot = self._by_request_id.get(request_id)
        return slot.last if slot else None

    def refusal(self, write: InSlot, now: int) -> Refusal | None:
        """Return the refusal of a write whose slot has gone on since, else None."""
        slot = self.table.records.get(write.slot)
        if slot is None or slot.last.expires_ms <= now or write.counter > slot.counter:
            return None
        return LateWrite(
            "conflict",
            f'The slot "{slot.name}" has reached the counter {slot.counter}, so its write with '
            f"the counter {write.counter} comes too late.",
        )

    def store(self, slot: Slot) -> None:
        """Store a slot's new answer in place of its last one."""
        # A request id that is still remembered is answered, and never stored again.
        if expired := self._by_request_id.get(slot.last.id):
            self._remove(expired)
        if before := self.table.records.get(slot.name):
            self._uncount(before)
        self.table.put(slot.name, slot)
        self._by_request_id[slot.last.id] = slot
        self.footprint_bytes += footprint.of_slot(slot)

    def amend(self, request: Request) -> None:
        """Replace a slot's last request by one that differs only in its `delivery`."""
        slot = replace(self._by_request_id[request.id], last=request)
        self.table.put(slot.name, slot)
        self._by_request_id[request.id] = slot

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired slots. Returns True if none are left overdue."""
        for _ in range(MAX_EXPIRIES_PER_APPLY):
            oldest = self.oldest()
            if oldest is None or oldest.last.expires_ms > now:
                return True
            self._remove(oldest)
        return False

    def oldest(self) -> Slot | None:
        return next(iter(self._by_request_id.values()), None)

    def _remove(self, slot: Slot) -> None:
        self.table.remove(slot.name)
        self._uncount(slot)

    def _uncount(self, slot: Slot) -> None:
        del self._by_request_id[slot.last.id]
        self.footprint_bytes -= footprint.of_slot(slot)
