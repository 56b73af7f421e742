"""Locates a condition that holds now, and cuts it to fit into an event of the history."""

from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.structs import replace

from nefia.api.conditions import concerned_node, subject_of
from nefia.api.history import ConditionChange
from nefia.api.remarks import Coded
from nefia.node.conditions.own_events import beginning_of
from nefia.state.cluster.conditions import LocatedCondition
from nefia.state.limits import MAX_CODED_CHARACTERS

MAX_NAME_CHARACTERS = 64
CUTS = ((400, 20), (200, 10), (100, 5), (MAX_NAME_CHARACTERS, 2))
"""How many characters of each text, and items of each list, are kept. `fitted` tries each pair."""


def located(condition: Coded, reporter: str, *, is_lasting: bool) -> LocatedCondition:
    """Work out what the condition is about. `reporter` is the member that has seen it."""
    node_id = _name(concerned_node(condition, reporter))
    return LocatedCondition(
        condition=condition,
        node_id=node_id,
        subject=tuple(map(_name, subject_of(condition, reporter))),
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


def fitted[C: ConditionChange](change: C) -> C:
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
