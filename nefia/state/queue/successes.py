"""Remembers for a while that an evicted task without a result has succeeded.

At 5,000 tasks a second, a small state has room for those of about 20 s. A producer that pushes for
half a minute, and only then waits for each task, would find the first ones gone. All that there is
to say about such a task is that it has succeeded, and that takes one bit.
"""

from collections import defaultdict
from collections.abc import Iterable

from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.limits import MAX_EXPIRIES_PER_APPLY, SUCCESS_MEMORY_MS
from nefia.state.records import SUCCESSES_IN_BLOCK, SuccessBlock, Task
from nefia.state.tables import Table


class Successes:
    """The evicted tasks whose result was `null`. Only `blocks` is replicated."""

    def __init__(self, blocks: Iterable[SuccessBlock] = ()) -> None:
        self.blocks: Table[int, SuccessBlock] = Table()
        self._by_expiry: SortedList[SuccessBlock] = SortedList()
        for block in blocks:
            self.store(block)

    @property
    def footprint_bytes(self) -> int:
        return footprint.SUCCESS_BLOCK_BYTES * len(self._by_expiry)

    def __contains__(self, number: int) -> bool:
        block, position = divmod(number, SUCCESSES_IN_BLOCK)
        return bool(self._bits_of(block) & (1 << position))

    def _bits_of(self, block: int) -> int:
        found = self.blocks.records.get(block)
        return int.from_bytes(found.bits) if found else 0

    def note_evicted(self, tasks: Iterable[Task], now: int) -> None:
        added: defaultdict[int, int] = defaultdict(int)
        for task in tasks:
            if task.result == b"null" and not task.error:
                block, position = divmod(task.number, SUCCESSES_IN_BLOCK)
                added[block] |= 1 << position
        for block, bits in added.items():
            all_bits = (bits | self._bits_of(block)).to_bytes(SUCCESSES_IN_BLOCK // 8)
            self.store(SuccessBlock(now + SUCCESS_MEMORY_MS, block, all_bits))

    def store(self, block: SuccessBlock) -> None:
        if former := self.blocks.records.get(block.number):
            self._by_expiry.remove(former)
        self.blocks.put(block.number, block)
        self._by_expiry.add(block)

    @property
    def next_expiry_ms(self) -> int | None:
        return self._by_expiry[0].expires_ms if self._by_expiry else None

    def expire(self, now: int) -> bool:
        """Remove a bounded number of expired blocks. Returns True if none are left overdue."""
        for _ in range(MAX_EXPIRIES_PER_APPLY):
            if not self._by_expiry or self._by_expiry[0].expires_ms > now:
                return True
            self.blocks.remove(self._by_expiry.pop(0).number)
        return False
