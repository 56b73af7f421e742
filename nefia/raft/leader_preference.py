"""Who should lead: the one place that decides it, and all ask (SPEC 9, "Who leads can serve").

Who campaigns first after a crash, whom a leader that resigns calls, the successor of a planned
hand-over, a witness and a drained node that make way, a priority: all of them follow one order over
the voters. It never changes a vote: whoever alone has the newest entries has to lead, able or not.

A leader hands over only to a voter that is strictly better by this order, so that leadership never
goes round among nodes that are no better than each other. Nor does it go round in time: a node
that has failed is suspect for a while, longer after each relapse (`state.cluster.placement`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from enum import IntEnum
from typing import TypeAlias

from attrs import frozen

DEFAULT_PRIORITY = 50


class Ability(IntEnum):
    """What becomes of the services if a node leads now; the worst first."""

    WITNESS = 0
    """It may not lead (`may_lead: false`), and runs none."""
    DRAINED = 1
    """An operator has taken it out of service: it starts none."""
    UNFIT = 2
    """Something that they need is missing there. It starts those that it can."""
    SUSPECT = 3
    """It could run them by all that is known, but has failed lately."""
    FIT = 4

    @property
    def is_eligible(self) -> bool:
        return self >= Ability.SUSPECT


@frozen
class Eligibility:
    """Of one voter. `reason`: a clause that says why it is not fit, empty if it is."""

    ability: Ability = Ability.FIT
    priority: int = DEFAULT_PRIORITY
    reason: str = ""


EligibilityMap: TypeAlias = Mapping[str, Eligibility]
"""By voter. Who is not in it is as fit as any."""
UNKNOWN = Eligibility()


@frozen(kw_only=True)
class TransferCandidate:
    """Another voter, as the leader sees it.

    `is_level`: it answers and has the log but for the last moments. For `steady_seconds` it has
    been that and fit without a break; its priority counts from `patience_seconds` on.
    """

    node_id: str
    eligibility: Eligibility
    is_caught_up: bool
    steady_seconds: float = 0.0
    patience_seconds: float = math.inf


def rank(node_id: str, eligibility: EligibilityMap) -> tuple[int, int]:
    """The larger, the better a leader."""
    known = eligibility.get(node_id, UNKNOWN)
    return known.ability, known.priority


def best_first(voters: Collection[str], eligibility: EligibilityMap) -> list[str]:
    """Equal ones by name, the smallest first."""
    return sorted(sorted(voters), key=lambda voter: rank(voter, eligibility), reverse=True)


def should_defer(node_id: str, voters: Collection[str], eligibility: EligibilityMap) -> bool:
    """Whether this voter lets others campaign first, one of which could serve and it could not."""
    own = eligibility.get(node_id, UNKNOWN).ability
    others = (eligibility.get(voter, UNKNOWN).ability for voter in voters if voter != node_id)
    return not own.is_eligible and max(others, default=own) > own


def choose_successor(
    leader: Eligibility, others: Iterable[TransferCandidate]
) -> TransferCandidate | None:
    """Whom the leader should hand over to now; None: it goes on leading."""
    caught_up = [other for other in others if other.is_caught_up]
    abler = [other for other in caught_up if other.eligibility.ability > leader.ability]
    preferred = [
        other
        for other in caught_up
        if leader.ability is other.eligibility.ability is Ability.FIT
        and other.eligibility.priority > leader.priority
        and other.steady_seconds >= other.patience_seconds
    ]
    candidates = {other.node_id: other for other in abler or preferred}
    eligibility = {node_id: other.eligibility for node_id, other in candidates.items()}
    best = best_first(candidates, eligibility)
    return candidates[best[0]] if best else None
