"""The result that `nefia queue work` stores, and that `nefia queue push --wait` reads."""

from __future__ import annotations

import msgspec

from nefia.api.queue import Task


class CommandResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    exit_code: int
    output: str
    """The end of stdout and stderr together, masked."""
    omitted_bytes: int
    """How much the command has printed before `output`."""
    is_outcome_unknown: bool = False
    """With `--ssh`: the command may have begun, and its host has not reported its end."""
    killed: tuple[str, ...] = ()
    """The processes that still ran at the command's exit, and were killed, as "sleep (pid 12)"."""
    remaining: tuple[str, ...] = ()
    """The processes that had left the command's process group, and were left running."""
    masked: tuple[str, ...] = ()
    """The variables whose values were replaced in `output`."""

    def notes(self) -> list[str]:
        """Return what a reader of the output has to know, in sentences."""
        notes = []
        if self.killed:
            notes.append(
                f"Still running at the command's exit, and killed: {', '.join(self.killed)}. "
                "A script must wait for the work that it puts in the background."
            )
        if self.remaining:
            notes.append(f"Left running: {', '.join(self.remaining)}.")
        if self.masked:
            notes.append(
                f"*** stands for text from the value of {', '.join(self.masked)}. "
                "To keep a harmless value readable, set it for the command alone: "
                "-- env NAME=value COMMAND"
            )
        return notes

    def with_notes_as_output(self) -> CommandResult:
        """Return the result with its notes at the end of the output, instead of in fields."""
        output = self.output
        if notes := self.notes():
            lines = [output.removesuffix("\n")] if output else []
            output = "\n".join([*lines, *(f"[{each}]" for each in notes), ""])
        return CommandResult(self.exit_code, output, self.omitted_bytes, self.is_outcome_unknown)

    def without_output(self) -> CommandResult:
        """Return the part that fits even into a full state."""
        omitted_bytes = self.omitted_bytes + len(self.output.encode(errors="replace"))
        return CommandResult(self.exit_code, "", omitted_bytes, self.is_outcome_unknown)

    @staticmethod
    def in_task(task: Task) -> CommandResult | None:
        """Return the task's result, or None if another kind of worker has stored it."""
        try:
            return msgspec.convert(task.result, CommandResult)
        except msgspec.ValidationError:
            return None


def has_failed(task: Task) -> bool:
    """Return True for a dead task, and for a done one whose command has not exited with 0."""
    result = CommandResult.in_task(task)
    return task.state == "dead" or (result is not None and result.exit_code != 0)


def outcome_text(task: Task) -> str:
    """Say in a few words how the command of a done task has ended; "" for other tasks."""
    result = CommandResult.in_task(task)
    if result is None:
        return ""
    if result.is_outcome_unknown:
        return "unknown"
    return f"failed:{result.exit_code}" if result.exit_code else "ok"
