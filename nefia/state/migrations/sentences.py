"""Converts between today's events and causes, and the sentences that 0.1.0 and 0.2.0 have for them.

An old history has only the text "node-2 is drained". The class `Drained` has the template "{node}
is drained" in its `says`. That template becomes a regular expression, which turns the text back
into `Drained(node="node-2")`.

So before a released template is reworded, its old words must be added to `_RELEASED`.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from string import Formatter
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from nefia.api import history
from nefia.api.history import HAPPENINGS, Failover, Happening, Undescribed
from nefia.api.remarks import Cause, causes
from nefia.api.remarks.worded import Worded
from nefia.base.text import parse_duration, parse_size

_RELEASED: dict[type[Worded], tuple[str, ...]] = {
    causes.Unrecognized: (),
    causes.ChecksFail: (),
    causes.DiskStalled: ("its disk has stalled", causes.DiskStalled.says),
    causes.BySwitchover: ("switchover ({cause})", "switchover{cause}"),
    causes.LacksMemory: (
        "it has {memory_bytes} of memory, and the state_limit of {limit_bytes} needs "
        "{needed_bytes}",
    ),
    history.Unreachable: ("silent for more than {seconds}",),
    history.StateLimitSet: ("set to {limit_bytes}",),
    history.DiskLow: (
        "{}has only {free_bytes} of {size_bytes} GiB free{}",
        "{}has only {free_bytes} of {size_bytes} free{}",
    ),
    history.StateFull: (
        "the state is at {ratio}% of its state_limit of {limit_bytes} ({parts}), and {}",
        "the state is at {ratio}% of a fixed bound{limit_bytes} ({parts}), and {}",
    ),
    **dict.fromkeys(
        history.MembersChanged.__subclasses__(),
        ("voters: {voters}; learners: {learners}", "voters: {voters}"),
    ),
}
"""The released templates of the classes whose `says` is missing or differs. `{}` is any text."""
_MAX_CHARACTERS = 500
"""No version stores a longer sentence. A faulty member's longer text could nest causes too deeply.
"""
_WORDS = ("node", "leader", "via", "service", "peer")
"""The fields whose value is a single word."""
_LISTS = ("services", "voters", "learners", "networks")
"""The fields whose value is a list with commas."""


class _StoredFailover(msgspec.Struct, kw_only=True):
    """The detail of a failover, which is the only one that was JSON."""

    format: Literal[1] = 1
    old: str
    cause: str
    downtime_ms: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] | None = None
    down: str = ""


def released_detail(what: Happening, max_characters: int) -> str:
    """Return the detail that an earlier version would have stored."""
    if not isinstance(what, Failover):
        return str(what)[:max_characters]
    cause = ", then ".join(map(str, what.causes))
    down = ", ".join(what.down)
    stored = _StoredFailover(old=what.old, cause=cause, downtime_ms=what.downtime_ms, down=down)
    # Long texts are shortened, since cut JSON would be invalid.
    while len(detail := msgspec.json.encode(stored).decode()) > max_characters:
        text, name = max(
            (stored.old, "old"), (stored.cause, "cause"), (stored.down, "down"), key=_length
        )
        stored = replace(stored, **{name: f"{text[: len(text) // 2]}..."})
    return detail


def _length(named: tuple[str, str]) -> int:
    return len(named[0])


def read_detail(
    kind: str, node_id: str, detail: str, reason: str = "", asked_by: str = ""
) -> Happening:
    """Return what an event without a code says."""
    if kind == Failover.kind():
        return _read_failover(node_id, detail)
    if kind == history.Switchover.kind():
        cause = causes.Requested(reason) if asked_by else read_cause(reason)
        return history.Switchover(detail.removeprefix("from "), cause)
    if kind == history.Unfit.kind():
        return history.Unfit(_read_unfitness(detail))
    candidates = (each for each in HAPPENINGS.values() if each.kind() == kind)
    return _read(candidates, detail) or Undescribed(kind, detail)


def read_cause(text: str) -> Cause:
    if not text:
        return causes.Requested()
    return _read(causes.CAUSES.values(), text) or causes.Unrecognized(text)


def _read_unfitness(text: str) -> Cause:
    """Return why a node is not fit. Only its own checks give a text without a template."""
    return _read(causes.CAUSES.values(), text) or causes.ChecksFail(text)


def _read_failover(to: str, detail: str) -> Failover:
    try:
        stored = msgspec.json.decode(detail, type=_StoredFailover)
    except msgspec.MsgspecError, RecursionError:
        stored = _StoredFailover(old="", cause=detail)
    found = tuple(map(read_cause, stored.cause.split(", then ", 1)))
    return Failover(stored.old, to, found, stored.downtime_ms, _items(stored.down))


def _read[W: Worded](kinds: Iterable[type[W]], text: str) -> W | None:
    """Parse `text` as the first of `kinds` whose template fits it."""
    if len(text) > _MAX_CHARACTERS:
        return None
    for kind in kinds:
        for pattern in _patterns(kind):
            if found := pattern.fullmatch(text):
                with suppress(ValueError, msgspec.ValidationError):
                    data = {name: _value(kind, name, it) for name, it in found.groupdict().items()}
                    return msgspec.convert(data, kind, strict=False)
    return None


@cache
def _patterns(kind: type[Worded]) -> list[re.Pattern[str]]:
    def pattern(words: str, name: str | None) -> str:
        """Translate a template's literal `words` and the placeholder after them, if it has one."""
        literal = re.escape(words)
        if name is None:
            return literal
        if name == "":
            return literal + ".*?"
        value = "[^ ]+" if name in _WORDS else ".*?"
        return f"{literal}(?P<{name}>{value})"

    templates = _RELEASED.get(kind, (kind.says,) if hasattr(kind, "says") else ())
    return [
        re.compile("".join(pattern(*part[:2]) for part in Formatter().parse(each)), re.DOTALL)
        for each in templates
    ]


def _value(kind: type[Worded], name: str, text: str) -> object:
    """Undo the formatting of a field, as far as msgspec does not."""
    if name == "cause":
        is_own = kind in (causes.FailsFewerChecks, history.Unfit)
        return msgspec.to_builtins(_read_unfitness(text) if is_own else read_cause(text))
    if name.endswith("_bytes"):
        if not text:
            return None
        lacks_unit = kind is history.DiskLow and not text.endswith("B")
        return parse_size(f"{text}GiB" if lacks_unit else text)
    if name == "ratio":
        return float(text) / 100
    if kind is history.Unreachable:
        return parse_duration(text)
    return _items(text) if name in _LISTS and kind is not causes.PriorityLowered else text


def _items(text: str) -> tuple[str, ...]:
    return tuple(text.split(", ")) if text else ()
