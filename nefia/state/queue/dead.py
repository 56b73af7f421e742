"""Keeps track of the dead tasks whose work is still undone, so that none is forgotten.

Suppose that the task for an invoice dies, and that the tasks for other invoices succeed. The dead
task is *outstanding* until it is retried or removed, or until a later task has done the same work
and so has *made it good*. An outstanding task is *kept* when its retention ends.

`api.task_facts` says which tasks do the same work. nefia's own queues have no outstanding tasks.
"""

from collections import Counter

from sortedcontainers import SortedList

from nefia.api.task_facts import Work
from nefia.state import footprint
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.queue.facts import work_done_by, work_left_by
from nefia.state.queue.index import NUMBER_BITS, timer_number
from nefia.state.records import DeadTaskFate, Task
from nefia.state.tables import NumberedTable, Table

BUCKETS_OF_A_TASK = 3
"""The buckets of its queue, of its host, and of both may exist for one task alone."""


def _entry(work: Work, number: int) -> int:
    return (hash(work) << NUMBER_BITS) + number


class DeadTasks:
    """The dead tasks of all queues. Only `fates` is replicated."""

    def __init__(self) -> None:
        self.fates: Table[int, DeadTaskFate] = Table()
        self.outstanding: dict[tuple[str, str], SortedList[int]] = {}
        """The numbers of the outstanding tasks, for each queue and host that has any."""
        self._kept_bytes = 0
        self._kept_places: Counter[tuple[str, str]] = Counter()
        self._by_work: SortedList[int] = SortedList()
        """The outstanding tasks. Each entry is like a `Timer`, with a work's hash for the time."""

    def add(self, task: Task) -> None:
        """Note a task that has died, or has been loaded."""
        if not task.queue.startswith(OWN_QUEUE_PREFIX):
            self.outstanding.setdefault((task.queue, task.host), SortedList()).add(task.number)
            self._by_work.update(_entry(work, task.number) for work in work_left_by(task))

    def remove(self, task: Task) -> None:
        """Forget a dead task that is retried or removed."""
        if self.is_outstanding(task):
            self._settle(task)
        if self.is_kept(task):
            self._count_kept(task, -1)
        if self.fates.records.get(task.number):
            self.fates.remove(task.number)

    def replace_schedule(self, old: Task, new: Task) -> None:
        """Follow the migration of a task."""
        if self.is_outstanding(old):
            self._settle(old)
            self.add(new)

    def set_fate(self, task: Task, fate: DeadTaskFate) -> None:
        """Mark an outstanding task that has no fate yet."""
        self.fates.put(task.number, fate)
        if fate.is_made_good:
            self._settle(task)
        else:
            self._count_kept(task, 1)

    def is_outstanding(self, task: Task) -> bool:
        return task.number in self.outstanding.get((task.queue, task.host), ())

    def is_kept(self, task: Task) -> bool:
        fate = self.fates.records.get(task.number)
        return fate is not None and not fate.is_made_good

    def redone_by(self, done: Task, tasks: NumberedTable[Task]) -> Task | None:
        """Return an earlier outstanding task with the work of `done`, the same on all nodes."""
        for work in work_done_by(done):
            first = _entry(work, 0)
            last = _entry(work, done.number)
            for entry in self._by_work.irange(first, last):
                dead = tasks[timer_number(entry)]
                if work in work_left_by(dead):  # Hashes differ between the nodes, and may collide.
                    return dead
        return None

    @property
    def kept_bytes(self) -> int:
        """The most that the kept tasks count against the state limit."""
        buckets = BUCKETS_OF_A_TASK * len(self._kept_places)
        return self._kept_bytes + buckets * footprint.BUCKET_BYTES

    def _settle(self, task: Task) -> None:
        place = task.queue, task.host
        self.outstanding[place].remove(task.number)
        if not self.outstanding[place]:
            del self.outstanding[place]
        for work in work_left_by(task):
            self._by_work.remove(_entry(work, task.number))

    def _count_kept(self, task: Task, change: int) -> None:
        size_bytes = footprint.of_tasks(1, 0, footprint.of_content((task,)), buckets=0)
        if task.key:
            size_bytes += footprint.PERIOD_BYTES
        self._kept_bytes += change * size_bytes
        place = task.queue, task.host
        self._kept_places[place] += change
        if not self._kept_places[place]:
            del self._kept_places[place]
