"""The command that changes people and records that in the history, all or nothing."""

from __future__ import annotations

from typing import TypeAlias

from nefia.state import limits
from nefia.state.commands.cluster import RecordEvent
from nefia.state.commands.command import Command
from nefia.state.commands.grants import AddGrant
from nefia.state.commands.people import AssignDevice, ChangePerson
from nefia.state.validation import between, printable

Step: TypeAlias = ChangePerson | AssignDevice | AddGrant

MAX_STEPS = 400
"""A list has up to 200 rows, and each may add a person too."""
MAX_KEPT_ANSWER_BYTES = 2 * limits.MAX_ANSWER_BYTES


class ChangeTogether(Command, frozen=True, tag=103):
    """Take all `steps` and record all `events`, or do nothing (`state.tunnels.together`).

    A repeated request finds the people changed, so a leader would plan other steps for it.
    Therefore only `asked` tells whether two requests are the same, and the state remembers the
    leader's whole `answer`.
    """

    action = "change_together"
    level = 11
    may_take_rights = True
    may_differ = frozenset({"steps", "events", "answer"})

    asked: str
    """A digest of the request."""
    steps: tuple[Step, ...] = ()
    events: tuple[RecordEvent, ...] = ()
    answer: bytes = b""

    def check(self) -> None:
        printable("asked", self.asked)
        between("steps", len(self.steps), 0, MAX_STEPS)
        between("events", len(self.events), 0, limits.MAX_EVENTS)
        between("answer", len(self.answer), 0, MAX_KEPT_ANSWER_BYTES)
        for each in (*self.steps, *self.events):
            each.check()

    @property
    def weight(self) -> int:
        heaviest = max([each.weight for each in self.steps], default=0)
        return heaviest + 2 * len(self.steps) + len(self.events)
