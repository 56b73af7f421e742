"""The index of the tasks, which keeps every operation from scanning all of them.

There is one bucket for each filter by queue and host. A task is in four: those of its queue and of
all queues, each for any host and for the task's own host (or no host). nefia's internal queues are
left out of the buckets of all queues.

Within a bucket, tasks are grouped by stage. `TaskIndex.stage_of` defines a task's stage, for both
adding and removing it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from typing import TypeAlias

from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.commands import DEFAULT_QUEUE, NO_HOST, OWN_QUEUE_PREFIX, NewTask
from nefia.state.records import QueueRates, Task, TaskState

ANY = ""
"""As a queue or host filter, it matches all."""

KEY_MEMORY_MS = 24 * 3_600_000
"""How long a key is held after its task has finished."""

Line: TypeAlias = tuple[int, str]
"""Groups ready tasks by their negated priority, so that the highest sorts first, and their
queue.
"""

Turn: TypeAlias = int
"""A time, followed by a task's number in the low `NUMBER_BITS` bits.

One integer takes half the memory of a pair, and compares in half the time.
"""

NUMBER_BITS = 80
"""Task numbers from outside have at most 64 bits, so counting on from them stays well below
this.
"""
_NUMBER_MASK = (1 << NUMBER_BITS) - 1

MAX_GROUPED_TASKS = 1024
"""Loaded tasks are indexed in batches of this size, which bounds the temporary memory."""

READY, DELAYED, LEASED, DONE, DEAD, CANCELLED = range(6)
"""The stages. They are the task states, with pending split into ready and delayed."""

PLACES_OF: dict[TaskState, tuple[int, ...]] = {
    TaskState.PENDING: (READY, DELAYED),
    TaskState.LEASED: (LEASED,),
    TaskState.DONE: (DONE,),
    TaskState.DEAD: (DEAD,),
    TaskState.CANCELLED: (CANCELLED,),
}
OFFERED = PLACES_OF[TaskState.PENDING]
_PLACE = {state: places[0] for state, places in PLACES_OF.items()}

PUSHED, CLAIMED, COMPLETED, FAILED = range(4)
"""The events that a `RateCounter` counts. FAILED includes leases that ran out."""
_FLOWS = {
    (READY, LEASED): CLAIMED,
    (LEASED, DONE): COMPLETED,
    (LEASED, READY): FAILED,
    (LEASED, DELAYED): FAILED,
    (LEASED, DEAD): FAILED,
}
"""The event that each move between two stages counts as."""

BLOCK_SHIFT = 9
BLOCK_MASK = (1 << BLOCK_SHIFT) - 1
BITS = tuple([1 << position for position in range(BLOCK_MASK + 1)])
"""A number is the bit `BITS[number & BLOCK_MASK]` of the block `number >> BLOCK_SHIFT`."""

MINUTE_MS = 60_000

Group: TypeAlias = tuple[str, str, int, int, int]
"""Queue, host, stage, priority and block: the key of tasks that enter a bucket together."""


def turn_ms(turn: Turn) -> int:
    return turn >> NUMBER_BITS


def turn_number(turn: Turn) -> int:
    return turn & _NUMBER_MASK


class TaskIndex:
    """The buckets, timers and keys of all tasks."""

    def __init__(self, tasks: Sequence[Task] = (), ready_before: tuple[int, int] = (0, 0)) -> None:
        self.ready_before = ready_before
        """See `Counters.ready_before_ms`. Unlike the other attributes, it is replicated."""
        self.everything = QueueIndex()
        self.later: SortedList[Turn] = SortedList()
        """The timers of delayed tasks and of leases, in order."""
        self.finished: dict[bool, SortedList[Turn]] = {False: SortedList(), True: SortedList()}
        """The finished tasks in the order of finishing. Those with a key are under True, because
        their retention differs."""
        self.by_key: dict[tuple[str, str], int] = {}
        """For each queue and key, the number of the task that holds the key or held it last."""
        self.size_bytes = self.largest_bytes = self.content_bytes = 0
        """The sum of `Task.size_bytes`, its highest value so far, and the sum of
        `footprint.of_content`."""
        self._shelves: dict[tuple[str, str], QueueIndex] = {(ANY, ANY): self.everything}
        """The buckets by queue and host. Only `everything` stays when it is empty."""
        self.queues: SortedList[str] = SortedList()
        """The names of the queues that hold any task."""
        self.offers: dict[tuple[str, str], None] = {}
        """The queue and host of tasks that became ready or delayed since `Machine.take_offers`."""
        self._groups: dict[tuple[str, str], tuple[QueueIndex, ...]] = {}
        """The buckets of a task, by its queue and host. The first is that of its queue."""
        self._ends: dict[tuple[str, str], tuple[bool, int]] = {}
        """While tasks are inserted, it ranks the holders of each key: unfinished, then finished
        last."""
        self.insert(tasks)
        self.inserted()

    def insert(self, tasks: Sequence[Task]) -> None:
        """Index loaded or restored tasks. Call `finish_insert` after the last batch."""
        for task in tasks:
            self.count(task.size_bytes)
            if task.key:
                name, end = (task.queue, task.key), (not task.is_finished, task.finished_ms)
                if end > self._ends.get(name, (False, -1)):
                    self._ends[name] = end
                    self.by_key[name] = task.number
        for start in range(0, len(tasks), MAX_GROUPED_TASKS):
            for group, bits in self._grouped(tasks[start : start + MAX_GROUPED_TASKS]).items():
                self._enter(group, bits)

    def inserted(self) -> None:
        """Free the memory that `insert` needed."""
        self._ends = {}

    def place_of(self, task: Task) -> int:
        place = _PLACE[task.state]
        if place == READY and (task.run_at_ms, task.number) >= self.ready_before:
            return DELAYED
        return place

    # Updating the index.

    def count(self, size_bytes: int, former_bytes: int = 0) -> None:
        """Account for a task whose size has changed from `former_bytes`."""
        self.size_bytes += size_bytes - former_bytes
        if size_bytes > self.largest_bytes:
            self.largest_bytes = size_bytes

    def add(self, tasks: Sequence[Task]) -> None:
        """Index tasks that were pushed at the same time. Their sizes and keys are counted
        already.
        """
        for group, bits in self._grouped(tasks).items():
            shelves = self._enter(group, bits)
            shelves[0].flow.note(PUSHED, tasks[0].created_ms, bits.bit_count())

    def replace(self, old: Task, new: Task) -> None:
        """Reindex a changed task. Its number, queue, host, priority and key must be unchanged."""
        if new.result is not old.result or new.error is not old.error:
            self.count(new.size_bytes, old.size_bytes)
            self.content_bytes += len(new.result) - len(old.result)
            if new.error or old.error:
                self.content_bytes += footprint.of_text(new.error) - footprint.of_text(old.error)
        shelves = self._groups[old.queue, old.host]
        old_place, new_place = self.place_of(old), self.place_of(new)
        what = _FLOWS.get((old_place, new_place))
        if what is not None and new.attempt >= old.attempt:  # A release lowers `attempt`.
            shelves[0].flow.note(what, new.updated_ms, 1)
        if old_place != READY:
            self._wait_no_more(old, old_place, shelves)
        if old_place != new_place:
            self._move(new, old_place, new_place, shelves)
        if new_place != READY:
            self._wait(new, new_place, shelves)

    def hold_key(self, task: Task) -> None:
        """Give a new or retried task its key, whichever task held it before."""
        self.by_key[task.queue, task.key] = task.number

    def remove(self, task: Task) -> None:
        """Remove a task that is not leased."""
        self.size_bytes -= task.size_bytes
        self.content_bytes -= footprint.of_content((task,))
        name = (task.queue, task.key)
        if task.key and self.by_key.get(name) == task.number:
            del self.by_key[name]
        place, shelves = self.place_of(task), self._groups[task.queue, task.host]
        if place != READY:
            self._wait_no_more(task, place, shelves)
        block, bit = task.number >> BLOCK_SHIFT, BITS[task.number & BLOCK_MASK]
        for (queue, host), shelf in zip(filters(task.queue, task.host), shelves, strict=True):
            shelf.remove(place, (-task.priority, task.queue), block, bit)
            if not shelf.at(place) and shelf.is_empty and (queue, host) != (ANY, ANY):
                del self._shelves[queue, host]
                self._groups.pop((task.queue, task.host), None)
                if queue != ANY and host == ANY:
                    self.queues.remove(queue)

    def promote(self, task: Task) -> None:
        """Make `task`, the first of the delayed tasks, ready."""
        shelves = self._groups[task.queue, task.host]
        self._wait_no_more(task, DELAYED, shelves)
        self._move(task, DELAYED, READY, shelves)
        self.ready_before = (task.run_at_ms, task.number + 1)

    def _grouped(self, tasks: Sequence[Task]) -> dict[Group, int]:
        """Group tasks for `_enter`, and start the timers of those that are not ready."""
        self.content_bytes += footprint.of_content(tasks)
        groups: dict[Group, int] = {}
        ready_ms = self.ready_before[0]
        for task in tasks:
            number, place = task.number, _PLACE[task.state]
            if place == READY and task.run_at_ms >= ready_ms:  # Earlier tasks are all ready.
                place = self.place_of(task)
            group = task.queue, task.host, place, task.priority, number >> BLOCK_SHIFT
            groups[group] = groups.get(group, 0) | BITS[number & BLOCK_MASK]
            if place != READY:
                self._wait(task, place, self._shelves_of(task.queue, task.host))
        return groups

    def _enter(self, group: Group, bits: int) -> tuple[QueueIndex, ...]:
        queue, host, place, priority, block = group
        shelves = self._shelves_of(queue, host)
        if place in OFFERED:
            self.offers[queue, host] = None
        for shelf in shelves:
            shelf.add(place, (-priority, queue), block, bits)
        return shelves

    def _move(self, task: Task, old: int, new: int, shelves: tuple[QueueIndex, ...]) -> None:
        if new in OFFERED:
            self.offers[task.queue, task.host] = None
        block, bit = task.number >> BLOCK_SHIFT, BITS[task.number & BLOCK_MASK]
        line = -task.priority, task.queue
        for shelf in shelves:
            if READY in (old, new):
                shelf.remove(old, line, block, bit)
                shelf.add(new, line, block, bit)
            else:  # A shortcut, because every ack passes here.
                shelf.places[old].remove(block, bit)
                shelf.places[new].add(block, bit)

    def _wait(self, task: Task, place: int, shelves: tuple[QueueIndex, ...]) -> None:
        line, turn = self._waiting(task, place)
        line.add(turn)
        if place == DELAYED:
            for shelf in shelves:
                shelf.delayed.add(turn)

    def _wait_no_more(self, task: Task, place: int, shelves: tuple[QueueIndex, ...]) -> None:
        line, turn = self._waiting(task, place)
        line.remove(turn)
        if place == DELAYED:
            for shelf in shelves:
                shelf.delayed.remove(turn)

    def _waiting(self, task: Task, place: int) -> tuple[SortedList[Turn], Turn]:
        """Return the timer list and the timer of a task that is not ready."""
        if place == LEASED:
            return self.later, (task.lease_expires_ms << NUMBER_BITS) + task.number
        if place == DELAYED:
            return self.later, (task.run_at_ms << NUMBER_BITS) + task.number
        return self.finished[bool(task.key)], (task.finished_ms << NUMBER_BITS) + task.number

    def _shelves_of(self, queue: str, host: str) -> tuple[QueueIndex, ...]:
        shelves = self._groups.get((queue, host))
        if shelves is None:
            names = filters(queue, host)
            if names[0] not in self._shelves:
                self.queues.add(queue)
            self._shelves |= {name: QueueIndex() for name in names if name not in self._shelves}
            shelves = tuple([self._shelves[name] for name in names])
            self._groups[queue, host] = shelves
        return shelves

    # Reading.

    @property
    def shelves(self) -> int:
        """The number of buckets besides `everything`."""
        return len(self._shelves) - 1

    def new_shelves(self, tasks: Iterable[NewTask]) -> int:
        """Return how many buckets these tasks would add."""
        groups = {(new.queue or DEFAULT_QUEUE, new.host) for new in tasks}
        names = {name for group in groups if group not in self._groups for name in filters(*group)}
        return sum([name not in self._shelves for name in names])

    def shelf(self, queue: str, host: str) -> QueueIndex:
        """Return the bucket of `queue` and `host`, either of which may be ANY. Do not change it."""
        return self._shelves.get((queue, host), _NOTHING)

    def numbers_after(
        self, number: int, queue: str, state: TaskState | None, host: str
    ) -> Iterator[int]:
        """Yield, in order, the numbers above `number` of the tasks that match the filters."""
        places = range(6) if state is None else PLACES_OF[state]
        shelf = self.shelf(queue, host)
        return merge(*[shelf.at(place).above(number) for place in places])


def filters(queue: str, host: str) -> list[tuple[str, str]]:
    """Return the keys of the buckets that hold a task of `queue` and `host`."""
    names = [(queue, ANY), (queue, host or NO_HOST)]
    if not queue.startswith(OWN_QUEUE_PREFIX):
        names += [(ANY, host) for _, host in names]
    return names


class QueueIndex:
    """The numbers of the tasks that match one filter, by stage."""

    __slots__ = ("delayed", "flow", "places", "ready")

    def __init__(self) -> None:
        self.ready = Lines()
        self.places = {place: NumberSet() for place in range(DELAYED, CANCELLED + 1)}
        """The tasks in each stage other than READY."""
        self.delayed: SortedList[Turn] = SortedList()
        """The timers of the delayed tasks."""
        self.flow = Flow()
        """It is used only in the bucket of a whole queue."""

    def add(self, place: int, line: Line, block: int, bits: int) -> None:
        if place == READY:
            self.ready.add(line, block, bits)
        else:
            self.places[place].add(block, bits)

    def remove(self, place: int, line: Line, block: int, bits: int) -> None:
        if place == READY:
            self.ready.remove(line, block, bits)
        else:
            self.places[place].remove(block, bits)

    @property
    def is_empty(self) -> bool:
        return not self.ready and not any(self.places.values())

    def at(self, place: int) -> NumberSet:
        return self.ready.all if place == READY else self.places[place]

    def count(self, state: TaskState) -> int:
        return sum(len(self.at(place)) for place in PLACES_OF[state])


class Lines:
    """The numbers of a bucket's ready tasks, in all and by lane."""

    __slots__ = ("_by_rank", "all", "by_line", "order")

    def __init__(self) -> None:
        self.all = NumberSet()
        self.by_line: dict[Line, NumberSet] = {}
        """No set in it is empty."""
        self.order: SortedList[Line] = SortedList()
        """The keys of `by_lane`, sorted."""
        self._by_rank: dict[int, NumberSet] | None = None
        """The numbers by negated priority. It is maintained only after `oldest` has needed it."""

    def __len__(self) -> int:
        return len(self.all)

    def add(self, line: Line, block: int, bits: int) -> None:
        numbers = self.by_line.get(line)
        if numbers is None:
            numbers = self.by_line[line] = NumberSet()
            self.order.add(line)
        numbers.add(block, bits)
        self.all.add(block, bits)
        if self._by_rank is not None:
            self._by_rank.setdefault(line[0], NumberSet()).add(block, bits)

    def remove(self, line: Line, block: int, bits: int) -> None:
        numbers = self.by_line[line]
        numbers.remove(block, bits)
        self.all.remove(block, bits)
        if not numbers:
            del self.by_line[line]
            self.order.remove(line)
        if self._by_rank is not None:
            self._by_rank[line[0]].remove(block, bits)
            if not self._by_rank[line[0]]:
                del self._by_rank[line[0]]

    def oldest(self) -> tuple[int, int]:
        """Return the best negated priority and its oldest task's number. A task must be ready."""
        best = self.order[0][0]
        if best == self.order[-1][0]:
            return best, self.all.first()
        if self._by_rank is None:
            self._by_rank = {}
            for (rank, _), numbers in self.by_line.items():
                merged = self._by_rank.setdefault(rank, NumberSet())
                for block, bits in numbers.blocks():
                    merged.add(block, bits)
        return best, self._by_rank[best].first()


