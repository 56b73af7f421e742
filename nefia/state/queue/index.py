"""The index of the tasks, which keeps every operation from scanning all of them.

There is one bucket for each filter by queue and host. A task is in four: those of its queue and of
all queues, each for any host and for the task's own host (or no host). nefia's internal queues are
left out of the buckets of all queues.

Within a bucket, tasks are grouped by stage. `TaskIndex.stage_of` defines a task's stage, for both
adding and removing it.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from typing import TypeAlias

from sortedcontainers import SortedList

from nefia.api.task_facts import Ending
from nefia.state import footprint
from nefia.state.commands import DEFAULT_QUEUE, NO_HOST, OWN_QUEUE_PREFIX, NewTask
from nefia.state.queue.facts import is_scheduled
from nefia.state.queue.senders import Senders, is_key_of_a_sender
from nefia.state.records import Period, QueueRates, Task, TaskState
from nefia.state.tables import Table

ANY = ""
"""As a queue or host filter, it matches all."""

Lane: TypeAlias = tuple[int, str]
"""Groups ready tasks by their negated priority, so that the highest sorts first, and their
queue.
"""

Timer: TypeAlias = int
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

STAGES_OF: dict[TaskState, tuple[int, ...]] = {
    TaskState.PENDING: (READY, DELAYED),
    TaskState.LEASED: (LEASED,),
    TaskState.DONE: (DONE,),
    TaskState.DEAD: (DEAD,),
    TaskState.CANCELLED: (CANCELLED,),
}
OFFERED = STAGES_OF[TaskState.PENDING]
_STAGE = {state: stages[0] for state, stages in STAGES_OF.items()}

PUSHED, CLAIMED, COMPLETED, FAILED = range(4)
"""The events that a `RateCounter` counts. FAILED includes leases that ran out."""
_EVENTS = {
    (READY, LEASED): CLAIMED,
    (LEASED, DONE): COMPLETED,
    (READY, DONE): COMPLETED,
    (DEAD, DONE): COMPLETED,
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


def stays_for_its_key(finished: Task) -> bool:
    """Tell whether a task stays for at least a day. A success's shorter key is spent instead."""
    return finished.key != "" and not (
        finished.key_lifetime_ms and finished.ending is Ending.SUCCEEDED
    )


def timer_ms(timer: Timer) -> int:
    return timer >> NUMBER_BITS


def timer_number(timer: Timer) -> int:
    return timer & _NUMBER_MASK


