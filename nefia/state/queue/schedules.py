"""Finds each scheduled job's last success, and the runs that no worker has picked up.

A nightly backup, for example, gets one task a day from its service's `schedule`, or from
`nefia queue push --period`. A *job* is a queue and a host that have such tasks, and a *period* is
the time for which one task stands.
"""

from collections.abc import Iterator
from itertools import islice

from attrs import frozen

from nefia.state.commands import NO_HOST
from nefia.state.queue.facts import is_scheduled
from nefia.state.queue.index import (
    ANY,
    CANCELLED,
    DEAD,
    DELAYED,
    DONE,
    LEASED,
    READY,
    Bucket,
)
from nefia.state.queue.pushes import REPLACED
from nefia.state.queue.tasks import Queue
from nefia.state.records import Task

MAX_READ_TASKS = 8
"""How many of a job's ready tasks are read, and how many of its cancelled ones."""


@frozen
class Backlog:
    """The periods of a job that wait while no worker works on the job."""

    task: int
    """The number of the oldest task that is ready."""
    periods: int
    """A lower bound of the missed periods, including any that `--only-newest` has cancelled."""
    since_ms: int
    """When the first missed task became ready, or when the job last ran if that is later."""


@frozen
class Job:
    queue: str
    host: str
    last_done: Task | None
    backlog: Backlog | None


def scheduled_jobs(tasks: Queue) -> Iterator[Job]:
    """Yield all jobs. The cost grows with the number of jobs, not with the number of tasks."""
    for queue, host in tasks.index.scheduled:
        bucket = tasks.index.bucket(queue, host or NO_HOST)
        done = bucket.at(DONE)
        last_done = tasks.table[done.last()] if done else None
        # Tasks behind a retry wait for their host, and not for a worker.
        backlog = None if tasks.order.is_held_up(queue, host) else _backlog(tasks, queue, bucket)
        yield Job(queue, host, last_done, backlog)


def last_run(tasks: Queue, queue: str) -> Task | None:
    """Return the task of this queue that runs, or else the newest."""
    bucket = tasks.index.bucket(queue, ANY)
    stages = (LEASED,) if bucket.at(LEASED) else (READY, DELAYED, DONE, DEAD, CANCELLED)
    newest = [bucket.at(stage).last() for stage in stages if bucket.at(stage)]
    return tasks.table[max(newest)] if newest else None


def _backlog(tasks: Queue, queue: str, bucket: Bucket) -> Backlog | None:
    def read(stage: int, after: int) -> list[Task]:
        return [tasks.table[it] for it in islice(bucket.at(stage).above(after), MAX_READ_TASKS)]

    ready = [*filter(is_scheduled, read(READY, after=0))]
    if not ready or bucket.at(LEASED):
        return None
    finished = [bucket.at(DONE), bucket.at(DEAD)]
    last_runs = [tasks.table[numbers.last()] for numbers in finished if numbers]
    last_run_number = max((each.number for each in last_runs), default=0)
    cancelled = read(CANCELLED, after=last_run_number)
    missed = [each for each in cancelled if each.error == REPLACED] + ready
    leased = tasks.index.bucket(queue, ANY).at(LEASED)
    if leased and leased.last() < missed[0].number:
        return None  # A worker is busy with the earlier tasks of other hosts.
    since_ms = max([missed[0].run_at_ms, *(each.finished_ms for each in last_runs)])
    return Backlog(ready[0].number, len(missed), since_ms)
