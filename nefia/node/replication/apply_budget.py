"""How much a leader has in its log and not applied, counted in what it will take to apply.

What is committed together is applied in one go, on every node, and no heartbeat comes between.
Bytes say nothing of that: a short claim can change 1,000 tasks. So the leader estimates the effort
of each command (`limits.effort`), and what does not fit waits until earlier entries are applied.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from nefia.state import commands
from nefia.state.commands import Command
from nefia.state.limits import EFFORT_BYTES, MAX_ANSWER_BYTES, MAX_EXPIRIES_PER_APPLY, effort
from nefia.state.machine import Machine

MAX_EFFORT = 2048
"""With the last command it may be more; some tens of milliseconds."""
SESSION_EFFORT = 8
"""Of one with all the labels that it may have."""
QUEUE_EFFORT = 8
"""Of a queue or host that may be new."""
RESTORED_RECORD_BYTES = 32
"""At least."""


def _push(command: commands.PushTasks, task_effort: int) -> int:
    """With a key, it may be answered with a task that is there."""
    total = 0
    if len(command.tasks) > 1:
        total = QUEUE_EFFORT * len({(new.queue, new.host) for new in command.tasks})
    for new in command.tasks:
        total += task_effort if new.key else 1
    return total


def _claim(command: Command, task_effort: int) -> int:
    """Its tasks fit into one answer."""
    return min(command.weight * task_effort, command.weight + effort(MAX_ANSWER_BYTES))


_EFFORTS: dict[type[Command], Callable[[Any, int], int]] = {
    commands.PushTasks: _push,
    commands.ClaimTasks: _claim,
    commands.ClaimOldestTasks: _claim,
    commands.ReleaseClaim: _claim,
    commands.RestorePart: lambda part, _: (
        1 + len(part.tasks + part.sessions) // RESTORED_RECORD_BYTES
    ),
    commands.TouchSession: lambda _, task_effort: SESSION_EFFORT,
    commands.UpdateSession: lambda _, task_effort: SESSION_EFFORT,
    commands.CloseSession: lambda _, task_effort: SESSION_EFFORT,
}
"""Of a command, given that of the largest task. Any other counts its `weight` in such tasks."""


class ApplyBudget:
    """`left`: the effort that may still be proposed; none at or below 0."""

    def __init__(self) -> None:
        self.left = MAX_EFFORT
        self._term = 0
        self._entries: deque[tuple[int, int]] = deque()
        """Index and effort of those that are not applied."""
        self._taken = 0
        """For the entry that is being made."""
        self._expiries = 0
        """What each command brings with it while much is overdue."""
        self._task_effort = 1
        """The effort of the largest task that there may be by the end of those entries."""

    def slide(self, term: int, applied_index: int, machine: Machine, time_ms: int) -> bool:
        """Whether the leader of `term` may make another entry, at this cluster time."""
        entries = self._entries
        while entries and (entries[0][0] <= applied_index or term != self._term):
            self.left += entries.popleft()[1]
        self._term = term
        known = effort(machine.largest_task_bytes)
        self._task_effort = max(self._task_effort, known) if entries else known
        self._expiries = MAX_EXPIRIES_PER_APPLY if machine.has_backlog(time_ms) else 0
        return self.left > 0

    def take(self, command: Command, size_bytes: int) -> None:
        """It goes into the next entry, where it has this size."""
        estimate = _EFFORTS.get(type(command))
        taken = (
            estimate(command, self._task_effort) if estimate else command.weight * self._task_effort
        )
        taken += self._expiries
        if size_bytes >= EFFORT_BYTES:
            taken += effort(size_bytes)
            if isinstance(command, commands.PushTasks):
                size_bytes = max([len(new.payload) for new in command.tasks])
            self._task_effort = max(self._task_effort, effort(size_bytes))
        self._taken += taken
        self.left -= taken

    def proposed(self, index: int) -> None:
        """What was taken since the last time is the entry at `index`."""
        self._entries.append((index, self._taken))
        self._taken = 0