class TaskIndex:
    """The buckets, timers and keys of all tasks."""

    def __init__(
        self,
        tasks: Sequence[Task] = (),
        ready_before: tuple[int, int] = (0, 0),
        periods: Iterable[Period] = (),
    ) -> None:
        self.ready_before = ready_before
        """See `Counters.ready_before_ms`. Only it and `periods` are replicated."""
        self.periods = Table((period.number, period) for period in periods)
        self.everything = Bucket()
        self.timers: SortedList[Timer] = SortedList()
        """The timers of delayed tasks and of leases, in order."""
        self.finished: dict[bool, SortedList[Timer]] = {False: SortedList(), True: SortedList()}
        """The finished tasks in the order of `retained_from_ms`. Those of `stays_for_its_key`
        are under True, because their retention differs."""
        self.kept: SortedList[Timer] = SortedList()
        """The dead tasks that have left `finished`, because they outlast their retention."""
        self.by_key: dict[tuple[str, str], int] = {}
        """For each queue and key, the number of the task that holds the key or held it last."""
        self.size_bytes = self.largest_bytes = self.content_bytes = 0
        """The sum of `Task.size_bytes`, its highest value so far, and the sum of
        `footprint.of_content`."""
        self.queue_bytes: defaultdict[str, int] = defaultdict(int)
        """The sum of `Task.size_bytes` for each queue that holds any task."""
        self.senders = Senders()
        self._done_by: Counter[str] = Counter()
        """The number of done tasks of each worker that has any."""
        self._done = 0
        self.scheduled: Counter[tuple[str, str]] = Counter()
        """The number of tasks that are `is_scheduled`, for each queue and host that has any."""
        self._buckets: dict[tuple[str, str], Bucket] = {(ANY, ANY): self.everything}
        """The buckets by queue and host. Only `everything` stays when it is empty."""
        self.queues: SortedList[str] = SortedList()
        """The names of the queues that hold any task."""
        self.offers: dict[tuple[str, str], None] = {}
        """The queue and host of tasks that became ready or delayed since `Machine.take_offers`."""
        self._groups: dict[tuple[str, str], tuple[Bucket, ...]] = {}
        """The buckets of a task, by its queue and host. The first is that of its queue."""
        self._key_ranks: dict[tuple[str, str], tuple[bool, int]] = {}
        """While tasks are inserted, the rank of each key's holder. Of several tasks with one key,
        the unfinished task holds it, or else the task that finished last."""
        self.insert(tasks)
        self.finish_insert()

    def insert(self, tasks: Sequence[Task]) -> None:
        """Index loaded or restored tasks. Call `finish_insert` after the last batch."""
        for task in tasks:
            self.count(task.queue, task.size_bytes)
            if task.key:
                name = (task.queue, task.key)
                rank = (not task.is_finished, task.finished_ms)
                if rank > self._key_ranks.get(name, (False, -1)):
                    self._key_ranks[name] = rank
                    self.by_key[name] = task.number
        for start in range(0, len(tasks), MAX_GROUPED_TASKS):
            for group, bits in self._grouped(tasks[start : start + MAX_GROUPED_TASKS]).items():
                self._enter(group, bits)

    def finish_insert(self) -> None:
        """Free the memory that `insert` needed."""
        self._key_ranks = {}

    def stage_of(self, task: Task) -> int:
        stage = _STAGE[task.state]
        if stage == READY and (task.run_at_ms, task.number) >= self.ready_before:
            return DELAYED
        return stage

    def retained_from_ms(self, task: Task) -> int:
        """Return when the retention of a finished task and the memory of its key begin."""
        period = self.periods.records.get(task.number)
        return max(task.finished_ms, period.end_ms) if period else task.finished_ms

    # Updating the index.

    def count(self, queue: str, size_bytes: int, former_bytes: int = 0) -> None:
        """Account for a task of `queue` whose size has changed from `former_bytes`."""
        self.size_bytes += size_bytes - former_bytes
        self.queue_bytes[queue] += size_bytes - former_bytes
        if size_bytes > self.largest_bytes:
            self.largest_bytes = size_bytes

    def add(self, tasks: Sequence[Task]) -> None:
        """Index tasks that were pushed at the same time. Their sizes and keys are counted
        already.
        """
        for group, bits in self._grouped(tasks).items():
            buckets = self._enter(group, bits)
            buckets[0].counter.add(PUSHED, tasks[0].created_ms, bits.bit_count())

    def replace(self, old: Task, new: Task) -> None:
        """Reindex a changed task. Its number, queue, host, priority and key must be unchanged.

        Its payload may change only together with its result.
        """
        if old.key and is_key_of_a_sender(old.key):
            self.senders.remove(old)
            self.senders.add(new)
        if new.result is not old.result or new.error is not old.error:
            self.count(old.queue, new.size_bytes, old.size_bytes)
            self.content_bytes += len(new.result) - len(old.result)
            self.content_bytes += len(new.payload) - len(old.payload)
            if new.error or old.error:
                self.content_bytes += footprint.of_text(new.error) - footprint.of_text(old.error)
        buckets = self._groups[old.queue, old.host]
        old_stage = self.stage_of(old)
        new_stage = self.stage_of(new)
        event = _EVENTS.get((old_stage, new_stage))
        if event is not None and new.attempt >= old.attempt:  # A release lowers `attempt`.
            buckets[0].counter.add(event, new.updated_ms, 1)
        if old_stage != READY:
            self._cancel_timer(old, old_stage, buckets)
        if old_stage != new_stage:
            self._move(new, old_stage, new_stage, buckets)
        if new_stage != READY:
            self._start_timer(new, new_stage, buckets)

    def replace_schedule(self, old: Task, new: Task) -> None:
        """Follow the migration of a task, which changes nothing else that is indexed."""
        self._count_scheduled(old, -1)
        self._count_scheduled(new, 1)

    def hold_key(self, task: Task) -> None:
        """Give a new or retried task its key, whichever task held it before."""
        self.by_key[task.queue, task.key] = task.number

    def remove(self, tasks: Sequence[Task]) -> None:
        """Remove tasks that are not leased."""
        self.content_bytes -= footprint.of_content(tasks)
        groups: dict[Group, int] = {}
        for task in tasks:
            self.count(task.queue, 0, task.size_bytes)
            stage = self.stage_of(task)
            if stage != READY:
                self._cancel_timer(task, stage, self._groups[task.queue, task.host])
            if task.key:
                self._remove_key(task)
            group = task.queue, task.host, stage, task.priority, task.number >> BLOCK_SHIFT
            groups[group] = groups.get(group, 0) | BITS[task.number & BLOCK_MASK]
        for group, bits in groups.items():
            self._leave(group, bits)

    def _remove_key(self, task: Task) -> None:
        self.senders.remove(task)
        self._count_scheduled(task, -1)
        if self.by_key.get((task.queue, task.key)) == task.number:
            del self.by_key[task.queue, task.key]
        if self.periods.records.get(task.number):
            self.periods.remove(task.number)

    def _leave(self, group: Group, bits: int) -> None:
        own_queue, own_host, stage, priority, block = group
        buckets = self._groups[own_queue, own_host]
        for (queue, host), bucket in zip(filters(own_queue, own_host), buckets, strict=True):
            bucket.remove(stage, (-priority, own_queue), block, bits)
            if not bucket.at(stage) and bucket.is_empty and (queue, host) != (ANY, ANY):
                del self._buckets[queue, host]
                self._groups.pop((own_queue, own_host), None)
                if queue != ANY and host == ANY:
                    self.queues.remove(queue)
                    del self.queue_bytes[queue]

    def promote(self, task: Task) -> None:
        """Make `task`, the first of the delayed tasks, ready."""
        buckets = self._groups[task.queue, task.host]
        self._cancel_timer(task, DELAYED, buckets)
        self._move(task, DELAYED, READY, buckets)
        self.ready_before = (task.run_at_ms, task.number + 1)

    def keep(self, task: Task) -> None:
        """Take a dead task out of the reach of the retention."""
        timers, timer = self._timer_of(task, DEAD)
        timers.remove(timer)
        self.kept.add(timer)

    def _count_done(self, task: Task, change: int) -> None:
        self._done += change
        self._done_by[task.worker] += change
        if not self._done_by[task.worker]:
            del self._done_by[task.worker]

    def _count_scheduled(self, task: Task, change: int) -> None:
        if is_scheduled(task):
            self.scheduled[task.queue, task.host] += change
            if not self.scheduled[task.queue, task.host]:
                del self.scheduled[task.queue, task.host]

    def _grouped(self, tasks: Sequence[Task]) -> dict[Group, int]:
        """Group tasks for `_enter`, and start the timers of those that are not ready."""
        self.content_bytes += footprint.of_content(tasks)
        groups: dict[Group, int] = {}
        ready_ms = self.ready_before[0]
        for task in tasks:
            if task.key:
                self.senders.add(task)
                self._count_scheduled(task, 1)
            number = task.number
            stage = _STAGE[task.state]
            if stage == READY and task.run_at_ms >= ready_ms:  # Earlier tasks are all ready.
                stage = self.stage_of(task)
            group = task.queue, task.host, stage, task.priority, number >> BLOCK_SHIFT
            groups[group] = groups.get(group, 0) | BITS[number & BLOCK_MASK]
            if stage != READY:
                self._start_timer(task, stage, self._buckets_of(task.queue, task.host))
        return groups

    def _enter(self, group: Group, bits: int) -> tuple[Bucket, ...]:
        queue, host, stage, priority, block = group
        buckets = self._buckets_of(queue, host)
        if stage in OFFERED:
            self.offers[queue, host] = None
        for bucket in buckets:
            bucket.add(stage, (-priority, queue), block, bits)
        return buckets

    def _move(self, task: Task, old: int, new: int, buckets: tuple[Bucket, ...]) -> None:
        if new in OFFERED:
            self.offers[task.queue, task.host] = None
        block = task.number >> BLOCK_SHIFT
        bit = BITS[task.number & BLOCK_MASK]
        lane = -task.priority, task.queue
        # Every claim and every ack passes here, so this spares the calls of `Bucket`'s methods.
        for bucket in buckets:
            if old == READY:
                bucket.ready.remove(lane, block, bit)
            else:
                bucket.stages[old].remove(block, bit)
            if new == READY:
                bucket.ready.add(lane, block, bit)
            else:
                bucket.stages[new].add(block, bit)

    def _start_timer(self, task: Task, stage: int, buckets: tuple[Bucket, ...]) -> None:
        timers, timer = self._timer_of(task, stage)
        timers.add(timer)
        if stage == DONE:
            self._count_done(task, 1)
        elif stage == DELAYED:
            for bucket in buckets:
                bucket.delayed.add(timer)

    def _cancel_timer(self, task: Task, stage: int, buckets: tuple[Bucket, ...]) -> None:
        timers, timer = self._timer_of(task, stage)
        timers.remove(timer)
        if stage == DONE:
            self._count_done(task, -1)
        elif stage == DELAYED:
            for bucket in buckets:
                bucket.delayed.remove(timer)

    def _timer_of(self, task: Task, stage: int) -> tuple[SortedList[Timer], Timer]:
        """Return the timer list and the timer of a task that is not ready."""
        if stage == LEASED:
            return self.timers, (task.lease_expires_ms << NUMBER_BITS) + task.number
        if stage == DELAYED:
            return self.timers, (task.run_at_ms << NUMBER_BITS) + task.number
        from_ms = self.retained_from_ms(task) if task.key else task.finished_ms
        timer = (from_ms << NUMBER_BITS) + task.number
        if stage == DEAD and timer in self.kept:
            return self.kept, timer
        return self.finished[stays_for_its_key(task)], timer

    def _buckets_of(self, queue: str, host: str) -> tuple[Bucket, ...]:
        buckets = self._groups.get((queue, host))
        if buckets is None:
            names = filters(queue, host)
            if names[0] not in self._buckets:
                self.queues.add(queue)
            self._buckets |= {name: Bucket() for name in names if name not in self._buckets}
            buckets = tuple([self._buckets[name] for name in names])
            self._groups[queue, host] = buckets
        return buckets

    # Reading.

    @property
    def buckets(self) -> int:
        """The number of buckets besides `everything`."""
        return len(self._buckets) - 1

    @property
    def shared_bytes(self) -> int:
        """What the done tasks save by sharing the names of their workers."""
        sharing = self._done - len(self._done_by)
        return sharing * (footprint.TASK_BYTES - footprint.DONE_BYTES)

    def largest_queue(self) -> tuple[str, TaskState] | None:
        """Return the queue that takes the most room, and the state of most of its tasks."""
        if not self.queue_bytes:
            return None
        queue = max(self.queue_bytes, key=self.queue_bytes.__getitem__)
        return queue, max(TaskState, key=self.bucket(queue, ANY).count)

    def new_buckets(self, tasks: Iterable[NewTask]) -> int:
        """Return how many buckets these tasks would add."""
        groups = {(new.queue or DEFAULT_QUEUE, new.host) for new in tasks}
        names = {name for group in groups if group not in self._groups for name in filters(*group)}
        return sum([name not in self._buckets for name in names])

    def bucket(self, queue: str, host: str) -> Bucket:
        """Return the bucket of `queue` and `host`, either of which may be ANY. Do not change it."""
        return self._buckets.get((queue, host), _EMPTY)

    def hosts(self) -> list[tuple[str, str]]:
        """Return the queue and host of all tasks that have a host, sorted."""
        names = self._buckets
        return sorted(it for it in names if it[0] != ANY and it[1] not in (ANY, NO_HOST))

    def numbers_after(
        self, number: int, queue: str, state: TaskState | None, host: str
    ) -> Iterator[int]:
        """Yield, in order, the numbers above `number` of the tasks that match the filters."""
        stages = range(6) if state is None else STAGES_OF[state]
        bucket = self.bucket(queue, host)
        return merge(*[bucket.at(stage).above(number) for stage in stages])


