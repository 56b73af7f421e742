"""Counts what the finished tasks take, and knows which of them may go before their retention ends.

A queue that does 5,000 tasks a second would fill any state within minutes if it kept each of them
for a day. So from feature level 12 on, a successful task is *spare* once its producer has had time
to ask for it, and spare tasks are *evicted* when room is needed (`share` says when). They go from
the queue that holds the most, so that a busy queue does not cost a quiet one its history.

These tasks are never spare:

* a task that is dead or cancelled, or is done without having succeeded (`failed`);
* the last successful run of a schedule on a host;
* any task, while the operator has written a `task_retention` (`records.TaskRetention`).

The tasks of nefia's own queues and of beacons' events are neither counted nor evicted here. They
have bounds of their own, so a noisy host cannot stop the pushes of an application.

Nothing here is replicated: it all follows from the tasks.
"""

import heapq
import math
from collections.abc import Iterable, Iterator

from sortedcontainers import SortedList

from nefia.state import footprint
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.limits import OUTCOME_MEMORY_MS, RESULT_MEMORY_MS
from nefia.state.queue.facts import has_failed
from nefia.state.queue.index import NUMBER_BITS, Timer, timer_ms, timer_number
from nefia.state.queue.senders import is_key_of_a_sender
from nefia.state.records import DONE, Period, Task
from nefia.state.tables import NumberedTable, Table

STEP_MS = 100
"""Tasks become spare only at multiples of this, so that the queues are seldom searched."""
BATCH_BYTES = 32 * 1024
"""So much of one queue is evicted before the queues are compared again."""


def _is_counted(task: Task) -> bool:
    if task.queue[0] == OWN_QUEUE_PREFIX:
        return False
    return not (task.key and is_key_of_a_sender(task.key))


def _timer_of(task: Task) -> Timer | None:
    """Return when a finished task becomes spare, or None if its outcome keeps it."""
    if task.state is not DONE or has_failed(task):
        return None
    kept_ms = OUTCOME_MEMORY_MS if task.result == b"null" else RESULT_MEMORY_MS
    from_ms = task.finished_ms + kept_ms
    from_ms += -from_ms % STEP_MS
    return (from_ms << NUMBER_BITS) + task.number


class _OfQueue:
    """The finished tasks of one queue."""

    __slots__ = ("size_bytes", "spare")

    def __init__(self) -> None:
        self.size_bytes = 0
        self.spare: SortedList[Timer] = SortedList()
        """The tasks that are spare, or will be, in that order."""

    @property
    def spare_from_ms(self) -> float:
        return timer_ms(self.spare[0]) if self.spare else math.inf


