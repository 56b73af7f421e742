"""The commands that change the hub and record that in the history, in one log entry."""

from typing import TypeAlias

from nefia.state import limits
from nefia.state.commands.approvals import MovePerson
from nefia.state.commands.cluster import RecordEvent
from nefia.state.commands.command import Command
from nefia.state.commands.grants import AddGrant, ChangePeerByGrant
from nefia.state.commands.people import AssignDevice, ChangePerson, GiveDevice, VouchForPerson
from nefia.state.commands.tunnels import AddTunnelPeerV4, SetAccess
from nefia.state.validation import between, printable

Step: TypeAlias = ChangePerson | AssignDevice | AddGrant | GiveDevice
ChangeOfAccess: TypeAlias = (
    AddTunnelPeerV4 | ChangePeerByGrant | MovePerson | SetAccess | VouchForPerson
)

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
    def needed_level(self) -> int:
        return max([super().needed_level, *(each.needed_level for each in self.steps)])

    @property
    def weight(self) -> int:
        heaviest = max([each.weight for each in self.steps], default=0)
        return heaviest + 2 * len(self.steps) + len(self.events)


class ChangeWithHistory(Command, frozen=True, tag=105):
    """Make the `changes` until one is refused, and record the `events` if any was made.

    It is for changes that a rehearsal cannot judge, such as a peer's, whose address may conflict
    with that of any other. Its outcome is that of the last change that was tried.
    """

    action = "change_with_history"
    level = 11
    may_differ = frozenset({"events"})

    changes: tuple[ChangeOfAccess, ...]
    events: tuple[RecordEvent, ...]

    def check(self) -> None:
        between("changes", len(self.changes), 1, MAX_STEPS)
        between("events", len(self.events), 0, limits.MAX_EVENTS)
        for each in (*self.changes, *self.events):
            each.check()

    @property
    def needed_level(self) -> int:
        return max([super().needed_level, *(each.needed_level for each in self.changes)])

    @property
    def weight(self) -> int:
        return sum([each.weight for each in self.changes]) + len(self.events)
