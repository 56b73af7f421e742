"""Limits the leader's unapplied entries by the work that applying them will take.

Every node applies the entries that commit together in one go, with no heartbeat in between. Their
size does not predict that work: a short claim can change 1,000 tasks. So the leader estimates each
command's effort (`limits.effort`), and a command that does not fit waits until earlier entries are
applied.

An *effort* of 1 is the work of changing one small record. The leader does not know in advance which
tasks a command will change, so it assumes the largest task, whose effort is `task_effort`.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from nefia.state import commands
from nefia.state.commands import Command
from nefia.state.limits import EFFORT_BYTES, MAX_ANSWER_BYTES, MAX_EXPIRIES_PER_APPLY, effort
from nefia.state.machine import Machine

MAX_EFFORT = 2048
"""The budget, worth some tens of milliseconds. The last command may overdraw it."""
SESSION_EFFORT = 8
"""The effort of a session with the maximum number of labels."""
QUEUE_EFFORT = 8
"""The effort of a queue or host that may be new."""
RESTORED_RECORD_BYTES = 32
"""The minimum size of a restored record."""


def _push(command: commands.PushTasks, task_effort: int) -> int:
    """Estimate a push. A task with a key may be answered with an existing task of any size."""
    total = 0
    if len(command.tasks) > 1:
        total = QUEUE_EFFORT * len({(new.queue, new.host) for new in command.tasks})
    for new in command.tasks:
        total += task_effort if new.key else 1
    return total


def _claim(command: Command, task_effort: int) -> int:
    """Estimate a claim. Its tasks fit into one answer."""
    return min(command.weight * task_effort, command.weight + effort(MAX_ANSWER_BYTES))


_EFFORTS: dict[type[Command], Callable[[Any, int], int]] = {
    commands.PushTasks: _push,
    commands.PushInSlot: _push,
    commands.PushBeaconEvent: _push,
    commands.PushClusterEvent: _push,
    commands.PushPeriod: lambda push, task_effort: (
        _push(push, task_effort) + push.weight - len(push.tasks)
    ),
    commands.ClaimTasks: _claim,
    commands.ClaimOldestTasks: _claim,
    commands.ClaimTasksV4: _claim,
    commands.ClaimOldestTasksV4: _claim,
    commands.ReleaseClaim: _claim,
    commands.ReleaseDelivery: _claim,
    commands.RestorePart: lambda part, _: (
        1 + len(part.periods) + len(part.tasks + part.sessions) // RESTORED_RECORD_BYTES
    ),
    commands.PutValue: lambda _, task_effort: 1,
    commands.DeleteValue: lambda _, task_effort: 1,
    commands.PutValueInSlot: lambda _, task_effort: 1,
    commands.DeleteValueInSlot: lambda _, task_effort: 1,
    commands.TouchSession: lambda _, task_effort: SESSION_EFFORT,
    commands.UpdateSession: lambda _, task_effort: SESSION_EFFORT,
    commands.CloseSession: lambda _, task_effort: SESSION_EFFORT,
}
"""Estimates a command's effort from that of the largest task. Any other command counts as `weight`
such tasks."""


class ApplyBudget:
    """The effort of the entries that the leader has proposed but not applied."""

    def __init__(self) -> None:
        self.left = MAX_EFFORT
        """The effort that may still be proposed. Nothing is proposed while it is 0 or less."""
        self._term = 0
        self._entries: deque[tuple[int, int]] = deque()
        """The index and effort of each unapplied entry."""
        self._taken = 0
        """The effort of the entry that is being built."""
        self._expiries = 0
        """The effort that each command adds by expiring records, while many are overdue."""
        self._task_effort = 1
        """The effort of the largest task that may exist once the pending entries are applied."""

    def slide(self, term: int, applied_index: int, machine: Machine, time_ms: int) -> bool:
        """Release the effort of applied entries, and return whether another entry may be made."""
        entries = self._entries
        while entries and (entries[0][0] <= applied_index or term != self._term):
            _, entry_effort = entries.popleft()
            self.left += entry_effort
        self._term = term
        known = effort(machine.largest_task_bytes)
        self._task_effort = max(self._task_effort, known) if entries else known
        self._expiries = MAX_EXPIRIES_PER_APPLY if machine.has_backlog(time_ms) else 0
        return self.left > 0

    def take(self, command: Command, size_bytes: int) -> None:
        """Charge `command`, whose encoded size is `size_bytes`, to the next entry."""
        estimate = _EFFORTS.get(type(command))
        if estimate is not None:
            taken = estimate(command, self._task_effort)
        else:
            taken = command.weight * self._task_effort
        taken += self._expiries
        if size_bytes >= EFFORT_BYTES:
            taken += effort(size_bytes)
            if isinstance(command, commands.PushTasks):
                size_bytes = max([len(new.payload) for new in command.tasks])
            self._task_effort = max(self._task_effort, effort(size_bytes))
        self._taken += taken
        self.left -= taken

    def proposed(self, index: int) -> None:
        """Assign the effort charged since the last call to the entry at `index`."""
        self._entries.append((index, self._taken))
        self._taken = 0
