"""Reads from the history which conditions are open. The history is their only record.

A condition is open from a `ConditionBegan` to the `ConditionEnded` with the same key. The history
is bounded, so the leader repeats a beginning before it drops out (`node.conditions.recorder`).
"""

from collections.abc import Iterable

from attrs import frozen
from msgspec.structs import replace

from nefia.api import history
from nefia.api.conditions import Condition
from nefia.api.history import (
    ConditionBegan,
    ConditionChange,
    ConditionEnded,
    ConditionKey,
    OwnEvent,
)
from nefia.api.remarks import Coded, Fault, Remark, declaration_of
from nefia.api.remarks.faults import MemberUnreachable, NodeUnfit
from nefia.base.text import format_instant
from nefia.state.cluster.events import decode_detail
from nefia.state.records import Event


@frozen
class LocatedCondition:
    """A condition, and what it is about. `node.conditions` explains the types of a condition."""

    node_id: str
    """The member that it concerns, or "" if it concerns the whole cluster."""
    condition: Coded
    subject: tuple[str, ...] = ()
    """The names that tell it from other conditions with its code, such as `("node-1", "wg0")`."""
    is_lasting: bool = True
    """False while it may be only a step of a restart or a switchover, and so is not recorded."""
    alerts: bool = True
    """False if it is ignored, or if a member's silence is still excused as maintenance. For an open
    condition: whether somebody was told of it, and so has to be told of its end."""
    event: OwnEvent | None = None
    """The event that earlier releases record for its beginning. An open condition has none."""

    @property
    def key(self) -> ConditionKey:
        """Identifies the condition while its figures and its sentence change."""
        return self.condition.code, *self.subject

    @property
    def kind(self) -> type[Remark]:
        return declaration_of(self.condition)

    @property
    def is_dead_machine(self) -> bool:
        return self.kind is MemberUnreachable


@frozen(kw_only=True)
class OpenCondition(LocatedCondition):
    """The history has its beginning, and no end yet. It may not hold any more."""

    since_utc_ms: int
    number: int
    """The number of its newest event."""
    time_ms: int
    """The cluster time of that event."""

    def shown(self, *, is_gone: bool = False) -> Condition:
        node_id = self.node_id if self.node_id in self.subject else ""
        shown = Condition.of(self.condition, node_id, format_instant(self.since_utc_ms))
        return replace(shown, is_gone=is_gone)


class OpenConditions:
    """The open conditions, according to the events that `read` has been given so far."""

    def __init__(self) -> None:
        self.by_key: dict[ConditionKey, OpenCondition] = {}
        self.newest = 0
        """The number of the last event that was read."""

    def read(self, lines: Iterable[Event]) -> None:
        for line in lines:
            self.newest = line.number
            what = decode_detail(line.kind, line.node_id, line.detail, line.reason, line.asked_by)
            match what:
                case ConditionBegan():
                    self._begin(line, what)
                case ConditionEnded():
                    self.by_key.pop(what.key, None)
                case history.Removed():
                    self._forget_member(line.node_id)
                # A leader below level 7 recorded only these beginnings with their ends.
                case history.Unreachable():
                    self._begin_unless_open(line, MemberUnreachable(line.node_id))
                case history.Unfit(cause=cause):
                    self._begin_unless_open(line, NodeUnfit(line.node_id, cause.coded()))
                case history.Returned():
                    self.by_key.pop((MemberUnreachable.code(), line.node_id), None)
                case history.FitAgain():
                    self.by_key.pop((NodeUnfit.code(), line.node_id), None)

    def _forget_member(self, node_id: str) -> None:
        self.by_key = {key: it for key, it in self.by_key.items() if node_id not in it.subject}

    def _begin(self, line: Event, began: ConditionBegan) -> None:
        known = self.by_key.get(began.key)
        self.by_key[began.key] = OpenCondition(
            node_id=line.node_id,
            condition=began.condition,
            subject=began.subject,
            since_utc_ms=began.since_utc_ms or line.utc_ms,
            alerts=began.alerts or began.has_alerted or bool(known and known.alerts),
            number=line.number,
            time_ms=line.time_ms,
        )

    def _begin_unless_open(self, line: Event, fault: Fault) -> None:
        began = ConditionBegan(fault.coded(), (line.node_id,))
        if began.key not in self.by_key:
            self._begin(line, began)


def open_conditions(lines: Iterable[Event]) -> list[OpenCondition]:
    """Return the conditions that the whole history leaves open, the oldest first."""
    found = OpenConditions()
    found.read(lines)
    return [*found.by_key.values()]


def change_of(line: Event) -> ConditionChange | None:
    """Return the beginning or the end of a condition, if the event is one."""
    what = decode_detail(line.kind, line.node_id, line.detail, line.reason, line.asked_by)
    return what if isinstance(what, ConditionChange) else None
