"""Describes each change of a session or task for the clients of `watch`."""

from attrs import frozen
from msgspec.structs import replace

from nefia.state.records import CANCELLED, DEAD, DONE, LEASED, PENDING, Session, Task, TaskState

MAX_ERROR_CHARACTERS = 200
"""The length to which a task's error is cut in a watch event."""


_TASK_CHANGES: dict[tuple[TaskState, TaskState], str] = {
    (PENDING, LEASED): "claimed",
    (LEASED, LEASED): "extended",
    (LEASED, DONE): "done",
    (PENDING, DONE): "done",
    (DEAD, DONE): "done",
    (LEASED, PENDING): "failed",
    (LEASED, DEAD): "dead",
    (PENDING, PENDING): "released",  # The cancellation of a detached task ends its delay.
    (PENDING, CANCELLED): "cancelled",
    (LEASED, CANCELLED): "cancelled",
    (DEAD, PENDING): "retried",
    (CANCELLED, PENDING): "retried",
}


@frozen
class WatchEvent:
    """A change of a session or task, as watchers see it."""

    change: str
    """The name of the change, such as "claimed"."""
    record: Session | Task
    """The record after the change, or its last value if it was removed. A task has no payload or
    result here, and only the start of its error."""


def task_event(old: Task | None, new: Task | None) -> WatchEvent:
    task = new or old
    assert task is not None
    if old is None:
        change = "pushed"
    elif new is None:
        change = "removed"
    elif new.state in (PENDING, DEAD) and old.state is LEASED and new.lease_expires_ms:
        change = "lease_lost"  # `lease_expires_ms` stays set only if the lease ran out.
    elif new.state is PENDING and old.state is LEASED and new.attempt < old.attempt:
        change = "released"
    else:
        change = _TASK_CHANGES[old.state, new.state]
    error = task.error[:MAX_ERROR_CHARACTERS]
    return WatchEvent(change, replace(task, payload=b"", result=b"", error=error))


def session_event(old: Session | None, new: Session | None, now: int) -> WatchEvent:
    session = new or old
    assert session is not None
    if old is None:
        change = "opened"
    elif new is None:
        change = "expired" if old.expires_ms <= now else "closed"
    elif (old.cwd, old.labels) == (new.cwd, new.labels):
        change = "used"
    else:
        change = "updated"
    return WatchEvent(change, session)


def is_unseen(old: Task, new: Task) -> bool:
    """Tell whether a change is no event: a result is cut, or the state makes a note in a task."""
    if old.state is not new.state:
        return False
    is_note = new.has_used_reserve > old.has_used_reserve or new.is_restored > old.is_restored
    return old.state is TaskState.DONE or is_note
