"""Removes what programs have printed from the data of the HTTP listener, which has no login.

Output may hold secrets that nefia does not know, and old history has not even
masked `env`. It cannot be told from nefia's own words in an error, so all such texts are hidden.
Each warning, cause and event is worded again from its data (`api.public`). The other fields of a
result are shown, so one that can quote a program must be hidden here by name.
"""

from typing import cast

from msgspec.structs import replace

from nefia.api.cluster import History
from nefia.api.conditions import Condition, Conditions
from nefia.api.eligibility import Fitness
from nefia.api.history import HistoryEvent, LastFailover, Switchover
from nefia.api.members import Members
from nefia.api.public import HIDDEN, in_words, public, public_data, whole
from nefia.api.remarks import remedy_of
from nefia.api.services import ServiceDetail, ServiceStatus
from nefia.api.status import Status


def redacted[T](result: T) -> T:
    """Return an action's result without the texts that may quote a program."""
    found: object = result
    if isinstance(result, Status):
        found = _status(result)
    elif isinstance(result, Members):
        members = map(_fitness, result.members)
        services = map(_service, result.services)
        found = replace(result, members=[*members], services=[*services])
    elif isinstance(result, History):
        found = replace(result, events=[*map(_event, result.events)])
    elif isinstance(result, Conditions):
        found = replace(result, conditions=[*map(_condition, result.conditions)])
    return cast(T, found)


def _condition(condition: Condition) -> Condition:
    shown = public(condition)
    return replace(condition, message=shown.message, data=shown.data, remedy=remedy_of(shown))


def _status(status: Status) -> Status:
    flows = status.flows
    last = status.last_failover
    shown = replace(
        status,
        services=[*map(_service, status.services)],
        evidence=replace(status.evidence, fitness=_fitness(status.evidence.fitness)),
        flows=flows and replace(flows, error=flows.error and HIDDEN),
        last_failover=last and _failover(last),
    )
    shown.show(map(public, (*status.faults, *status.remarks)))
    return shown


def _service(service: ServiceStatus) -> ServiceStatus:
    detail = service.detail and _detail(service.detail)
    error = service.error and HIDDEN
    return replace(service, error=error, waits_for=service.waits_for and HIDDEN, detail=detail)


def _detail(detail: ServiceDetail) -> ServiceDetail:
    failure = detail.failure and HIDDEN
    error = detail.error and HIDDEN
    remarks = tuple(map(public, detail.remarks))
    return replace(detail, failure=failure, error=error, remarks=remarks).with_remarks()


def _fitness[F: Fitness](fitness: F) -> F:
    if fitness.cause is None:
        return replace(fitness, unfit_because=fitness.unfit_because and HIDDEN)
    cause = public(fitness.cause)
    said = whole(cause.message) or "only the nefia command shows why"
    return replace(fitness, unfit_because=said, cause=replace(cause, message=said))


def _failover(last: LastFailover) -> LastFailover:
    causes = [*map(public, last.causes)]
    if causes and causes == last.causes:
        return last
    said = ", then ".join(filter(None, (whole(each.message) for each in causes))) or HIDDEN
    return replace(last, causes=causes, detail=whole(f"{last.old} to {last.new}: {said}"))


def _event(event: HistoryEvent) -> HistoryEvent:
    what = public_data(event.happening())
    # Only a switchover has a reason that nefia has worded. The others are an operator's.
    reason = whole(what.reason) if event.kind == Switchover.kind() else event.reason
    detail = whole(str(what)) or (str(what) and in_words(what.code()))
    return replace(event, detail=detail, reason=reason, code=what.code(), data=what.data())
