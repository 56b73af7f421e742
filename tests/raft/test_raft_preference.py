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


def contenders(
    leader: str, fitness: dict[str, Eligibility], level: set[str]
) -> list[TransferCandidate]:
    return [
        TransferCandidate(
            node_id=voter,
            eligibility=fitness[voter],
            is_caught_up=voter in level,
            steady_seconds=STEADY,
            patience_seconds=PATIENCE,
        )
        for voter in VOTERS
        if voter != leader
    ]


@pytest.mark.parametrize("abilities", [*product(ABILITIES, repeat=3)])
def test_the_lead_comes_to_rest_with_the_best(abilities: tuple[Ability, ...]) -> None:
    """Whoever leads first: after two hand-overs at most nobody hands over any more."""
    for priorities in product((40, 50), repeat=3):
        fitness = {
            v: Eligibility(a, p) for v, a, p in zip(VOTERS, abilities, priorities, strict=True)
        }
        best = max((f.ability, f.priority) for f in fitness.values())
        for first in VOTERS:
            leader, moves = first, 0
            while to := choose_successor(fitness[leader], contenders(leader, fitness, set(VOTERS))):
                leader, moves = to.node_id, moves + 1
                assert moves <= 1, "it knew better at once"
            assert fitness[leader].ability is best[0]
            if best[0] is Ability.FIT:
                assert fitness[leader].priority == best[1]
            elif fitness[first].ability is best[0]:
                assert leader == first, "no better than each other"


def test_nobody_transfers_leadership_to_who_lags() -> None:
    fitness = {
        "a": Eligibility(Ability.UNFIT),
        "b": Eligibility(),
        "c": Eligibility(Ability.SUSPECT),
    }
    chosen = choose_successor(fitness["a"], contenders("a", fitness, {"c"}))
    assert chosen is not None
    assert chosen.node_id == "c"
    assert choose_successor(fitness["a"], contenders("a", fitness, set())) is None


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


def test_the_best_ask_first_and_equal_ones_by_name() -> None:
    fitness = {"a": Eligibility(Ability.WITNESS), "c": Eligibility(priority=60), "e": Eligibility()}
    assert best_first({"e", "d", "c", "b", "a"}, fitness) == ["c", "b", "d", "e", "a"]


def test_only_who_cannot_serve_waits_and_only_for_one_who_can() -> None:
    random = Random(1)
    for _ in range(1000):
        fitness = {voter: Eligibility(random.choice(ABILITIES)) for voter in VOTERS}
        abler = any(fitness[other].ability > fitness["a"].ability for other in VOTERS)
        waits = should_defer("a", VOTERS, fitness)
        assert waits == (abler and fitness["a"].ability < Ability.SUSPECT)
        assert not all(should_defer(voter, VOTERS, fitness) for voter in VOTERS)
