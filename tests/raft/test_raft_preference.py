"""The choice of the preferred leader, over all states of a few nodes."""

from __future__ import annotations

from itertools import product
from random import Random

import pytest

from nefia.raft.leader_preference import (
    Ability,
    Eligibility,
    TransferCandidate,
    best_first,
    choose_successor,
    should_defer,
)

VOTERS = ("a", "b", "c")
ABILITIES = tuple(Ability)
STEADY, PATIENCE = 20.0, 15.0


def candidates(
    leader: str, eligibility: dict[str, Eligibility], caught_up: set[str]
) -> list[TransferCandidate]:
    return [
        TransferCandidate(
            node_id=voter,
            eligibility=eligibility[voter],
            is_caught_up=voter in caught_up,
            steady_seconds=STEADY,
            patience_seconds=PATIENCE,
        )
        for voter in VOTERS
        if voter != leader
    ]


@pytest.mark.parametrize("abilities", [*product(ABILITIES, repeat=3)])
def test_leadership_settles_on_the_best_node(abilities: tuple[Ability, ...]) -> None:
    """From any first leader, at most one transfer reaches a leader that stays."""
    for priorities in product((40, 50), repeat=3):
        eligibility = {
            v: Eligibility(a, p) for v, a, p in zip(VOTERS, abilities, priorities, strict=True)
        }
        best = max((f.ability, f.priority) for f in eligibility.values())
        for first in VOTERS:
            leader, moves = first, 0
            while to := choose_successor(
                eligibility[leader], candidates(leader, eligibility, set(VOTERS))
            ):
                leader, moves = to.node_id, moves + 1
                assert moves <= 1, "it knew better at once"
            assert eligibility[leader].ability is best[0]
            if best[0] is Ability.FIT:
                assert eligibility[leader].priority == best[1]
            elif eligibility[first].ability is best[0]:
                assert leader == first, "no better than each other"


def test_leadership_is_not_transferred_to_a_lagging_node() -> None:
    eligibility = {
        "a": Eligibility(Ability.UNFIT),
        "b": Eligibility(),
        "c": Eligibility(Ability.SUSPECT),
    }
    chosen = choose_successor(eligibility["a"], candidates("a", eligibility, {"c"}))
    assert chosen is not None
    assert chosen.node_id == "c"
    assert choose_successor(eligibility["a"], candidates("a", eligibility, set())) is None


def test_a_priority_counts_only_after_a_while() -> None:
    for steady, comes in ((PATIENCE - 1, False), (PATIENCE, True)):
        preferred = TransferCandidate(
            node_id="b",
            eligibility=Eligibility(priority=80),
            is_caught_up=True,
            steady_seconds=steady,
            patience_seconds=PATIENCE,
        )
        assert (choose_successor(Eligibility(), [preferred]) is not None) == comes


def test_the_best_campaign_first_and_ties_go_by_name() -> None:
    eligibility = {
        "a": Eligibility(Ability.WITNESS),
        "c": Eligibility(priority=60),
        "e": Eligibility(),
    }
    assert best_first({"e", "d", "c", "b", "a"}, eligibility) == ["c", "b", "d", "e", "a"]


def test_only_an_ineligible_node_defers_and_only_to_a_better_one() -> None:
    random = Random(1)
    for _ in range(1000):
        eligibility = {voter: Eligibility(random.choice(ABILITIES)) for voter in VOTERS}
        has_better = any(eligibility[other].ability > eligibility["a"].ability for other in VOTERS)
        waits = should_defer("a", VOTERS, eligibility)
        assert waits == (has_better and eligibility["a"].ability < Ability.SUSPECT)
        assert not all(should_defer(voter, VOTERS, eligibility) for voter in VOTERS)
