"""Adds to `nefia cluster why` the conditions that this node's own status does not show.

For example, only node-2 sees that its disk is nearly full. But the leader records every member's
faults, warnings and notices in the history, so `why` can report them on any node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nefia.admin.why import Sentence
from nefia.api.conditions import Condition
from nefia.api.remarks import Coded, Remark, kind_of
from nefia.api.remarks.faults import ServiceDown, ServiceMissing
from nefia.api.status import Status

_OF_SERVICES = (ServiceDown.code(), ServiceMissing.code())
"""These are left out, because `why` gets more recent news of the services from the leader."""


def recorded_elsewhere(status: Status, conditions: Iterable[Condition]) -> Iterator[Sentence]:
    for each in conditions:
        if not (each.is_gone or each.code in _OF_SERVICES or _is_seen_here(status, each)):
            where = each.node_id or "the cluster"
            text = f"Recorded for {where} at {each.since}: {each.level}: {each.message}"
            yield Sentence(text.removesuffix(".") + ".", each.level, each.code)


def _is_seen_here(status: Status, condition: Condition) -> bool:
    """Return whether this node's own status covers the condition."""
    kind = kind_of(condition.code) or Remark
    if kind.scope == "node":
        return condition.node_id == status.node_id

    def is_same(own: Coded) -> bool:
        if own.code != condition.code:
            return False
        return all(own.data.get(name) == condition.data.get(name) for name in kind.subject_fields)

    return any(map(is_same, status.faults + status.remarks))
