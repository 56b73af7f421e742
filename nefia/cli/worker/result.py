"""The result that `nefia queue work` stores, and that `nefia queue push --wait` reads."""

import msgspec
from msgspec.structs import replace

from nefia.api.queue import Task
from nefia.api.task_facts import OUTCOME_UNKNOWN, Ending


class CommandResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    exit_code: int
    output: str
    """The end of stdout and stderr together, masked."""
    omitted_bytes: int
    """How much the command has printed before `output`."""
    killed: tuple[str, ...] = ()
    """The processes that still ran at the command's exit, and were killed, as "sleep (pid 12)".
    From 0.10.0 on, only a failed attempt has any."""
    remaining: tuple[str, ...] = ()
    """The processes that had left the command's process group, and were left running."""
    masked: tuple[str, ...] = ()
    """The variables whose values were replaced in `output`."""

    @property
    def is_outcome_unknown(self) -> bool:
        return self.exit_code != 0 and self.output.endswith(OUTCOME_UNKNOWN)

    def with_unknown_outcome(self, exit_code: int) -> CommandResult:
        output = self.with_notes_as_output().output
        if output and not output.endswith("\n"):
            output += "\n"
        return CommandResult(exit_code, output + OUTCOME_UNKNOWN, self.omitted_bytes)

    def with_line(self, sentence: str) -> CommandResult:
        """Return the result with a sentence of the worker's at the end of its output."""
        lines = [self.output.removesuffix("\n")] if self.output else []
        return replace(self, output="\n".join([*lines, f"[{sentence}]", ""]))

    def notes(self) -> list[str]:
        """Return what a reader of the output has to know, in sentences."""
        notes = []
        if self.killed:
            notes.append(
                f"Still running at the command's exit, and killed: {', '.join(self.killed)}."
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
        result = CommandResult(self.exit_code, self.output, self.omitted_bytes)
        for sentence in self.notes():
            result = result.with_line(sentence)
        return result

    def without_output(self) -> CommandResult:
        """Return a short form of the result, for when the replicated state is at its size limit."""
        kept = OUTCOME_UNKNOWN if self.is_outcome_unknown else ""
        omitted_bytes = self.omitted_bytes + len(self.output.encode(errors="replace")) - len(kept)
        return CommandResult(self.exit_code, kept, omitted_bytes)

    @staticmethod
    def in_task(task: Task) -> CommandResult | None:
        """Return the task's result, or None if another kind of worker has stored it."""
        try:
            return msgspec.convert(task.result, CommandResult)
        except msgspec.ValidationError:
            return None


def has_failed(task: Task) -> bool:
    """Return True for a dead task, and for a done one that is not known to have succeeded."""
    return task.state == "dead" or (task.state == "done" and task.ending != Ending.SUCCEEDED)


def may_have_succeeded(task: Task) -> bool:
    """Return True for a failed task whose outcome is unknown, as after its worker has died."""
    return has_failed(task) and task.ending == Ending.UNKNOWN


def outcome_text(task: Task) -> str:
    """Say in a few words how the task's command has ended; "" if its state says enough."""
    if may_have_succeeded(task):
        return "unknown"
    result = CommandResult.in_task(task)
    if task.state == "done" and has_failed(task):
        return f"failed:{result.exit_code}" if result else "failed"
    if result is None or result.exit_code:
        return ""
    return "ok:killed" if result.killed else "ok"
