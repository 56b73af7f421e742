"""The cluster's verdict: who is affected, what is wrong on any member, and what to do next.

`status`, `why`, `cluster watch`, MCP, the status page and the portal all show what `verdict_of`
returns, and judge nothing themselves.

A node's status has only what that node sees. For example, only node-2 sees that its disk is nearly
full. But the leader records every member's conditions in the history, so the verdict on any node
has that warning. The command line works out the verdict itself, so it needs neither a leader nor a
daemon of its own version.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Literal, Protocol, TypeAlias, Unpack

from msgspec import Struct
from msgspec.structs import replace

from nefia.api.action import Request
from nefia.api.cluster import ServiceList
from nefia.api.conditions import Condition, GetConditions, concerned_node, remark_of, subject_of
from nefia.api.folding import folded
from nefia.api.judgement import can_hit_clients, judge
from nefia.api.remarks import Coded, Impact, declaration_of, remedy_of
from nefia.api.remarks.daemon import RenewByHand
from nefia.api.remarks.faults import MemberUnreachable, ServiceDown, ServiceMissing
from nefia.api.remarks.remark import StatusFault
from nefia.api.services import ServiceStatus
from nefia.api.status import Status
from nefia.base.errors import NefiaError
from nefia.client.admin_client import Answer, CallOptions
from nefia.diagnosis import why
from nefia.diagnosis.why import STEP, LeaderServices, Sentence

LEADER_SECONDS = 1.0
"""How long each request for a part of the verdict may take."""
LEVELS = ("fault", "warning", "notice", "ignored")
"""The most urgent first."""

Affected: TypeAlias = Literal["nobody", "clients", "unknown"]


class Verdict(Struct, kw_only=True):
    """The state of the whole cluster, as far as one node can know it."""

    is_ok: bool
    """No member is known to have a fault or a warning, and this node could tell."""
    affected: Affected
    """Whether clients are not served, even if only because an operator has stopped their service.
    It is `unknown` if that may be so, or if this node cannot tell."""
    summary: str
    """The same as a sentence, which names the services."""
    next_step: str
    """What to do first. Empty if there is nothing to do."""
    conditions: list[Condition]
    """The faults and warnings of all members, and the notices that alert or that this node sees.
    The most urgent are first."""
    explanation: list[Sentence]
    """All of that in sentences, with who leads and why."""


def verdict_of(
    status: Status, leader_services: LeaderServices = None, recorded: Iterable[Condition] = ()
) -> Verdict:
    """Judge the cluster from one node's status, and from what the leader has told that node."""
    if not _is_member(status):
        recorded = ()  # A removed node's history has stopped at its removal.
    services = status.services if status.is_leader else leader_services
    still_open = [each for each in recorded if not _is_over(each, services)]
    conditions = _merged(status, why.own_conditions(status, leader_services), still_open)
    affected, summary = _who_is_affected(status, services, conditions)
    is_ok = not (_blindness(status, services) or any(each.is_problem for each in conditions))

    explanation = [] if is_ok and affected == "nobody" else [Sentence(summary)]
    explanation += why.explanation(status, leader_services)
    explanation += (_recorded_sentence(each) for each in conditions if not each.is_seen_here)
    explanation = _with_consequences_marked(explanation, conditions)
    own_steps = [each.text for each in explanation if each.level == STEP]
    steps = [*_steps(conditions, has_own_steps=bool(own_steps))]
    explanation += (Sentence(each, STEP) for each in steps)
    return Verdict(
        is_ok=is_ok,
        affected=affected,
        summary=summary,
        next_step="\n".join(own_steps or steps[:1]),
        conditions=conditions,
        explanation=explanation,
    )


# Asking for the parts.


class Daemon(Protocol):
    """A node's admin socket, on which a follower forwards a read unless that is `local`."""

    def answer[R](self, request: Request[R], **options: Unpack[CallOptions]) -> Answer[R]: ...


def ask_verdict(daemon: Daemon, status: Status) -> Verdict:
    """Ask for what a node's status lacks, and return the verdict. A silent leader is no error."""
    leader_services = None
    if why.needs_leader_services(status):
        with suppress(NefiaError):
            leader_services = daemon.answer(ServiceList(), timeout=LEADER_SECONDS).result.services
    return verdict_of(status, leader_services, ask_recorded(daemon, leader_services))


def ask_recorded(daemon: Daemon, leader_services: LeaderServices) -> list[Condition]:
    """Return the recorded conditions, or none if the daemon has no state."""
    for consistency in consistencies_to_try(leader_services):
        with suppress(NefiaError):
            answer = daemon.answer(GetConditions(), consistency=consistency, timeout=LEADER_SECONDS)
            return answer.result.conditions
    return []


def consistencies_to_try(leader_services: LeaderServices) -> tuple[str, ...]:
    """Only the leader knows which recorded conditions are gone, so ask it if it has answered."""
    return ("local",) if leader_services is None else ("linearizable", "local")


# The conditions.


def _is_member(status: Status) -> bool:
    return status.state not in ("Uninitialized", "Removed")


def _is_over(recorded: Condition, services: LeaderServices) -> bool:
    """The history lags on purpose. Return whether newer news says that a condition has ended."""
    if recorded.is_gone:
        return True
    if recorded.code in (ServiceDown.code(), ServiceMissing.code()):
        name = recorded.data.get("service")
        named = (each for each in services or () if each.name == name)
        return any(each.state == "running" or not each.wanted for each in named)
    return False


