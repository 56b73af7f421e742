"""Adds to `why` the recorded conditions that a node's own status does not show."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from nefia.admin.why import Sentence
from nefia.api.conditions import Condition
from nefia.api.remarks import Coded, Remark, kind_of
from nefia.api.remarks.faults import ServiceDown, ServiceMissing
from nefia.api.status import Status

_OF_SERVICES = (ServiceDown.code(), ServiceMissing.code())
"""`why` asks the leader for its services, which is more recent than any record."""


def recorded_elsewhere(status: Status, conditions: Iterable[Condition]) -> Iterator[Sentence]:
    for each in conditions:
        if not (each.is_gone or each.code in _OF_SERVICES or _is_seen_here(status, each)):
            where = each.node_id or "the cluster"
            text = f"Recorded for {where} at {each.since}: {each.level}: {each.message}"
            yield Sentence(text.removesuffix(".") + ".", each.level, each.code)


def _is_seen_here(status: Status, condition: Condition) -> bool:
    kind = kind_of(condition.code) or Remark
    if kind.scope == "node":
        return condition.node_id == status.node_id

    def is_same(own: Coded) -> bool:
        subjects = (own.data.get(it) == condition.data.get(it) for it in kind.subject_fields)
        return own.code == condition.code and all(subjects)

    return any(map(is_same, status.faults + status.remarks))
