"""Helpers to mark the fields of this package's structs, and to find the declared subclasses."""

import re
from collections.abc import Iterator
from functools import cache
from typing import Annotated, TypeAlias, TypeVar, get_args

from msgspec import Struct, field, structs

T = TypeVar("T")

HIDDEN = "[shown only by the nefia command]"
"""Stands in for a text that is not `Public`."""
_HIDDEN_REASON = re.compile(
    rf"([:;]|, since|, because) {re.escape(HIDDEN)}( and \d+ more)?(?=$| ?[.;)])"
    rf"| \({re.escape(HIDDEN)}\)"
)

_PUBLIC = sentinel("_PUBLIC")
Public: TypeAlias = Annotated[T, _PUBLIC]
"""Marks a field of a warning, a cause or an event whose text is a name, or nefia's own words.

Alerts and the HTTP listener show only such texts. Never mark a field that can hold a program's
output or a client's public address.
"""


@cache
def public_fields(kind: type[Struct]) -> frozenset[str]:
    """Return the names of the fields that are declared as `Public[...]`."""
    return frozenset(each.name for each in structs.fields(kind) if _PUBLIC in get_args(each.type))


def whole(sentence: str) -> str:
    """Return a public sentence without its hidden reasons, or "" if it lacks more than those."""
    said = _HIDDEN_REASON.sub("", sentence)
    return "" if HIDDEN in said else said


def always_sent[T](default: T) -> T:
    """Declare a default for a field that is encoded even if its struct has `omit_defaults`.

    Such a field needs a default only because older daemons do not send it. msgspec does not omit a
    value that comes from a custom `default_factory`.
    """
    return field(default_factory=lambda: default)


def derived_from[T](base: type[T]) -> Iterator[type[T]]:
    """Yield the direct and indirect subclasses that are imported, in the order of declaration."""
    for kind in base.__subclasses__():
        yield kind
        yield from derived_from(kind)
