"""What every command is."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from operator import attrgetter
from typing import ClassVar

from msgspec import Struct

from nefia.state import limits
from nefia.state.limits import (
    printable,
)


class CommandPart(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Encoded as the list of its fields. Strict: what has the wrong type is not decoded.

    A field is added only at the end of a class and with a default, behind a feature level.
    """


class Command(CommandPart, frozen=True):
    """What is asked of the state. A tag, the first item of the list, is never given to another."""

    action: ClassVar[str]
    """What it is called in a fingerprint; never changed."""

    level: ClassVar[int] = 1
    """The feature level (`wire.FEATURES`) from which on it may be proposed."""

    may_differ: ClassVar[frozenset[str]] = frozenset()
    """Fields that may differ when the same is asked again: the leader fills them in, mostly."""

    def check(self) -> None:
        """Raise InvalidArgument or TooLarge for what no leader should propose."""
        raise NotImplementedError

    def content(self) -> object:
        """What the caller asked for, made of plain values: a repetition has the same."""
        return _asked(type(self))(self)

    @property
    def ends_later(self) -> bool:
        """Whether all that it begins ends after its time, so that it leaves nothing overdue."""
        return False

    @property
    def weight(self) -> int:
        """How many records it may change, however few bytes it has: what applying it costs."""
        return 1


@cache
def _asked(kind: type[Command]) -> Callable[[Command], object]:
    names = [name for name in kind.__struct_fields__ if name not in kind.may_differ]
    return attrgetter(*names) if names else lambda _: ()


def validate(command: Command, request_id: str = "") -> None:
    """Raise InvalidArgument or TooLarge for what no leader should propose."""
    printable("request_id", request_id, limits.MAX_REQUEST_ID_BYTES)
    command.check()