def oldest_to_claim(among: Sequence[Lines]) -> int | None:
    """Return the number of the oldest task of the highest priority, whichever queue it is in."""
    candidates = [lines.oldest() for lines in among if lines.by_line]
    return min(candidates)[1] if candidates else None


def next_to_claim(among: Sequence[Lines], rotation: int) -> int | None:
    """Return the number of a task of the highest priority: the oldest in the queue served next.

    As `rotation` increases, each queue with such a task is served once for each item of `among`.
    """
    if len(among) == 1 and len(among[0].by_line) == 1:  # The common case: one queue and priority.
        return among[0].all.first()
    orders = [lines.order for lines in among if lines.by_line]
    if not orders:
        return None
    worse = (min([order[0][0] for order in orders]) + 1, "")
    counts = [order.bisect_left(worse) for order in orders]
    rotation %= sum(counts)
    while rotation >= counts[0]:
        rotation -= counts.pop(0)
        del orders[0]
    line = orders[0][rotation]
    return min([lines.by_line[line].first() for lines in among if line in lines.by_line])


class NumberSet:
    """A sorted set of non-negative numbers, stored as a bitmap in blocks.

    Task numbers are dense, because they are assigned in order and tasks are removed after a while.
    So a member costs about one bit. Adding, removing and finding the first member cost the same in
    a large set as in a small one.
    """

    __slots__ = ("_blocks", "_count", "_order")

    def __init__(self) -> None:
        self._blocks: dict[int, int] = {}
        self._order: list[int] = []
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[int]:
        return self.above(-1)

    def blocks(self) -> Iterable[tuple[int, int]]:
        """Return each block with its bits, in the form that `add` takes."""
        return self._blocks.items()

    def add(self, block: int, bits: int) -> None:
        """Add numbers, none of which may be in the set."""
        former = self._blocks.get(block)
        if former is None:
            self._order.insert(bisect_left(self._order, block), block)
            former = 0
        self._blocks[block] = former | bits
        self._count += bits.bit_count()

    def remove(self, block: int, bits: int) -> None:
        """Remove numbers, all of which must be in the set."""
        rest = self._blocks[block] ^ bits
        if rest:
            self._blocks[block] = rest
        else:
            del self._blocks[block]
            del self._order[bisect_left(self._order, block)]
        self._count -= bits.bit_count()

    def first(self) -> int:
        """Return the smallest number. The set must not be empty."""
        block = self._order[0]
        bits = self._blocks[block]
        return (block << BLOCK_SHIFT) + (bits & -bits).bit_length() - 1

    def above(self, number: int) -> Iterator[int]:
        """Yield the numbers above `number` in order. The set must not change meanwhile."""
        block, position = (number + 1) >> BLOCK_SHIFT, (number + 1) & BLOCK_MASK
        start = bisect_left(self._order, block)
        if start < len(self._order) and self._order[start] == block:
            yield from _numbers(block, self._blocks[block] >> position << position)
            start += 1
        for following in self._order[start:]:
            yield from _numbers(following, self._blocks[following])


