"""Picks from the history what somebody has to be told."""

from __future__ import annotations

from collections.abc import Sequence

from nefia.alerts.wording import News, Trouble
from nefia.api.history import ConditionBegan, ConditionKey, Failover
from nefia.api.remarks import Cause, causes
from nefia.state.cluster.conditions import change_of
from nefia.state.cluster.events import what_happened
from nefia.state.records import Event

_PLANNED = (
    causes.Requested,
    causes.DaemonStopping,
    causes.IsDrained,
    causes.HigherPriority,
    causes.LacksRole,
)
"""The causes of the switchovers that an operator has asked for, or has configured."""


def news_in(lines: Sequence[Event], *, is_after_loss: bool = False) -> News | None:
    """Return None if there is none.

    After the messages about a lost quorum, its failovers and the conditions that came and went with
    it are no news. They are recorded late, and would arrive after the all-clear.
    """
    failovers: list[Failover] = []
    begun: dict[ConditionKey, Trouble] = {}
    ended: dict[ConditionKey, Trouble] = {}
    passed: dict[ConditionKey, Trouble] = {}
    lines = [*filter(is_alerting, lines)]
    for line in lines:
        if isinstance(what := what_happened(line), Failover):
            failovers.append(what)
        elif change := change_of(line):
            trouble = Trouble(line.node_id, change.condition)
            if isinstance(change, ConditionBegan):
                ended.pop(change.key, None)
                passed.pop(change.key, None)
                begun[change.key] = trouble
            elif begun.pop(change.key, None):
                passed[change.key] = trouble
            else:
                ended[change.key] = trouble
    if is_after_loss:
        failovers = []
        passed = {}
    if not (failovers or begun or ended or passed):
        return None
    return News(
        utc_ms=lines[0].utc_ms,
        failovers=failovers,
        begun=[*begun.values()],
        ended=[*ended.values()],
        passed=[*passed.values()],
    )


def is_alerting(line: Event) -> bool:
    if isinstance(what := what_happened(line), Failover):
        return bool(what.down) or not all(map(_is_planned, what.causes))
    change = change_of(line)
    return change is not None and change.alerts


def _is_planned(cause: Cause) -> bool:
    return isinstance(cause, causes.BySwitchover) and isinstance(cause.cause, _PLANNED)
