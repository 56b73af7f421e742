"""An example of every condition, and ways to report one and to see it recorded."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from msgspec import inspect
from msgspec.structs import replace

from nefia.api.history import ConditionBegan, ConditionChange
from nefia.api.remarks import Coded, Fault, Notice, Remark, StatusWarning, declared
from nefia.api.remarks.causes import DiskStalled
from nefia.api.remarks.faults import ServiceDown
from nefia.node.conditions.reports import JUDGED_BY_LEADER, MAX_CONDITIONS
from nefia.state.cluster.conditions import change_of
from tests.node.cluster import Cluster, Process

DECLARED = declared(Fault) | declared(StatusWarning) | declared(Notice)
ALERTING = {code: kind for code, kind in DECLARED.items() if kind.alerts}
WITHOUT_ALL_CLEAR = {"log_was_repaired", "stop_failed", "version_reverted"}
"""These tell of something that has happened, so their end does not mean that it was repaired."""
NOT_REPORTED = (*JUDGED_BY_LEADER, "no_leader")
"""No source can report these. The leader judges two, and no leader can record the third."""


def example(kind: type[Remark], text: str = "n1") -> Remark:
    """Return a condition with `text` in all its texts."""
    return _value(inspect.type_info(kind), text)


def _value(info: inspect.Type, text: str) -> Any:
    match info:
        case inspect.StructType(cls=cls) if cls is Coded:
            return DiskStalled().coded()
        case inspect.StructType(cls=cls, fields=fields):
            return cls(**{each.name: _value(each.type, text) for each in fields})
        case inspect.UnionType(types=types):
            return _value(types[0], text)
        case inspect.Metadata(type=inner):
            return _value(inner, text)
        case inspect.ListType(item_type=item):
            return [_value(item, text)]
        case inspect.VarTupleType(item_type=item):
            return (_value(item, text),)
        case inspect.TupleType(item_types=items):
            return tuple(_value(each, text) for each in items)
        case inspect.DictType(value_type=item):
            return {"n1": _value(item, text)}
        case inspect.LiteralType(values=values):
            return values[0]
        case inspect.DateTimeType():
            return datetime(2030, 1, 1, tzinfo=UTC)
    plain = {inspect.StrType: text, inspect.IntType: 86400, inspect.FloatType: 0.9}
    return (plain | {inspect.BoolType: True})[type(info)]


def rounds() -> Iterator[list[Remark]]:
    """Yield all examples, in groups that fit a report and in which none explains another."""
    left = [example(kind) for code, kind in ALERTING.items() if code not in NOT_REPORTED]
    # A service that waits for another is never recorded.
    left = [replace(it, held_up_by="") if isinstance(it, ServiceDown) else it for it in left]
    while left:
        group: list[Remark] = []
        for each in left:
            is_related = any(
                it.code() in each.follows_from or each.code() in it.follows_from for it in group
            )
            if not is_related and len(group) < MAX_CONDITIONS - 4:
                group.append(each)
        left = [each for each in left if each not in group]
        yield group


def reporting(process: Process, *remarks: Remark) -> list[Remark]:
    """Let the node report whatever the returned list holds."""
    held = [*remarks]
    process.node.conditions.add_source(lambda: held)
    return held


def changes(cluster: Cluster) -> list[tuple[str, ConditionChange]]:
    """Return the beginnings and ends in the history, each with its node."""
    machine = max((each.machine for each in cluster.up.values()), key=lambda it: it.applied_index)
    found = ((line.node_id, change_of(line)) for line in machine.history_after(0))
    return [(node_id, change) for node_id, change in found if change]


def told(cluster: Cluster) -> list[str]:
    """Return the changes that alert, as `+code node` and `-code node`."""
    return [
        f"{'+' if isinstance(it, ConditionBegan) else '-'}{it.condition.code} {node_id}".strip()
        for node_id, it in changes(cluster)
        if it.alerts
    ]
