"""Folds a list of conditions, so that each cause is named once.

When node-3 dies, no standby is ready and the CA key is out of reach. Those are three conditions,
but one thing to do. `status`, the portal and the verdict's next step all take it from here.
"""

from collections.abc import Sequence
from typing import NamedTuple

from nefia.api.conditions import Condition, remark_of
from nefia.api.remarks import Coded, Remark, declaration_of
from nefia.api.remarks.faults import MemberUnreachable, NoLeader, ServiceDown


class Fold(NamedTuple):
    causes: list[Condition]
    """The conditions of one code and one level, such as two members that are down."""
    consequences: list[Condition]


def folded(conditions: Sequence[Condition]) -> list[Fold]:
    """Put each condition into one fold. The order stays, except that all notices come last."""
    folds: dict[tuple[str, str], Fold] = {}
    for each in conditions:
        root = _root_cause(each, conditions)
        fold = folds.setdefault((root.code, root.level), Fold([], []))
        if root is each:
            fold.causes.append(each)
        else:
            fold.consequences.append(each)
    return sorted(folds.values(), key=lambda fold: not fold.causes[0].is_problem)


def _root_cause(condition: Condition, conditions: Sequence[Condition]) -> Condition:
    has_leader = all(each.code != NoLeader.code() for each in conditions)
    chain = [condition]
    while True:
        causes = (it for it in conditions if _explains(it, chain[-1], has_leader=has_leader))
        cause = next(causes, None)
        if cause is None:
            return chain[-1]
        if cause in chain:
            return condition  # Conditions that explain each other are all shown.
        chain.append(cause)


def _explains(cause: Condition, effect: Condition, *, has_leader: bool) -> bool:
    if cause.level == "ignored" or (effect.is_problem and not cause.is_problem):
        return False
    if (down := effect.read(ServiceDown)) and down.held_up_by:
        return cause.code == effect.code and cause.data.get("service") == down.held_up_by
    if not _is_declared(_kind(cause), _kind(effect)):
        return False
    if effect.code == NoLeader.code():
        return True
    if declaration_of(cause).scope == "node" and effect.code == MemberUnreachable.code():
        # This node's own fault may have cut it off, so that the others only seem to be down. What
        # a silent member has reported of itself is old, and must not hide that it may be dead.
        return cause.is_seen_here is True and not has_leader
    return is_same_service(cause, effect) and _is_same_member(cause, effect)


def _is_declared(cause: type[Remark], effect: type[Remark]) -> bool:
    if effect.code() in cause.explains:
        return True
    return cause.code() in effect.follows_from and cause.code() not in effect.explains


def _kind(condition: Condition) -> type[Remark]:
    """A pending warning counts as its warning."""
    remark = remark_of(condition) if condition.level == "notice" else None
    return type(remark) if remark else declaration_of(condition)


def is_same_service(cause: Coded, effect: Coded) -> bool:
    """Return False if the two conditions are about different services.

    A portal that is down does not explain why a queue has no worker. Nor does the absent data of a
    database explain why the portal is down. Status and the alerts both go by this rule.
    """
    if cause.code == ServiceDown.code() and "queue" in effect.data:
        return effect.data["queue"] in cause.data.get("queues", ())
    services = {each.data["service"] for each in (cause, effect) if "service" in each.data}
    return len(services) <= 1


def _is_same_member(cause: Condition, effect: Condition) -> bool:
    """The expired certificate of node-2 does not explain why node-3 is down."""
    members = cause.data.get("nodes") or cause.data.get("members") or [cause.node_id]
    if members == [""]:
        return True
    if _kind(effect).scope == "node":
        return effect.node_id in members
    remark = remark_of(effect)
    return remark is None or any(map(remark.may_be_due_to, members))
