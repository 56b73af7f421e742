"""Gives the tasks of feature level 12 and below their `schedule` and their `ending`."""

from collections.abc import Container

from msgspec.structs import replace

from nefia.api.task_facts import RETRY_OF, Work, names_a_period
from nefia.state.queue.facts import ending_of, has_failed
from nefia.state.records import Period, Task


def with_facts(task: Task, period: Period | None, reserved: Container[str]) -> Task:
    """Return the task with both fields, or the same object if it needs none.

    An ordinary task needs none, so that a state with a million of them is not held up.
    `reserved` has the queues of the services' schedules.
    """
    is_ordinary = not (period or task.error or "@" in task.key or has_failed(task))
    if is_ordinary or task.schedule is not None:
        return task
    schedule = ""
    if task.queue in reserved and names_a_period(task.key):
        schedule = task.queue
    elif period and not period.schedule.startswith(RETRY_OF):
        schedule = period.schedule
    return replace(task, schedule=schedule, ending=ending_of(task))


def work_of_level_12(task: Task) -> list[Work]:
    """Return what has marked a failure as redone below feature level 13."""
    before_period = task.key.partition("@")[0] if "@" in task.key else ""
    return [(task.queue, task.host, before_period, task.payload)]
