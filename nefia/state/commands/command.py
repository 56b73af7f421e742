"""The base classes of commands, which are the changes that log entries carry.

A client may repeat a request under the same request id. The state recognizes the repetition by a
*fingerprint*, a hash of the command's `action` and `content` (`state.deduplication`).

A *later field* is a field that was added after its command had been released (`state.levels`).
"""

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import ClassVar

from msgspec import Struct

from nefia.state import limits
from nefia.state.levels import has_grown, later_fields, level_of_fields, trimmed
from nefia.state.validation import printable


class CommandPart(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A struct that is encoded as the list of its fields. Decoding refuses wrong types.

    A new field must come last, have a default, and be marked with `levels.Since`.
    """


class Command(CommandPart, frozen=True):
    """A change of the state. Its tag, the first item of the encoded list, is never reused."""

    action: ClassVar[str]
    """The command's name in fingerprints. It must never change."""

    level: ClassVar[int] = 1
    """The feature level (`codec.FEATURES`) that must be in force before the command is proposed."""

    may_differ: ClassVar[frozenset[str]] = frozenset()
    """The fields that may differ in a retry of the same request. The leader fills in most of
    them.
    """

    def check(self) -> None:
        """Raise InvalidArgument or TooLarge if the command must not be proposed."""
        raise NotImplementedError

    @property
    def needed_level(self) -> int:
        """The command's `level`, or the higher level of a later field that is set."""
        return max(self.level, level_of_fields(self))

    def content(self) -> object:
        """Return the caller's request as plain values. They are equal for a retry."""
        return _asked(type(self))(self)

    @property
    def ends_later(self) -> bool:
        """True if every deadline that the command sets is in the future, so nothing is overdue."""
        return False

    @property
    def weight(self) -> int:
        """The cost of applying the command: the most records that it can change."""
        return 1


@cache
def _asked(kind: type[Command]) -> Callable[[Command], object]:
    """Build the function that returns `Command.content` for commands of this class."""
    later = later_fields(kind)
    names = [name for name in kind.__struct_fields__ if name not in {*kind.may_differ, *later}]
    released: Callable[[Command], object] = attrgetter(*names) if names else lambda _: ()

    def with_later(command: Command) -> object:
        """Leave out unset later fields, so that a retry after an upgrade has the same content."""
        given = []
        for name, (_level, default) in later.items():
            value = getattr(command, name)
            if name not in kind.may_differ and value != default:
                given.append((name, value))
        if not given:
            return trimmed(released(command))
        return trimmed((released(command), tuple(given)))

    return with_later if has_grown(kind) else released


def validate(command: Command, request_id: str = "") -> None:
    """Raise InvalidArgument or TooLarge if this request must not be proposed."""
    if request_id:
        printable("request_id", request_id, limits.MAX_REQUEST_ID_BYTES)
    command.check()
