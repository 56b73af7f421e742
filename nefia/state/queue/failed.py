"""Looks after the failed tasks, which stay while the successful ones around them are evicted.

A command fails, and an operator pushes it again by hand, with success. `queue retry --failed` then
skips the failure, because it sees the later task. That task may be gone a minute later, and the
command must not run a third time. So when a success goes, the newest earlier failure with the same
work (`api.task_facts`) is marked as *redone*. That failure stands for the older ones.

A backlog of 12,000 commands that each fail with 15 KB of output would fill a small state for a day,
and no task of any queue could be claimed. So a state that is short of room *cuts* the oldest of
those results (`share` says when). The task, its exit code and the end of its output stay.

Only `redone` is replicated.
"""

import math
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Annotated, TypeAlias

import msgspec
from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.api.task_facts import Work, is_shared_by_schedules
from nefia.state import footprint
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.limits import RESULT_MEMORY_MS, SHORT_TEXT_BYTES
from nefia.state.migrations.task_facts import work_of_level_12
from nefia.state.queue.facts import (
    exit_code_of,
    has_failed,
    schedule_of,
    work_done_by,
    work_left_by,
)
from nefia.state.queue.index import NUMBER_BITS, Timer, timer_ms, timer_number
from nefia.state.records import DONE, RedoneTask, Task
from nefia.state.tables import NumberedTable, Table

KEPT_CHARACTERS = 200
"""How much of the end of its output a cut result keeps. An unknown outcome is noted there."""
LONG_RESULT_BYTES = 1536
"""A longer result can be cut. A task with a shorter one counts less than it did while it waited.
A cut result is shorter, even if each character is escaped."""
MAX_READ_FAILURES = 64
"""A success of no schedule marks the failures of the schedules among so many with its payload."""
CUT = "Its result was long, and only the exit code is still kept."
SHORTENED = " [shortened, since the state was full] "

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class _CommandResult(msgspec.Struct, forbid_unknown_fields=True):
    """What `queue work` stores for a command that has failed."""

    exit_code: _Count
    output: str
    omitted_bytes: _Count


def cut(task: Task) -> Task:
    """Return a failed task without most of its long result."""
    try:
        result = msgspec.json.decode(task.result, type=_CommandResult)
    except msgspec.DecodeError, UnicodeError:  # Another kind of worker has stored it.
        return replace(task, result=b'{"exit_code":%d}' % exit_code_of(task), error=CUT)
    result.omitted_bytes += len(result.output[:-KEPT_CHARACTERS].encode())
    result.output = result.output[-KEPT_CHARACTERS:]
    return replace(task, result=msgspec.json.encode(result))


def shortened(error: str) -> str:
    """Return the beginning and the end of an error for which the state has no room."""
    if footprint.of_text(error) <= SHORT_TEXT_BYTES:
        return error
    text = error.encode("ascii", errors="backslashreplace").decode()  # ASCII counts the least.
    if len(text) <= SHORT_TEXT_BYTES:
        return text
    half = (SHORT_TEXT_BYTES - len(SHORTENED)) // 2
    return text[:half] + SHORTENED + text[-half:]


def _is_followed(task: Task) -> bool:
    return has_failed(task) and not task.queue.startswith(OWN_QUEUE_PREFIX)


def _entry(work: Work, number: int) -> int:
    return (hash(work) << NUMBER_BITS) + number


def _timer_of(task: Task) -> Timer | None:
    """Return from when the result of a failed task may be cut, or None if it is short."""
    if len(task.result) <= LONG_RESULT_BYTES or task.error:
        return None
    return ((task.finished_ms + RESULT_MEMORY_MS) << NUMBER_BITS) + task.number


class FailedTasks:
    """The failed tasks of all queues but nefia's own."""

    def __init__(self, table: NumberedTable[Task], is_level_13: bool) -> None:
        self._left_by = work_left_by if is_level_13 else work_of_level_12
        self._done_by = work_done_by if is_level_13 else work_of_level_12
        self._most_read = MAX_READ_FAILURES if is_level_13 else 1
        self.redone: Table[int, RedoneTask] = Table()
        self.long_bytes = 0
        """What the results that can be cut count against the state limit."""
        self._table = table
        self._queues: Counter[str] = Counter()
        """The number of failed tasks of each queue that has any."""
        self._by_work: SortedList[int] = SortedList()
        """Each entry is like a `Timer`, with a work's hash for the time."""
        self._long: SortedList[Timer] = SortedList()

    def add(self, task: Task) -> None:
        """Note a task that has finished, or has been loaded."""
        if not _is_followed(task):
            return
        self._queues[task.queue] += 1
        self._by_work.update(_entry(work, task.number) for work in self._left_by(task))
        if timer := _timer_of(task):
            self._long.add(timer)
            self.long_bytes += footprint.weighted(len(task.result))

    def remove(self, task: Task) -> None:
        """Forget a task that is retried or removed."""
        if task.queue not in self._queues or not _is_followed(task):
            return
        self._queues[task.queue] -= 1
        if not self._queues[task.queue]:
            del self._queues[task.queue]
        for work in self._left_by(task):
            self._by_work.remove(_entry(work, task.number))
        self.forget_result(task)
        if self.is_redone(task):
            self.redone.remove(task.number)

    # Failures that were redone.

    def is_redone(self, task: Task) -> bool:
        return task.number in self.redone.records

    def load(self, record: RedoneTask) -> None:
        """Add a record of a snapshot, after the tasks. One without a failed task is dropped."""
        task = self._table.get(record.number)
        if task and _is_followed(task):
            self.redone.put(task.number, record)

    def note_going(self, task: Task) -> None:
        """Before a task is removed, mark the failure for which it shows that the work is done."""
        if task.queue not in self._queues:
            return
        has_succeeded = task.state is DONE and not has_failed(task)
        if not has_succeeded and not self.is_redone(task):
            return
        for work in self._done_by(task):
            for failure in self._newest_failures(work, before=task.number):
                if not self.is_redone(failure):
                    self.redone.put(failure.number, RedoneTask(failure.number))

    def _newest_failures(self, work: Work, before: int) -> Iterable[Task]:
        """Return the newest failure of each schedule that has left this work."""
        earlier = self._by_work.irange(_entry(work, 0), _entry(work, before - 1), reverse=True)
        tasks = (self._table[timer_number(entry)] for entry in earlier)
        # Hashes differ between the nodes, and may collide.
        failures = (each for each in tasks if work in self._left_by(each))
        newest: dict[str, Task] = {}
        for failure in islice(failures, self._most_read if is_shared_by_schedules(work) else 1):
            newest.setdefault(schedule_of(failure), failure)
        return newest.values()

    # Long results.

    @property
    def cuttable_from_ms(self) -> float:
        """The time from which `oldest_long` may be cut. It is infinite if no result is long."""
        return timer_ms(self._long[0]) if self._long else math.inf

    @property
    def oldest_long(self) -> Task:
        return self._table[timer_number(self._long[0])]

    def forget_result(self, task: Task) -> None:
        if timer := _timer_of(task):
            self._long.remove(timer)
            self.long_bytes -= footprint.weighted(len(task.result))
