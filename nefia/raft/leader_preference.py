"""The one measure of how well a voter would lead, and the one choice of a successor.

It decides who campaigns first after a crash, who succeeds a leader that resigns, and who receives a
switchover. It never changes a vote: if one voter alone has the newest entries, it has to lead,
eligible or not. `node.placement.rule` decides whether the lead moves.
"""

from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import TypeAlias

from attrs import frozen

from nefia.api.remarks import Cause, causes
from nefia.raft.priority import DEFAULT_PRIORITY


class Ability(IntEnum):
    """A node's ability to run the services, worst first. The status shows these names."""

    WITNESS = 0
    """The node has `may_lead: false` and runs no services."""
    DRAINED = 1
    """An operator has drained the node, so it starts no services."""
    UNFIT = 2
    """The node lacks something that a service needs. It starts the services that it can."""
    SUSPECT = 3
    """The node passes its checks, but has failed recently."""
    FIT = 4

    @property
    def is_eligible(self) -> bool:
        return self >= Ability.SUSPECT


@frozen
class FailedChecks:
    """The checks that a node fails, the gravest kind first. Less is better."""

    fatal: int = 0
    """Those that keep it from starting any service, such as a missing guard."""
    obstacles: int = 0
    """Those that keep it from starting some service, such as an interface that is down."""
    can_run: int = 0
    """The `can_run` checks without a weight. The node would start their services all the same."""
    weight: int = 0
    """The priority that it loses through the `can_run` checks with a weight."""

    def __attrs_post_init__(self) -> None:
        if min(self.fatal, self.obstacles, self.can_run, self.weight) < 0:
            raise ValueError("a number of failed checks is negative")


NONE_FAILED = FailedChecks()
NOT_COUNTED = FailedChecks(fatal=1000)
"""Stands for an ineligible node that has not said how many checks it fails. It comes last."""


@frozen
class Eligibility:
    """How well one voter would lead."""

    ability: Ability = Ability.FIT
    priority: int = DEFAULT_PRIORITY
    """Orders voters of equal ability. The higher priority is preferred."""
    cause: Cause | None = None
    """Why `ability` is not FIT."""
    drift: str = ""
    """The settings in which it differs from the leader, or "". If it led, it would undo a change of
    these settings."""
    failed: FailedChecks = NONE_FAILED
    """Orders UNFIT voters, except for its `weight`, for which `priority` accounts."""
    lowered_by: str = ""
    """The names of the services whose weighted `can_run` fails."""
    holds_data: bool = False
    """It has the directories in the services' `data`, so some services can run only there."""

    @property
    def lacks_only_role(self) -> bool:
        """True for a node that is UNFIT as intended, such as a database's replica."""
        return isinstance(self.cause, causes.LacksRole)

    @property
    def fitness(self) -> tuple[int, ...]:
        """A sort key that is larger for a node that would run the services better."""
        failed = self.failed if self.ability is Ability.UNFIT else NONE_FAILED
        return self.ability, -failed.fatal, -failed.obstacles, -failed.can_run

    @property
    def health(self) -> tuple[int, ...]:
        """Like `fitness`, but by the present alone: a SUSPECT node equals a FIT one."""
        ability, *checks = self.fitness
        return min(ability, Ability.SUSPECT), *checks


EligibilityMap: TypeAlias = Mapping[str, Eligibility]
"""Eligibility by node id. A missing voter counts as fully eligible, with the default priority."""
UNKNOWN = Eligibility()


def rank(node_id: str, eligibility: EligibilityMap) -> tuple[int, ...]:
    """Return a sort key that is larger for a better leader.

    It compares, in this order: the ability, with SUSPECT and FIT as equals; the failed checks;
    whether it holds data; whether the configuration has drifted; FIT against SUSPECT; and the
    priority.
    """
    known = eligibility.get(node_id, UNKNOWN)
    return *known.health, known.holds_data, not known.drift, known.ability, known.priority


def best_first(voters: Collection[str], eligibility: EligibilityMap) -> list[str]:
    """Sort voters from the best leader to the worst, and equal ones by id."""
    return sorted(sorted(voters), key=lambda voter: rank(voter, eligibility), reverse=True)


def successor_among(matched: Mapping[str, int], eligibility: EligibilityMap) -> str | None:
    """Return the best of these voters. Among equals, the one with the highest index goes first."""
    return max(sorted(matched), key=lambda it: (rank(it, eligibility), matched[it]), default=None)


def should_defer(node_id: str, voters: Collection[str], eligibility: EligibilityMap) -> bool:
    """Return whether this voter is ineligible and should let a better one campaign first."""
    own = eligibility.get(node_id, UNKNOWN).ability
    others = (eligibility.get(voter, UNKNOWN).ability for voter in voters if voter != node_id)
    return not own.is_eligible and max(others, default=own) > own


def is_second_choice(node_id: str, others: Collection[str], eligibility: EligibilityMap) -> bool:
    """Return whether this voter is suspect or has drift, and is outranked whatever its priority."""
    own = eligibility.get(node_id, UNKNOWN)
    if own.ability is not Ability.SUSPECT and not own.drift:
        return False
    return any(rank(each, eligibility)[:-1] > rank(node_id, eligibility)[:-1] for each in others)
