"""Removes what programs have printed from the data of the HTTP listener, which has no login.

Output may hold secrets that nefia does not know, and older members and old history have not even
masked `env`. It cannot be told from nefia's own words in an error, so all such texts are hidden.
Each warning, cause and event is worded again from its data. Of those, only the texts in `PUBLIC`
fields are kept, so a new field there is hidden until somebody decides otherwise. The other fields
of a result are shown, so one that can quote a program must be hidden here by name.
"""

from __future__ import annotations

from typing import Any, TypeVar, cast

from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.api.cluster import History
from nefia.api.eligibility import Fitness
from nefia.api.history import HistoryEvent, LastFailover, Switchover
from nefia.api.legacy.history import happening_of, read_unfitness
from nefia.api.members import Members
from nefia.api.remarks import Cause, Coded, Notice, Remark, StatusWarning, declared
from nefia.api.remarks.causes import ChecksFail, Requested
from nefia.api.services import Fencing, ServiceDetail, ServiceStatus
from nefia.api.status import Status

T = TypeVar("T")
F = TypeVar("F", bound=Fitness)

HIDDEN = "[shown only by the nefia command]"
PUBLIC = frozenset(
    (
        *("node", "node_id", "nodes", "other_node", "leader", "via", "old", "new", "seen_by"),
        *("members", "voters", "learners", "peer", "peers", "cut_off", "stalled", "black_holes"),
        *("service", "services", "down", "unit", "units", "kind", "of_kind", "action", "change"),
        *("address", "host", "mac", "interface", "links", "networks", "other_networks", "sysctls"),
        *("file", "directory", "keys", "subject", "expires_at", "own", "other", "how_to_join"),
        *("names", "first", "parts", "what", "record", "warning", "port_error"),
        *("queue", "task_state", "target"),
    )
)
"""The fields of warnings, causes and events that hold names, or only nefia's own words."""
_CAUSES, _REMARKS = declared(Cause), declared(StatusWarning) | declared(Notice)


def redacted(result: T) -> T:
    """Return an action's result without the texts that may quote a program."""
    found: object = result
    if isinstance(result, Status):
        found = _status(result)
    elif isinstance(result, Members):
        members, services = map(_fitness, result.members), map(_service, result.services)
        found = replace(result, members=[*members], services=[*services])
    elif isinstance(result, History):
        found = replace(result, events=[*map(_event, result.events)])
    return cast(T, found)


def _status(status: Status) -> Status:
    flows, last = status.flows, status.last_failover
    shown = replace(
        status,
        services=[*map(_service, status.services)],
        evidence=replace(status.evidence, fitness=_fitness(status.evidence.fitness)),
        flows=flows and replace(flows, error=flows.error and HIDDEN),
        last_failover=last and _failover(last),
        remarks=[],
    )
    shown.add(*map(_coded, status.remarks))
    notes = (each.detail.note for each in shown.services if each.detail and each.detail.note)
    shown.note = "; ".join(dict.fromkeys(notes))
    return shown


def _service(service: ServiceStatus) -> ServiceStatus:
    detail = service.detail and _detail(service.detail)
    return replace(service, error=service.error and HIDDEN, detail=detail)


def _detail(detail: ServiceDetail) -> ServiceDetail:
    failure, error = detail.failure and HIDDEN, detail.error and HIDDEN
    remarks = tuple(map(_coded, detail.remarks))
    return replace(detail, failure=failure, error=error, remarks=remarks).with_remarks()


def _fitness(fitness: F) -> F:
    if not fitness.unfit_because:
        return fitness
    cause = _coded(fitness.cause or read_unfitness(fitness.unfit_because).coded())
    return replace(fitness, unfit_because=cause.message, cause=cause)


def _failover(last: LastFailover) -> LastFailover:
    causes = [*map(_coded, last.causes)]
    if causes and causes == last.causes:
        return last
    said = ", then ".join(each.message for each in causes) or HIDDEN
    return replace(last, causes=causes, detail=f"{last.old} to {last.new}: {said}")


def _event(event: HistoryEvent) -> HistoryEvent:
    what = _data(happening_of(event))
    # Only a switchover has a reason that nefia has worded. The others are an operator's.
    reason = what.reason if event.kind == Switchover.kind() else event.reason
    return replace(event, detail=str(what), reason=reason, code=what.code(), data=what.data())


def _coded(coded: Coded) -> Coded:
    kind = (_CAUSES if coded.level == "cause" else _REMARKS).get(coded.code)
    if remark := kind and coded.read(kind):
        remark = cast(Remark, _data(remark))
        return replace(remark.coded(), level=coded.level)
    return Coded(coded.code, coded.level, HIDDEN)


def _data(value: Any, field: str = "") -> Any:
    """Return a remark, an event or the value of one of their fields, with only its public texts."""
    match value:
        case str():
            return HIDDEN if value and field not in PUBLIC else value
        case list() | tuple():
            return type(value)(_data(each, field) for each in value)
        case dict():
            return {key: _data(each, field) for key, each in value.items()}
        case Coded():
            return _coded(value)
        case ChecksFail(failing=failing):
            names = (" of ".join(filter(None, (each.check, each.service))) for each in failing)
            return ChecksFail(f"its checks fail: {', '.join(names) or HIDDEN}", failing)
        case Requested() | Fencing():  # An operator has written the one, and the guard the other.
            return value
        case Struct():
            return replace(value, **{name: _data(it, name) for name, it in asdict(value).items()})
    return value
