"""Converts between what an event says and the `detail` in which the history stores it.

A `Happening` is an event's code with its data, such as that a node has moved, and to which address.

From its level `coded_from` on, the detail is the JSON of a `Happening`, and is worded where it is
shown. Below that level it is the sentence, as in old data. Every
member stores the text that the leader proposed, so all have the same digest either way.
"""

from functools import cache
from typing import Union

import msgspec

from nefia.api.history import (
    HAPPENINGS,
    ConditionChange,
    Failover,
    Happening,
    HistoryEvent,
    Undescribed,
)
from nefia.base.text import format_instant
from nefia.state.limits import CODED_PREFIX, MAX_CODED_CHARACTERS, MAX_DETAIL_CHARACTERS
from nefia.state.migrations.sentences import read_detail, released_detail
from nefia.state.records import Event


def encode_detail(what: Happening, level: int, max_characters: int | None = None) -> str:
    """Return the detail for members of this feature level.

    If the JSON would be too long, the detail is the sentence, shortened to fit.
    """
    coded = msgspec.json.encode(what).decode()
    if level >= what.coded_from and len(coded) <= (max_characters or MAX_CODED_CHARACTERS):
        return coded
    return released_detail(what, max_characters or MAX_DETAIL_CHARACTERS)


def decode_detail(
    kind: str, node_id: str, detail: str, reason: str = "", asked_by: str = ""
) -> Happening:
    """Undo `encode_detail`. An invalid detail, from a faulty member, is taken for a sentence."""
    if not detail.startswith(CODED_PREFIX):
        return read_detail(kind, node_id, detail, reason, asked_by)
    if len(detail) > MAX_CODED_CHARACTERS:  # Its causes may nest too deeply to be put into words.
        return Undescribed(kind, detail)
    try:
        what = detail_decoder().decode(detail)
    except msgspec.MsgspecError, RecursionError:
        return Undescribed(kind, detail)
    return what if what.stored_kind == kind else Undescribed(kind, detail)


@cache
def detail_decoder() -> msgspec.json.Decoder[Happening]:
    """The first call takes tens of milliseconds, to resolve the annotations of all events."""
    return msgspec.json.Decoder(Union[*HAPPENINGS.values()])


def what_happened(event: Event) -> Happening:
    """Decode an event. If a condition's beginning or end wraps another event, return that event."""
    what = decode_detail(event.kind, event.node_id, event.detail, event.reason, event.asked_by)
    return what.event if isinstance(what, ConditionChange) and what.event else what


def shown(event: Event) -> HistoryEvent:
    """Return an event as users see it. A stored sentence keeps its words."""
    what = what_happened(event)
    is_json = event.detail.startswith(CODED_PREFIX) or isinstance(what, Failover)
    return HistoryEvent(
        number=event.number,
        at=format_instant(event.utc_ms),
        kind=event.kind,
        node_id=event.node_id,
        term=event.term,
        index=event.index,
        detail=str(what) if is_json else event.detail,
        reason=event.reason,
        asked_by=event.asked_by,
        code=what.code(),
        data=what.data(),
    )