def filters(queue: str, host: str) -> list[tuple[str, str]]:
    """Return the keys of the buckets that hold a task of `queue` and `host`."""
    names = [(queue, ANY), (queue, host or NO_HOST)]
    if not queue.startswith(OWN_QUEUE_PREFIX):
        names += [(ANY, host) for _, host in names]
    return names


class Bucket:
    """The numbers of the tasks that match one filter, by stage."""

    __slots__ = ("counter", "delayed", "ready", "stages")

    def __init__(self) -> None:
        self.ready = ReadyTasks()
        self.stages = {stage: NumberSet() for stage in range(DELAYED, CANCELLED + 1)}
        """The tasks in each stage other than READY."""
        self.delayed: SortedList[Timer] = SortedList()
        """The timers of the delayed tasks."""
        self.counter = RateCounter()
        """It is used only in the bucket of a whole queue."""

    def add(self, stage: int, lane: Lane, block: int, bits: int) -> None:
        if stage == READY:
            self.ready.add(lane, block, bits)
        else:
            self.stages[stage].add(block, bits)

    def remove(self, stage: int, lane: Lane, block: int, bits: int) -> None:
        if stage == READY:
            self.ready.remove(lane, block, bits)
        else:
            self.stages[stage].remove(block, bits)

    @property
    def is_empty(self) -> bool:
        return not self.ready and not any(self.stages.values())

    def at(self, stage: int) -> NumberSet:
        return self.ready.all if stage == READY else self.stages[stage]

    def last_of(self, *states: TaskState) -> int:
        """Return the highest number of a task in these states, or 0."""
        found = (self.at(stage) for state in states for stage in STAGES_OF[state])
        return max((numbers.last() for numbers in found if numbers), default=0)

    def count(self, state: TaskState) -> int:
        return sum(len(self.at(stage)) for stage in STAGES_OF[state])


