"""Reads a task's facts: the schedule whose run it is, and how its last attempt has ended.

From feature level 13 on, both are fields of the task. Below that level the fields are None, and the
task's key, result and error stand for them. `migrations.task_facts` fills the fields in when the
level rises. It leaves out the ordinary tasks, for which both ways give the same answer.
"""

import msgspec

from nefia.api import task_facts
from nefia.api.task_facts import DROPPED_RESULT, Ending, Work
from nefia.state.commands import OWN_QUEUE_PREFIX
from nefia.state.records import DEAD, DONE, Task


class _Result(msgspec.Struct):
    exit_code: int = 0


def schedule_of(task: Task) -> str:
    """Return the name of the schedule whose run this task is, or ""."""
    if task.schedule is not None:
        return task.schedule
    return "" if task.queue.startswith(OWN_QUEUE_PREFIX) else task_facts.derived_schedule(task.key)


def is_scheduled(task: Task) -> bool:
    return bool(schedule_of(task))


def ending_of(task: Task) -> Ending:
    if task.ending is not None:
        return task.ending
    return task_facts.derived_ending(task.state, task.result, task.error)


def has_failed(task: Task) -> bool:
    """Tell whether a task is dead, or is done and not known to have succeeded."""
    if task.state is not DONE:
        return task.state is DEAD
    if task.ending is not None:
        return task.ending is not Ending.SUCCEEDED
    # Below feature level 13, the `exit_code` in any program's result counts.
    result = task.result
    return result == DROPPED_RESULT or (b'"exit_code"' in result and exit_code_of(task) != 0)


def exit_code_of(done: Task) -> int:
    """Return the exit code in a finished task's result, or 0 if the result has none.

    With `--ssh` or `--retry-on`, `queue work` finishes a task even though its command has failed.
    """
    try:
        return msgspec.json.decode(done.result, type=_Result).exit_code
    except msgspec.DecodeError, UnicodeError:  # Other workers store what they like.
        return 0


def work_left_by(task: Task) -> list[Work]:
    return task_facts.work_left_by(task.queue, task.host, schedule_of(task), task.payload)


def work_done_by(task: Task) -> list[Work]:
    return task_facts.work_done_by(task.queue, task.host, schedule_of(task), task.payload)
