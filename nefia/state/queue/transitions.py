"""What a new feature level and a restore do to the stored tasks."""

from msgspec.structs import replace

from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.state import commands
from nefia.state.migrations.task_facts import with_facts
from nefia.state.queue.failed import FailedTasks
from nefia.state.queue.tasks import UNFINISHED, Queue
from nefia.state.records import (
    DeadTaskKeeping,
    QueueLevel,
    Task,
    TaskRetention,
)


def begin_keeping(queue: Queue) -> None:
    queue.keeping = queue.keeping or DeadTaskKeeping(dropped=0)


def begin_evicting(queue: Queue) -> None:
    """Begin the rules of feature level 12.

    An upgraded state does not know whether its retention was written, so its tasks stay until
    the leader says so (`SetRetention`). A new cluster has nothing to lose meanwhile.
    """
    if queue.retention is None:
        queue.retention = TaskRetention(is_upper_bound=not queue.table)
        queue.order.begin()


def begin_level_13(queue: Queue) -> None:
    """Give the stored tasks their facts. Watchers get no events for that."""
    if queue.level is not None:
        return
    queue.level = QueueLevel(LEVEL_OF_0_12)
    observe = queue.table.observe
    queue.table.observe = None
    redone = queue.failed.redone.snapshot()
    queue.failed = FailedTasks(queue.table, is_level_13=True)
    periods = dict(queue.index.periods.records)
    reserved = queue.reserved()
    for old in queue.table.snapshot():
        new = with_facts(old, periods.get(old.number), reserved)
        if new is not old:
            _replace_facts(queue, old, new)
        queue.failed.add(new)
    for mark in redone:
        queue.failed.load(mark)
    queue.table.observe = observe


def _replace_facts(queue: Queue, old: Task, new: Task) -> None:
    if old.is_finished:
        queue.finished.remove(old)
    queue.table.put(new.number, new, old)
    if new.is_finished:
        queue.finished.add(new)
    queue.index.replace_schedule(old, new)
    queue.dead.replace_schedule(old, new)


def take_over_from(queue: Queue, old: Queue) -> None:
    """Complete a restored queue with what a restore keeps of the queue that it replaces."""
    queue.index.finish_insert()
    queue.last_task = max(queue.last_task, old.last_task)
    queue.last_token = max(queue.last_token, old.last_token)
    queue.retention_ms = old.retention_ms
    queue.keeping = old.keeping
    queue.retention = old.retention
    queue.reserved = old.reserved
    if old.retention is not None and _may_be_from_below_level_12(queue):
        queue.order.begin()
    if old.level is not None:
        begin_level_13(queue)
        mark_restored(queue)
    queue.table.observe = old.table.observe


def _may_be_from_below_level_12(queue: Queue) -> bool:
    """A later state without any order has only queues that keep none."""
    if queue.order.hosts.records:
        return False
    return not any(task.level_of_values() for task in queue.table.snapshot())


def mark_restored(queue: Queue) -> None:
    """Note that the unfinished tasks of all hosts may have run since (`detached`)."""
    if queue.level is None:
        return
    for name, host in queue.index.hosts():
        for state in () if name.startswith(commands.OWN_QUEUE_PREFIX) else UNFINISHED:
            for number in queue.index.numbers_after(0, name, state, host):
                task = queue.table[number]
                if not queue.detached.has_begun(task):
                    queue.table.put(number, replace(task, is_restored=True), task)