class ReadyTasks:
    """The numbers of a bucket's ready tasks, in all and by lane."""

    __slots__ = ("_by_rank", "all", "by_lane", "order")

    def __init__(self) -> None:
        self.all = NumberSet()
        self.by_lane: dict[Lane, NumberSet] = {}
        """No set in it is empty."""
        self.order: SortedList[Lane] = SortedList()
        """The keys of `by_lane`, sorted."""
        self._by_rank: dict[int, NumberSet] | None = None
        """The numbers by negated priority. It is maintained only after `oldest` has needed it."""

    def __len__(self) -> int:
        return len(self.all)

    def add(self, lane: Lane, block: int, bits: int) -> None:
        numbers = self.by_lane.get(lane)
        if numbers is None:
            numbers = self.by_lane[lane] = NumberSet()
            self.order.add(lane)
        numbers.add(block, bits)
        self.all.add(block, bits)
        if self._by_rank is not None:
            self._by_rank.setdefault(lane[0], NumberSet()).add(block, bits)

    def remove(self, lane: Lane, block: int, bits: int) -> None:
        numbers = self.by_lane[lane]
        numbers.remove(block, bits)
        self.all.remove(block, bits)
        if not numbers:
            del self.by_lane[lane]
            self.order.remove(lane)
        if self._by_rank is not None:
            self._by_rank[lane[0]].remove(block, bits)
            if not self._by_rank[lane[0]]:
                del self._by_rank[lane[0]]

    def oldest(self) -> tuple[int, int]:
        """Return the best negated priority and its oldest task's number. A task must be ready."""
        best = self.order[0][0]
        if best == self.order[-1][0]:
            return best, self.all.first()
        if self._by_rank is None:
            self._by_rank = {}
            for (rank, _), numbers in self.by_lane.items():
                merged = self._by_rank.setdefault(rank, NumberSet())
                for block, bits in numbers.blocks():
                    merged.add(block, bits)
        return best, self._by_rank[best].first()


