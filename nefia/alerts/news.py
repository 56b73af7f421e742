"""Picks from the history what somebody has to be told."""

from collections.abc import Sequence
from enum import Enum, auto

from attrs import frozen

from nefia.api.history import ConditionBegan, ConditionEnded, ConditionKey, Failover
from nefia.api.remarks import Cause, causes
from nefia.api.remarks.data import DataElsewhere
from nefia.api.remarks.faults import MemberUnreachable
from nefia.state.cluster.conditions import LocatedCondition, change_of, open_conditions
from nefia.state.cluster.events import what_happened
from nefia.state.records import Event

PLANNED_PAUSE_MS = 60_000
"""A switchover that has kept the services down for longer has not gone as planned."""
SECOND_RETURN_MS = 3600_000
"""A machine flaps if it returns twice within this time."""
STEADY_MS = 300_000
"""The news of a flapping machine waits until nothing has been added to it for this long."""
HOLDER_MS = 90_000
"""The news that a holder is back waits for this long, in which its services usually start."""


class Outage(Enum):
    """Whether the history has an open outage, and what the last message has said of the clients."""

    NONE = auto()
    """No outage is open, and the last message has told of none."""
    UNTOLD = auto()
    """An outage is open, and the last message has told of none."""
    TOLD = auto()
    """An outage is open, and the last message has said that clients are not served."""
    OVER = auto()
    """No outage is open any more, but the last message has said that clients are not served."""


@frozen(kw_only=True)
class News:
    """What has happened since the last message."""

    utc_ms: int
    """When it was recorded. The lines about a flapping machine may be old (`may_wait`), so they
    give the time only if there are no others."""
    failovers: Sequence[Failover] = ()
    begun: Sequence[LocatedCondition] = ()
    ended: Sequence[LocatedCondition] = ()
    passed: Sequence[LocatedCondition] = ()
    """These have both begun and ended."""

    @property
    def unproven(self) -> list[LocatedCondition]:
        """The conditions that may have ended only because no client tries any more."""
        return [each for each in (*self.ended, *self.passed) if each.kind.needs_traffic]


def news_in(lines: Sequence[Event], *, is_after_loss: bool = False) -> News | None:
    """Return the news in these lines of the history, or None.

    After the messages about a lost quorum, its failovers and the conditions that came and went with
    it are no news. They are recorded late, and would arrive after the all-clear.
    """
    failovers: list[Failover] = []
    begun: dict[ConditionKey, LocatedCondition] = {}
    ended: dict[ConditionKey, LocatedCondition] = {}
    passed: dict[ConditionKey, LocatedCondition] = {}
    lines = [*filter(is_alerting, lines)]
    for line in lines:
        if isinstance(what := what_happened(line), Failover):
            failovers.append(what)
        elif change := change_of(line):
            located = LocatedCondition(line.node_id, change.condition, change.subject)
            if isinstance(change, ConditionBegan):
                ended.pop(change.key, None)
                passed.pop(change.key, None)
                begun[change.key] = located
            elif begun.pop(change.key, None):
                passed[change.key] = located
            else:
                ended[change.key] = located
    if is_after_loss:
        failovers = []
        passed = {}
    if not (failovers or begun or ended or passed):
        return None
    return News(
        utc_ms=next((it for it in lines if not _is_of_machine(it)), lines[-1]).utc_ms,
        failovers=failovers,
        begun=[*begun.values()],
        ended=[*ended.values()],
        passed=[*passed.values()],
    )


def is_alerting(line: Event) -> bool:
    if isinstance(what := what_happened(line), Failover):
        is_long = what.downtime_ms is None or what.downtime_ms > PLANNED_PAUSE_MS
        return bool(what.down) or is_long or not all(map(_is_planned, what.causes))
    change = change_of(line)
    return change is not None and change.alerts


def _is_planned(cause: Cause) -> bool:
    return isinstance(cause, causes.BySwitchover) and isinstance(cause.cause, causes.PLANNED)


def is_return_to_holder(failover: Failover) -> bool:
    return all(
        isinstance(each, causes.BySwitchover) and isinstance(each.cause, causes.HoldsData)
        for each in failover.causes
    )


def belongs_to_outage(line: Event, outage: Outage) -> bool:
    """Return whether the line is a move that adds nothing to the messages about an outage."""
    failover = what_happened(line)
    if not isinstance(failover, Failover):
        return False
    match outage:
        case Outage.NONE:
            # The holder was only patched, and the services are back on it.
            return is_return_to_holder(failover)
        case Outage.UNTOLD:
            # The holder is being patched. A service that fails meanwhile has its own alert.
            leaves_as_planned = bool(failover.down) and all(map(_is_planned, failover.causes))
            return leaves_as_planned or is_return_to_holder(failover)
        case Outage.TOLD:
            # The holder has died, and that was told at once. The record of the failover follows a
            # minute later, since it waits in vain for the services.
            return bool(failover.down)
        case Outage.OVER:
            # The move back to the holder says how long the outage has lasted.
            return False


def awaits_holder(unread: Sequence[Event], history: Sequence[Event], now_ms: int) -> bool:
    """Return whether all the news is that a holder is back, for which services still wait.

    The outage is about to end, and one message can then tell of both.
    """
    lines = [*filter(is_alerting, unread)]
    if not all(map(is_return, lines)) or now_ms >= lines[0].time_ms + HOLDER_MS:
        return False
    faults = (each.condition.read(DataElsewhere) for each in open_conditions(history))
    holders = {each.holder for each in faults if each}
    return all(line.node_id in holders for line in lines)


def may_wait(unread: Sequence[Event], history: Sequence[Event], now_ms: int) -> bool:
    """Return whether all the news is that flapping machines have returned, and perhaps left again.

    The last message has said that they are down, so nobody relies on them meanwhile.
    """
    lines = [*filter(is_alerting, unread)]
    if not all(map(_is_of_machine, lines)) or now_ms >= lines[-1].time_ms + STEADY_MS:
        return False
    first_lines = {line.node_id: line for line in reversed(lines)}
    return all(is_return(it) and has_returned_before(it, history) for it in first_lines.values())


def waited_ms(unread: Sequence[Event], now_ms: int) -> int:
    """Return the age of the news, apart from the lines that may have waited on purpose."""
    times_ms = (it.time_ms for it in unread if is_alerting(it) and not _is_of_machine(it))
    return now_ms - next(times_ms, now_ms)


def is_return(line: Event) -> bool:
    """Return whether the line ends an alert about a dead machine."""
    change = change_of(line)
    return isinstance(change, ConditionEnded) and change.alerts and _is_of_machine(line)


def has_returned_before(line: Event, history: Sequence[Event]) -> bool:
    since_ms = line.time_ms - SECOND_RETURN_MS
    recent = (each for each in history if each.number < line.number and each.time_ms > since_ms)
    return any(each.node_id == line.node_id and is_return(each) for each in recent)


def _is_of_machine(line: Event) -> bool:
    change = change_of(line)
    return change is not None and change.condition.code == MemberUnreachable.code()
