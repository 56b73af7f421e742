"""The conditions that have an event of their own, such as `disk_low` for the warning `low_disk`.

Users' rules wait for these events. So the one line that records such a condition is shown as its
event (`state.cluster.events.what_happened`). Members exchange the same events as the `problems` of
their health reports.
"""

from collections.abc import Iterable
from typing import Any, cast

from msgspec.structs import asdict

from nefia.api import history as events
from nefia.api.history import HAPPENINGS, OwnEvent
from nefia.api.remarks import Coded, declaration_of, faults
from nefia.node.placement.member_health import MAX_REASON_CHARACTERS
from nefia.state.cluster.events import encode_detail


def beginning_of(condition: Coded, node_id: str) -> OwnEvent | None:
    """Return the `event` that the condition declares. `member_faults` makes two more."""
    kind = declaration_of(condition)
    remark = condition.read(kind) if kind.event else None
    if remark is None:
        return None
    said = condition.message if len(condition.message) <= MAX_REASON_CHARACTERS else remark.fact()
    values: dict[str, Any] = asdict(remark)
    values |= {"node": node_id, "warning": _printable(said)}
    if "free_bytes" in values:
        # Rounded, since each change of a health report is sent to all members.
        values["free_bytes"] = round(values["free_bytes"], -7)
    event = HAPPENINGS[kind.event]
    return cast(OwnEvent, event(**{name: values[name] for name in event.__struct_fields__}))


def end_of(condition: Coded, node_id: str) -> OwnEvent | None:
    """Return the event for the end of a condition."""
    if condition.code == faults.MemberUnreachable.code():
        return events.Returned(node_id)
    if condition.code == faults.NodeUnfit.code():
        return events.FitAgain(node_id)
    return None


def problems_of(own: Iterable[OwnEvent | None], level: int) -> dict[str, str]:
    """Return the `problems` of a health report, from the events that are about the member."""
    return {
        what.kind(): _printable(encode_detail(what, level, MAX_REASON_CHARACTERS))
        for what in filter(None, own)
    }


def _printable(text: str) -> str:
    return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARACTERS]