def oldest_to_claim(among: Sequence[ReadyTasks]) -> int | None:
    """Return the number of the oldest task of the highest priority, whichever queue it is in."""
    candidates = [ready.oldest() for ready in among if ready.by_lane]
    return min(candidates)[1] if candidates else None


def next_to_claim(among: Sequence[ReadyTasks], rotation: int) -> int | None:
    """Return the number of a task of the highest priority: the oldest in the queue served next.

    As `rotation` increases, each queue with such a task is served once for each item of `among`.
    """
    if len(among) == 1 and len(among[0].by_lane) == 1:  # The common case: one queue and priority.
        return among[0].all.first()
    orders = [ready.order for ready in among if ready.by_lane]
    if not orders:
        return None
    # The lanes of the highest priority come first in each order. `rotation` picks among them.
    best_rank = min([order[0][0] for order in orders])
    first_worse_lane = (best_rank + 1, "")
    counts = [order.bisect_left(first_worse_lane) for order in orders]
    rotation %= sum(counts)
    while rotation >= counts[0]:
        rotation -= counts.pop(0)
        del orders[0]
    lane = orders[0][rotation]
    return min([ready.by_lane[lane].first() for ready in among if lane in ready.by_lane])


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

    def __reversed__(self) -> Iterator[int]:
        for block in reversed(self._order):
            bits = self._blocks[block]
            while bits:
                position = bits.bit_length() - 1
                yield (block << BLOCK_SHIFT) + position
                bits ^= BITS[position]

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

    def last(self) -> int:
        """Return the largest number. The set must not be empty."""
        block = self._order[-1]
        return (block << BLOCK_SHIFT) + self._blocks[block].bit_length() - 1

    def above(self, number: int) -> Iterator[int]:
        """Yield the numbers above `number` in order. The set must not change meanwhile."""
        block = (number + 1) >> BLOCK_SHIFT
        position = (number + 1) & BLOCK_MASK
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


