"""Folds a list of conditions, so that each cause is named once.

When node-3 dies, no standby is ready and the CA key is out of reach. Those are three conditions,
but one thing to do. `status`, the portal and the verdict's next step all take it from here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from nefia.api.conditions import Condition, remark_of
from nefia.api.remarks import Remark, declaration_of


class Fold(NamedTuple):
    causes: list[Condition]
    """The conditions of one code and one level, such as two members that are down."""
    consequences: list[Condition]


def folded(conditions: Sequence[Condition]) -> list[Fold]:
    """Put each condition into one fold. The order stays, except that all notices come last."""
    folds: dict[tuple[str, str], Fold] = {}
    for each in conditions:
        root = _root_cause(each, conditions)
        # A daemon before 0.3.0 sends no codes.
        fold = folds.setdefault((root.code or root.message, root.level), Fold([], []))
        if root is each:
            fold.causes.append(each)
        else:
            fold.consequences.append(each)
    return sorted(folds.values(), key=lambda fold: not fold.causes[0].is_problem)


def _root_cause(condition: Condition, conditions: Sequence[Condition]) -> Condition:
    chain = [condition]
    while cause := next((it for it in conditions if _explains(it, chain[-1])), None):
        if cause in chain:
            return condition  # Conditions that explain each other are all shown.
        chain.append(cause)
    return chain[-1]


def _explains(cause: Condition, effect: Condition) -> bool:
    if cause.level == "ignored" or (effect.is_problem and not cause.is_problem):
        return False
    cause_kind = _kind(cause)
    effect_kind = _kind(effect)
    if cause_kind.code() in effect_kind.explains:
        return False
    is_declared = (
        effect_kind.code() in cause_kind.explains or cause_kind.code() in effect_kind.follows_from
    )
    return is_declared and _is_about_same_member(cause, effect)


def _kind(condition: Condition) -> type[Remark]:
    remark = remark_of(condition) if condition.level == "notice" else None
    return type(remark) if remark else declaration_of(condition)


def _is_about_same_member(cause: Condition, effect: Condition) -> bool:
    """The expired certificate of node-2 does not explain why node-3 is down."""
    if declaration_of(cause).scope == "node" and cause.is_seen_here and effect.is_seen_here:
        return True  # What is wrong with this node may spoil its view of any other.
    members = cause.data.get("nodes") or cause.data.get("members") or [cause.node_id]
    remark = remark_of(effect)
    return members == [""] or remark is None or any(map(remark.may_be_due_to, members))
