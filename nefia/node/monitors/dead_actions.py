"""Reports the Reactor's dead tasks. They are replicated, so a standby can report them too."""

from nefia.api.queue import OUTBOX_QUEUE
from nefia.api.remarks.reactor import ActionsDead
from nefia.state.machine import Machine
from nefia.state.records import TaskState

MAX_ERROR_CHARACTERS = 200


def dead_actions(machine: Machine) -> ActionsDead | None:
    """Return the warning if any alert or command has used up its attempts."""
    tasks, _ = machine.list_tasks(OUTBOX_QUEUE, TaskState.DEAD, limit=1)
    if not tasks:
        return None
    count = machine.queue_stats(OUTBOX_QUEUE)[OUTBOX_QUEUE].dead
    error = " ".join(tasks[0].error.split())  # A command's output may have many lines.
    if len(error) > MAX_ERROR_CHARACTERS:
        error = f"{error[:MAX_ERROR_CHARACTERS]}..."
    return ActionsDead(count, tasks[0].host, error)
