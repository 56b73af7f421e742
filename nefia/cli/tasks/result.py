"""The result that `nefia queue work` stores, and that `nefia queue push --wait` reads."""

from __future__ import annotations

import msgspec

from nefia.api.queue import Task


class CommandResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    exit_code: int
    output: str
    """The end of stdout and stderr together, masked."""
    omitted_bytes: int
    """How much the command has printed before `output`."""

    @staticmethod
    def in_task(task: Task) -> CommandResult | None:
        """Return the task's result, or None if another kind of worker has stored it."""
        try:
            return msgspec.convert(task.result, CommandResult)
        except msgspec.ValidationError:
            return None
