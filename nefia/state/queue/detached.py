"""Keeps track of the tasks whose work goes on without their worker.

`queue work --ssh` starts a command on a host, and the leader dies. The command goes on, so the next
worker must collect its result, and must not start it again. Such a worker says in its claim that it
*detaches* its tasks. Before it starts anything, it stores a *handle*, by which any worker finds the
work. The state never reads a handle.

| event            | before the handle is stored | after it                                     |
|------------------|-----------------------------|----------------------------------------------|
| the lease ends   | the attempt does not count  | the same, and the handle stays               |
| a cancellation   | the task is cancelled       | the lease ends, and the next worker stops it |
| a failed attempt | as for any task             | the handle goes; if cancelled, the task ends |
| a removal        | as for any task             | it is refused, as for a leased task          |
| a restore        | its next claim ends it      | the handle stays                             |

A restored task without a handle may have run after its snapshot, and nothing would show that. The
state learns only from a claim that a queue's tasks are detached. So a restore marks the unfinished
tasks of all hosts, and the mark matters only to such a claim. Other tasks run at least once.

A new tenure ends the leases of the last one's services at once, since those have been stopped.

The records count nothing against the state's limit. They are small, and last only while work runs.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from nefia.api.task_facts import Ending
from nefia.state.commands import DetachTask
from nefia.state.queue.facts import ending_of
from nefia.state.records import LEASED, Detached, Task
from nefia.state.tables import Table

WORKER_VANISHED = "Its worker has vanished, and the next one takes over."
AWAITS_STOP = "It is cancelled, and a worker has yet to stop its work."
ABANDONED = "It was abandoned, so its work may still run."
RESTORED = "It is not started, since a restore has brought it back, and it may have run already."


class DetachedTasks:
    def __init__(self) -> None:
        self.table: Table[int, Detached] = Table()

    def get(self, task: Task) -> Detached | None:
        return self.table.records.get(task.number)

    def has_begun(self, task: Task) -> bool:
        record = self.get(task)
        return record is not None and bool(record.handle)

    def is_cancelled(self, task: Task) -> bool:
        record = self.get(task)
        return record is not None and record.is_cancelled

    def overdue(self, now: int) -> Iterator[Detached]:
        """Yield the work that should have ended by now."""
        return (each for each in self.table.records.values() if 0 < each.overdue_ms <= now)

    def begun_before(self, term: int) -> list[int]:
        """Return the numbers of the tasks whose work a service of an earlier term has begun."""
        return sorted(each.number for each in self.table.records.values() if 0 < each.term < term)

    def load(self, record: Detached, task: Task | None) -> None:
        """Add a record of a snapshot. One that belongs to no unfinished task is dropped."""
        if task is not None and not task.is_finished:
            self.table.put(task.number, record)

    def note_claim(self, task: Task) -> None:
        """Call this before a task is leased to a worker that detaches it.

        A worker of another kind may have vanished with the task. Nobody knows whether its work has
        begun, and the record would say that it has not.
        """
        if self.get(task) is None and ending_of(task) is not Ending.UNKNOWN:
            self.table.put(task.number, Detached(task.number, "", 0, 0, is_cancelled=False))

    def begin(self, task: Task, command: DetachTask, now: int) -> None:
        overdue_ms = now + command.expected_ms if command.expected_ms else 0
        record = Detached(
            task.number, command.handle, now, overdue_ms, self.is_cancelled(task), command.term
        )
        self.table.put(task.number, record)

    def cancel(self, task: Task) -> None:
        self.table.put(task.number, replace(self.table.records[task.number], is_cancelled=True))

    def follow(self, task: Task) -> None:
        """Follow a change of the task."""
        if task.is_finished or (task.state is not LEASED and not self.has_begun(task)):
            self.forget(task)

    def forget(self, task: Task) -> None:
        if task.number in self.table.records:
            self.table.remove(task.number)
