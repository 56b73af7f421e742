"""Counts the tasks of each queue that have failed since its last success.

A pushed version of a worker that fails every task still runs, so only its queue shows the fault.
Nothing here is replicated: a node counts the reports that it has applied since it got its state.
"""

from collections import OrderedDict

from attrs import define, field, frozen

from nefia.api.task_facts import Ending
from nefia.state.records import Task

MAX_QUEUES = 1024
"""Beyond this, the queue whose last report is the oldest is forgotten."""
MAX_TASKS = 8


@frozen
class Streak:
    """The times are cluster time."""

    last_success_ms: int = 0
    """When the queue's last task has succeeded; 0 if that is not known."""
    began_ms: int = 0
    """When the first attempt since then has failed; 0 if none has."""
    tasks: int = 0
    """How many different tasks have failed an attempt since then, up to `MAX_TASKS`."""


@define
class _Tally:
    last_success_ms: int = 0
    began_ms: int = 0
    numbers: frozenset[int] = field(factory=frozenset)


class Streaks:
    def __init__(self) -> None:
        self._queues: OrderedDict[str, _Tally] = OrderedDict()

    def of(self, queue: str) -> Streak:
        tally = self._queues.get(queue) or _Tally()
        return Streak(tally.last_success_ms, tally.began_ms, len(tally.numbers))

    def note(self, task: Task, ending: Ending, now: int) -> None:
        """Count a worker's report."""
        if ending is Ending.SUCCEEDED:
            tally = self._tally(task.queue)
            tally.last_success_ms = now
            if tally.numbers:
                tally.began_ms = 0
                tally.numbers = frozenset()
        elif ending is Ending.FAILED:
            tally = self._tally(task.queue)
            tally.began_ms = tally.began_ms or now
            if len(tally.numbers) < MAX_TASKS:
                tally.numbers |= {task.number}

    def _tally(self, queue: str) -> _Tally:
        if queue in self._queues:
            self._queues.move_to_end(queue)
        else:
            self._queues[queue] = _Tally()
            if len(self._queues) > MAX_QUEUES:
                self._queues.popitem(last=False)
        return self._queues[queue]
