"""A condition that holds now, and how it is cut to fit into an event of the history."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, TypeVar

import msgspec
from attrs import frozen
from msgspec.structs import replace

from nefia.api.history import ConditionChange, OwnEvent
from nefia.api.remarks import Coded, declaration_of
from nefia.node.conditions.own_events import beginning_of
from nefia.state.cluster.conditions import LocatedCondition
from nefia.state.limits import MAX_CODED_CHARACTERS

MAX_NAME_CHARACTERS = 64
CUTS = ((400, 20), (200, 10), (100, 5), (MAX_NAME_CHARACTERS, 2))
"""How many characters of each text, and items of each list, are kept. `fitted` tries each pair."""

C = TypeVar("C", bound=ConditionChange)


@frozen(kw_only=True)
class PresentCondition(LocatedCondition):
    """A member sees it now. The history may not have it yet."""

    event: OwnEvent | None
    """The event that earlier releases record for its beginning."""
    is_lasting: bool
    """False while it may be only a step of a restart or a switchover."""
    alerts: bool
    """False if it is ignored, or if a member's silence is still excused as maintenance."""

    @classmethod
    def of(cls, condition: Coded, reporter: str, *, is_lasting: bool) -> PresentCondition:
        """Work out what the condition is about. `reporter` is the member that has seen it."""
        kind = declaration_of(condition)
        data = condition.data
        names = [str(data[field]) for field in kind.subject_fields if field in data]
        node_id = _name(str(data.get("node", "")))
        if kind.scope == "node":
            node_id = reporter
            names.insert(0, reporter)
        return cls(
            condition=condition,
            node_id=node_id,
            subject=tuple(dict.fromkeys(map(_name, names))),
            event=beginning_of(condition, node_id),
            is_lasting=is_lasting,
            alerts=condition.level != "ignored",
        )


def _name(text: str) -> str:
    """Return a short and printable text that differs for different names."""
    if len(text) <= MAX_NAME_CHARACTERS and text.isprintable():
        return text
    digest = blake2b(text.encode(errors="replace"), digest_size=8).hexdigest()
    return "".join(filter(str.isprintable, text))[: MAX_NAME_CHARACTERS - len(digest)] + digest


def fitted(change: C) -> C:
    """Return the change with its texts and lists cut until it fits into an event's detail."""
    whole = msgspec.to_builtins(change)
    for characters, items in ((MAX_CODED_CHARACTERS, MAX_CODED_CHARACTERS), *CUTS):
        cut = _cut(whole, characters, items) | {"subject": change.subject}
        if len(msgspec.json.encode(cut).decode()) <= MAX_CODED_CHARACTERS:
            return msgspec.convert(cut, type(change))
    without_data = replace(change.condition, data={})
    return fitted(replace(change, condition=without_data, event=None))


def shortened(condition: Coded) -> Coded:
    """Return the condition with its long texts and lists cut, so that a report stays small."""
    return msgspec.convert(_cut(msgspec.to_builtins(condition), *CUTS[0]), Coded)


def _cut(value: Any, characters: int, items: int) -> Any:
    match value:
        case str():
            text = value if len(value) <= characters else f"{value[: characters - 3]}..."
            return text.encode(errors="replace").decode()  # A file's name may not be Unicode.
        case list() | tuple():
            return [_cut(each, characters, items) for each in value[:items]]
        case dict():
            return {key: _cut(each, characters, items) for key, each in value.items()}
    return value
