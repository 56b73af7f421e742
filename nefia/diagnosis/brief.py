"""The verdict in a few lines, for `nefia status`: who is affected, and each cause with one action.

`why` has the details that these lines leave out.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from nefia.api.conditions import Condition, remark_of
from nefia.api.folding import Fold, folded
from nefia.api.remarks import Notice, declaration_of
from nefia.api.remarks.faults import (
    LogInRepair,
    MemberUnreachable,
    NoLeader,
    NotAVoter,
    ServiceDown,
)
from nefia.api.remarks.node import PendingWarning
from nefia.api.status import Status
from nefia.base.text import first_sentence, names_node
from nefia.diagnosis.verdict import Verdict
from nefia.diagnosis.why import STEP, explanation

HEALTHY = "The cluster is healthy, and no client is known to be affected."
NO_FAILOVER = "No further failover is possible."
POINTER = "For more, run nefia why."
MIN_VOTERS_FOR_FAILOVER = 3


def without_routine(verdict: Verdict) -> Verdict:
    """Leave out the notices that a healthy cluster often has, and that ask for nothing."""

    def is_routine(condition: Condition) -> bool:
        kind = declaration_of(condition)
        return issubclass(kind, Notice) and kind.is_routine

    return replace(verdict, conditions=[it for it in verdict.conditions if not is_routine(it)])


def has_news(verdict: Verdict) -> bool:
    return bool(verdict.conditions) or not _is_healthy(verdict)


def brief(verdict: Verdict, status: Status) -> Iterator[str]:
    yield f"verdict: {_opening(verdict, status)}"
    has_problem = any(each.is_problem for each in verdict.conditions)
    for fold in folded(verdict.conditions):
        first = fold.causes[0]
        if has_problem and (titles := _titles_if_it_can_wait(fold)):
            yield f"{first.level}: {titles}"
        else:
            label = "pending" if all(map(_is_under_way, fold.causes)) else first.level
            yield f"{label}: {_facts(fold.causes)}"
            yield from (f"  {each}" for each in _actions(fold, status) if each)
        if first.code:
            yield f"  code: {first.code}"
        for code in dict.fromkeys(each.code for each in fold.consequences):
            if code != first.code:
                yield f"  code: {code} (consequence; needs no action)"
    if status.hint:
        yield f"hint: {status.hint}"
    if has_news(verdict):
        yield POINTER


def _is_healthy(verdict: Verdict) -> bool:
    return verdict.is_ok and verdict.affected == "nobody"


def _opening(verdict: Verdict, status: Status) -> str:
    # With fewer voters, a notice says that there never is a failover.
    is_meant_to_fail_over = len(status.evidence.voters) >= MIN_VOTERS_FOR_FAILOVER
    tolerance = status.service_tolerance
    if tolerance is None:
        tolerance = status.failure_tolerance
    if status.leader_id and is_meant_to_fail_over and tolerance <= 0 and has_news(verdict):
        return f"{verdict.summary} {NO_FAILOVER}"
    return HEALTHY if _is_healthy(verdict) else verdict.summary


def _titles_if_it_can_wait(fold: Fold) -> str:
    """A notice about how this machine is set up gets only its title beside a problem."""
    titles = []
    for each in fold.causes:
        remark = remark_of(each)
        if not isinstance(remark, Notice) or remark.alerts or remark.scope != "node":
            return ""
        titles.append(remark.title() or remark.fact())
    return "; ".join(titles)


def _is_under_way(condition: Condition) -> bool:
    """A service that starts or stops has not failed. It is recorded only if that takes too long."""
    down = condition.read(ServiceDown)
    return down is not None and not (down.error or condition.since)


def _facts(causes: list[Condition]) -> str:
    """Name the members that have the same fact together. A recorded fact has old figures."""
    by_fact: dict[str, list[Condition]] = {}
    for each in causes:
        remark = remark_of(each)
        by_fact.setdefault(remark.fact() if remark else each.message, []).append(each)
    said = []
    for fact, same in by_fact.items():
        nodes = [it.node_id for it in same if it.node_id and not names_node(fact, it.node_id)]
        if any(each.is_seen_here for each in same):
            said.append(f"{', '.join(nodes)}: {fact}" if nodes[1:] else fact)
        else:
            where = f"{', '.join(nodes)}: " if nodes else ""
            said.append(f"{where}{fact} (recorded {same[0].since})")
    return "; ".join(said)


def _actions(fold: Fold, status: Status) -> list[str]:
    """Return one action for the whole fold, or one for each cause if they differ."""
    first = fold.causes[0]
    if first.level == "ignored" or (status.hint and first.code == NotAVoter.code()):
        return []
    steps = [each.text for each in explanation(status) if each.level == STEP]
    if steps and _is_about_own_state(fold, status):
        return [first_sentence(steps[0])]
    return [*dict.fromkeys(map(_first_step, fold.causes))]


def _first_step(condition: Condition) -> str:
    remark = condition.read(PendingWarning) or remark_of(condition)
    return remark.first_step() if remark else first_sentence(condition.remedy.replace("`", ""))


def _is_about_own_state(fold: Fold, status: Status) -> bool:
    """For these, `why` works out the step from all of this node's evidence."""
    first = fold.causes[0]
    if first.code == MemberUnreachable.code():
        return any(each.code == NoLeader.code() for each in fold.consequences)
    is_state = first.code in (NoLeader.code(), NotAVoter.code(), LogInRepair.code())
    return is_state and first.node_id == status.node_id
