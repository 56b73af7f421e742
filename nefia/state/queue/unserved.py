"""Finds the queues whose ready tasks no worker takes.

A worker hangs, or was given a misspelt queue. Tasks are still accepted, and nothing fails. But a
task that has waited for an hour proves nothing by itself: a busy worker may be on its way to it. So
the first task of a queue is *unserved* from when it became ready, or from when the last task ahead
of it finished. It is not unserved at all while a task ahead of it is leased. A task that exceeds
its worker's time limit loses its lease, and so excuses nothing.

This reads only the tasks, so a failover neither ends the wait nor begins it again.
"""

from collections.abc import Iterator

from attrs import frozen

from nefia.state.commands import NO_HOST, OWN_QUEUE_PREFIX
from nefia.state.queue.facts import is_scheduled
from nefia.state.queue.index import ANY, DEAD, DONE, LEASED, READY
from nefia.state.queue.tasks import Queue
from nefia.state.records import Task


@frozen
class Unserved:
    task: Task
    """The first task of its queue."""
    since_ms: int
    ready: int
    """How many tasks of the queue are ready."""


def unserved_queues(tasks: Queue, before_ms: int) -> Iterator[Unserved]:
    """Yield the queues that have been unserved since `before_ms` or longer, by name.

    nefia's own queues and scheduled jobs (`schedules`) have conditions of their own.
    """
    for queue in tasks.index.queues:
        task = None if queue.startswith(OWN_QUEUE_PREFIX) else _first_task(tasks, queue)
        if task is None or is_scheduled(task) or _ready_ms(task) > before_ms:
            continue
        bucket = tasks.index.bucket(queue, ANY)
        if any(_is_ahead(tasks, tasks.table[it], task) for it in bucket.at(LEASED)):
            continue
        since_ms = max([_ready_ms(task), *_ends_ahead_ms(tasks, task)])
        if since_ms <= before_ms:
            yield Unserved(task, since_ms, len(bucket.ready))


def _first_task(tasks: Queue, queue: str) -> Task | None:
    """Return the oldest ready task, or if that may wait for its host, one that does not."""
    ready = tasks.index.bucket(queue, ANY).at(READY)
    if not ready:
        return None
    oldest = tasks.table[ready.first()]
    if not tasks.order.is_ordered(oldest):
        return oldest
    number = tasks.order.next_to_claim(queue, [ANY])
    return None if number is None else tasks.table[number]


def _ready_ms(task: Task) -> int:
    """A task whose lease has expired keeps its `run_at_ms`."""
    return max(task.run_at_ms, task.updated_ms)


def _is_ahead(tasks: Queue, other: Task, waiting: Task) -> bool:
    """Tell whether a worker that would take `waiting` can have claimed `other` instead.

    If it cannot, the worker of `other` is one that takes only the tasks of another host.
    """
    if other.host == waiting.host:
        return True
    if (-other.priority, other.number) < (-waiting.priority, waiting.number):
        return True
    # The waiting task may have become available only after that claim.
    return _ready_ms(waiting) > waiting.created_ms or tasks.order.is_ordered(waiting)


def _ends_ahead_ms(tasks: Queue, waiting: Task) -> Iterator[int]:
    """Yield when the newest tasks ahead of `waiting` finished. A worker pauses between tasks."""
    for host in (ANY, waiting.host or NO_HOST):
        bucket = tasks.index.bucket(waiting.queue, host)
        for finished in (bucket.at(DONE), bucket.at(DEAD)):
            if finished and _is_ahead(tasks, last := tasks.table[finished.last()], waiting):
                yield last.finished_ms