class FinishedTasks:
    """The finished tasks of all queues. A task's period must be known while it is here."""

    def __init__(self, table: NumberedTable[Task], periods: Table[int, Period]) -> None:
        self.count = 0
        self.size_bytes = 0
        """What the tasks count against the state limit, without the index of their queues."""
        self.successful_bytes = 0
        """The part of `size_bytes` that the outcomes of the tasks do not keep."""
        self._table = table
        self._periods = periods
        self._queues: dict[str, _OfQueue] = {}
        self._runs: dict[tuple[str, str, str], SortedList[int]] = {}
        """The numbers of the successful runs, by queue, host and schedule."""
        self._spare_from_ms: float | None = None
        """The answer of `spare_from_ms`, unless it has to be looked up again."""

    # Following the queue.

    def load(self, tasks: Iterable[Task]) -> None:
        for task in tasks:
            if task.is_finished:
                self.add(task)

    def add(self, task: Task) -> None:
        """Note a task that has finished."""
        if not _is_counted(task):
            return
        queue = self._queues.get(task.queue)
        if queue is None:
            queue = self._queues[task.queue] = _OfQueue()
        size_bytes = footprint.of_finished(task)
        queue.size_bytes += size_bytes
        self.size_bytes += size_bytes
        self.count += 1
        timer = _timer_of(task)
        if timer is None:
            return
        self.successful_bytes += size_bytes
        if task.key:
            timer = self._add_run(task, timer)
        if timer:
            queue.spare.add(timer)
            if self._spare_from_ms is not None and timer_ms(timer) < self._spare_from_ms:
                self._spare_from_ms = timer_ms(timer)

    def remove(self, task: Task) -> None:
        """Forget a finished task that is removed or changed."""
        if not _is_counted(task):
            return
        queue = self._queues[task.queue]
        size_bytes = footprint.of_finished(task)
        self._uncount(task.queue, 1, size_bytes)
        timer = _timer_of(task)
        if timer is None:
            return
        self.successful_bytes -= size_bytes
        if task.key:
            timer = self._remove_run(task, timer)
        if timer:
            queue.spare.remove(timer)
            self._spare_from_ms = None

    def _uncount(self, name: str, count: int, size_bytes: int) -> None:
        self.count -= count
        self.size_bytes -= size_bytes
        queue = self._queues[name]
        queue.size_bytes -= size_bytes
        if not queue.size_bytes:
            del self._queues[name]

    def _add_run(self, task: Task, timer: Timer) -> Timer | None:
        """Return the timer that starts: a schedule's last run starts that of the run before."""
        period = self._periods.records.get(task.number)
        if period is None:
            return timer
        runs = self._runs.setdefault((task.queue, task.host, period.schedule), SortedList())
        runs.add(task.number)
        if runs[-1] != task.number:
            return timer
        return _timer_of(self._table[runs[-2]]) if len(runs) > 1 else None

    def _remove_run(self, task: Task, timer: Timer) -> Timer | None:
        """The inverse of `_add_run`: return the timer that ends."""
        period = self._periods.records.get(task.number)
        if period is None:
            return timer
        schedule = task.queue, task.host, period.schedule
        runs = self._runs[schedule]
        runs.remove(task.number)
        if not runs:
            del self._runs[schedule]
            return None
        return timer if runs[-1] > task.number else _timer_of(self._table[runs[-1]])

    # Evicting.

    @property
    def spare_from_ms(self) -> float:
        """The time from which any task is spare. It is infinite if none will be."""
        if self._spare_from_ms is None:
            times = [queue.spare_from_ms for queue in self._queues.values()]
            self._spare_from_ms = min(times, default=math.inf)
        return self._spare_from_ms

    def has_spare(self, position: int, now: int) -> bool:
        """Tell whether any queue has more than `position` spare tasks."""
        timers = (queue.spare for queue in self._queues.values())
        return any(len(each) > position and timer_ms(each[position]) <= now for each in timers)

    def take_spare(self, now: int) -> Iterator[list[Task]]:
        """Forget the spare tasks batch by batch, and yield each batch for the caller to remove.

        Each batch has the oldest spare tasks of the queue that holds the most by then.
        """
        largest = [
            (-queue.size_bytes, name, queue)
            for name, queue in self._queues.items()
            if queue.spare_from_ms <= now
        ]
        heapq.heapify(largest)
        while largest:
            _, name, queue = largest[0]
            yield self._take_oldest(queue, now)
            if queue.spare_from_ms <= now:
                heapq.heapreplace(largest, (-queue.size_bytes, name, queue))
            else:
                heapq.heappop(largest)

    def _take_oldest(self, queue: _OfQueue, now: int) -> list[Task]:
        """Do what `remove` does, for the first spare tasks of a queue at once."""
        tasks = []
        taken_bytes = 0
        first_later = (now + 1) << NUMBER_BITS
        for timer in queue.spare:
            if taken_bytes >= BATCH_BYTES or timer >= first_later:
                break
            task = self._table[timer_number(timer)]
            tasks.append(task)
            taken_bytes += footprint.of_finished(task)
            if task.key:
                self._remove_run(task, timer)
        del queue.spare[: len(tasks)]
        self._spare_from_ms = None
        self.successful_bytes -= taken_bytes
        self._uncount(tasks[0].queue, len(tasks), taken_bytes)
        return tasks

    def bytes_by_queue(self) -> dict[str, int]:
        return {name: queue.size_bytes for name, queue in self._queues.items()}
