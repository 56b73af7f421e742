"""The base classes of commands."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import ClassVar

from msgspec import Struct

from nefia.state import limits
from nefia.state.validation import printable


class CommandPart(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A struct that is encoded as the list of its fields. Decoding refuses wrong types.

    A new field must come last, have a default, and require a new feature level.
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
    names = [name for name in kind.__struct_fields__ if name not in kind.may_differ]
    return attrgetter(*names) if names else lambda _: ()


def validate(command: Command, request_id: str = "") -> None:
    """Raise InvalidArgument or TooLarge if this request must not be proposed."""
    if request_id:
        printable("request_id", request_id, limits.MAX_REQUEST_ID_BYTES)
    command.check()