class RateCounter:
    """Counts a queue's events in the current and the previous minute of cluster time.

    The counts cover only the entries that this node applied since it started or installed a
    snapshot. They are in no snapshot or digest.
    """

    __slots__ = ("_current", "_minute", "_previous")

    def __init__(self) -> None:
        self._minute = 0
        self._current = [0, 0, 0, 0]
        self._previous = [0, 0, 0, 0]

    def add(self, event: int, now_ms: int, count: int) -> None:
        if now_ms // MINUTE_MS != self._minute:
            self._rotate(now_ms // MINUTE_MS)
        self._current[event] += count

    def rates(self, now_ms: int) -> QueueRates:
        """Return the rates per minute. Events of the previous minute are assumed to be evenly
        spread."""
        if now_ms // MINUTE_MS != self._minute:
            self._rotate(now_ms // MINUTE_MS)
        rest = 1 - now_ms % MINUTE_MS / MINUTE_MS
        counts = zip(self._current, self._previous, strict=True)
        return QueueRates(*[current + previous * rest for current, previous in counts])

    def _rotate(self, minute: int) -> None:
        nothing = [0, 0, 0, 0]
        self._previous = self._current if minute == self._minute + 1 else nothing
        self._current = [0, 0, 0, 0]
        self._minute = minute


_EMPTY = Bucket()
