"""Judges whether clients are served. The verdict and the alerts both ask `judge`."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from nefia.api.remarks import Coded, Impact, declaration_of
from nefia.api.remarks.faults import SLOW_START_SECONDS, ServiceDown
from nefia.api.services import ServiceStatus


class Judgement(NamedTuple):
    """The gravest impact on the clients, and what has that impact."""

    impact: Impact
    conditions: list[Coded]
    services: list[ServiceStatus]


def judge(
    leader: str, services: Sequence[ServiceStatus], conditions: Iterable[tuple[str, Coded]]
) -> Judgement:
    """`services` are the leader's. Each condition follows the member that it concerns, or ""."""
    on_leader = (condition for node_id, condition in conditions if can_hit_clients(node_id, leader))
    of_conditions = [(each, _impact_beside(each, services)) for each in on_leader]
    of_services = [(each, impact_of_service(each)) for each in services]
    gravest = max((impact for _, impact in (*of_conditions, *of_services)), default=Impact.NONE)
    if gravest is Impact.NONE:
        return Judgement(gravest, [], [])
    return Judgement(
        gravest,
        [each for each, impact in of_conditions if impact is gravest],
        [each for each, impact in of_services if impact is gravest],
    )


def can_hit_clients(node_id: str, leader: str | None) -> bool:
    """Only the leader serves clients, so a standby's conditions never hit them."""
    return node_id in ("", leader)


def impact_of(condition: Coded) -> Impact:
    """Return what the condition means for the clients if it holds on the leader."""
    kind = declaration_of(condition)
    remark = condition.read(kind)
    return remark.actual_impact() if remark else kind.impact


def _impact_beside(condition: Coded, services: Sequence[ServiceStatus]) -> Impact:
    if down := condition.read(ServiceDown):
        for each in services:
            if each.name == down.service:
                return impact_of_service(each)
    impact = impact_of(condition)
    if condition.level == "ignored":
        # The operator accepts it. But it is still shown, so what it says must not be denied.
        return Impact.NONE if impact is Impact.SUSPECTED_OUTAGE else min(impact, Impact.LIMITATION)
    return impact


def impact_of_service(service: ServiceStatus) -> Impact:
    """A worker that finishes its jobs still serves, and the portal may take its time to start."""
    if service.state == "running" or service.awaits_jobs:
        return Impact.NONE
    if is_vital(service):
        return Impact.OUTAGE
    is_overdue = service.since_ms >= 1000 * SLOW_START_SECONDS and service.state != "stopped"
    return Impact.LIMITATION if service.error or is_overdue or not service.wanted else Impact.NONE


def is_vital(service: ServiceStatus) -> bool:
    """Clients are served without the portal."""
    return service.kind != "portal"