def _numbers(block: int, bits: int) -> Iterator[int]:
    base = (block << BLOCK_SHIFT) - 1
    while bits:
        lowest = bits & -bits
        yield base + lowest.bit_length()
        bits ^= lowest


class Flow:
    """Counts a queue's events in the current and the previous minute of cluster time.

    The counts cover only the entries that this node applied since it started or installed a
    snapshot. They are in no snapshot or digest.
    """

    __slots__ = ("_current", "_minute", "_previous")

    def __init__(self) -> None:
        self._minute = 0
        self._current = [0, 0, 0, 0]
        self._previous = [0, 0, 0, 0]

    def note(self, what: int, now_ms: int, count: int) -> None:
        if now_ms // MINUTE_MS != self._minute:
            self._turn(now_ms // MINUTE_MS)
        self._current[what] += count

    def rates(self, now_ms: int) -> QueueRates:
        """Return the rates per minute. Events of the previous minute are assumed to be evenly
        spread."""
        if now_ms // MINUTE_MS != self._minute:
            self._turn(now_ms // MINUTE_MS)
        rest = 1 - now_ms % MINUTE_MS / MINUTE_MS
        counts = zip(self._current, self._previous, strict=True)
        return QueueRates(*[current + previous * rest for current, previous in counts])

    def _turn(self, minute: int) -> None:
        nothing = [0, 0, 0, 0]
        self._previous = self._current if minute == self._minute + 1 else nothing
        self._current = [0, 0, 0, 0]
        self._minute = minute


_NOTHING = QueueIndex()