def _merged(status: Status, own: list[Coded], recorded: list[Condition]) -> list[Condition]:
    """Return each condition once. This node's wording wins, since its figures are current."""
    node = status.node_id
    others = {(it.code, *subject_of(it, it.node_id)): it for it in recorded}
    conditions = []
    for each in own:
        known = others.pop((each.code, *subject_of(each, node)), None)
        condition = Condition.of(each, concerned_node(each, node), known.since if known else "")
        conditions.append(replace(condition, is_seen_here=True))
    for other in others.values():
        if declaration_of(other).scope == "node" and other.node_id == node:
            continue  # This node no longer sees it, so it is over.
        if other.code == MemberUnreachable.code() and other.node_id == node:
            continue  # A node that can read this is either back, or has an old copy of the record.
        # A newer release's code has only the remedy that came with it.
        remedy = remedy_of(other) or other.remedy
        conditions.append(replace(other, is_seen_here=False, remedy=remedy))
    return sorted(conditions, key=lambda each: _urgency(each, status))


def _urgency(condition: Condition, status: Status) -> tuple[bool, int]:
    level = condition.level if condition.level in LEVELS else "notice"
    return not _hits_clients(condition, status), LEVELS.index(level)


def _recorded_sentence(condition: Condition) -> Sentence:
    text = f"Recorded {condition.where_and_when}: {condition.level}: {why.statement(condition)}"
    return Sentence(text.removesuffix(".") + ".", condition.level, condition.code)


def _with_consequences_marked(
    explanation: list[Sentence], conditions: Sequence[Condition]
) -> list[Sentence]:
    """Tell the reader which conditions need no step of their own."""
    folds = folded(conditions)
    causes = {each.code for fold in folds for each in fold.causes}
    consequences = {each.code for fold in folds for each in fold.consequences} - causes
    return [
        replace(each, text=f"As a result: {each.text}")
        if each.code in consequences and each.level != "fault"
        else each
        for each in explanation
    ]


# Who is affected.


def _hits_clients(condition: Condition, status: Status) -> bool:
    is_on_leader = can_hit_clients(condition.node_id, status.leader_id)
    return condition.is_outage and condition.is_problem and is_on_leader


def _blindness(status: Status, services: LeaderServices) -> str:
    """Say why this node cannot tell whether clients are served, or return ""."""
    node = status.node_id
    if not _is_member(status):
        return f"{node} is not a member, so it cannot tell whether clients are served."
    if status.leader_id is None and why.isolation(status):
        return f"{node} is cut off, so only another node can tell whether clients are served."
    if status.leader_id is None:
        return f"All clients are affected, unless only {node} is cut off."
    if status.services and services is None:
        return f"{node} cannot tell whether clients are served."
    return ""


def _who_is_affected(
    status: Status, services: LeaderServices, conditions: Sequence[Condition]
) -> tuple[Affected, str]:
    found = judge(status.leader_id or "", services or (), ((it.node_id, it) for it in conditions))
    has_leader = _is_member(status) and status.leader_id is not None
    blindness = _blindness(status, services)
    if blindness and not (has_leader and found.impact.is_outage):
        return "unknown", blindness
    if found.impact is Impact.NONE:
        if any(each.is_problem for each in conditions):
            return "nobody", "No client is known to be affected."
        return "nobody", "No member is known to have a fault or a warning."
    if not found.conditions:
        return "clients", _why_not_running(found.services)
    whose = _of_services(found.conditions)
    if found.impact is Impact.SUSPECTED_OUTAGE:
        return "unknown", f"Clients{whose} may be affected."
    if found.impact is Impact.OUTAGE:
        return "clients", f"Clients{whose} are affected."
    return "clients", f"Some clients{whose} are affected."


def _why_not_running(services: Sequence[ServiceStatus]) -> str:
    """A service that is only moving, or was stopped, is no fault. But its clients do wait."""
    if moving := [each.name for each in services if each.wanted]:
        if any(each.state == "stopping" for each in services):
            return f"Clients of {', '.join(moving)} are affected by a switchover or a restart."
        them = "it" if len(moving) == 1 else "them"
        return f"Clients of {', '.join(moving)} are affected until the leader has started {them}."
    names = ", ".join(each.name for each in services)
    return f"An operator has stopped {names}, whose clients are not served."


def _of_services(conditions: Iterable[Coded]) -> str:
    names = dict.fromkeys(str(it.data["service"]) for it in conditions if it.data.get("service"))
    return f" of {', '.join(names)}" if names else ""


# What to do.


def _steps(conditions: Sequence[Condition], *, has_own_steps: bool) -> Iterator[str]:
    """Yield the step for each pressing cause, the most urgent first. A consequence needs none.

    `has_own_steps` says that `why` has worked out steps from all of this node's evidence.
    """
    for fold in folded(conditions):
        first = fold.causes[0]
        is_covered = has_own_steps and issubclass(declaration_of(first), StatusFault | RenewByHand)
        if is_covered or not why.is_pressing(first):
            continue
        nodes_by_remedy: dict[str, list[str]] = {}
        for each in fold.causes:
            remark = remark_of(each)
            if remedy := remark.plain_remedy() if remark else each.remedy:
                nodes_by_remedy.setdefault(remedy, []).append(each.node_id)
        for remedy, nodes in nodes_by_remedy.items():
            where = f" on {', '.join(dict.fromkeys(nodes))}" if all(nodes) else ""
            yield f"What to do about {first.code}{where}: {remedy}"
