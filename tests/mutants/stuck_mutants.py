"""Mistakes of a leader that cannot commit: it stays in the way, or moves the services in vain."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant
from tests.mutants.placement_mutants import NUMBER

STAYS = "the_leader_stays_unless_the_others_would_serve"


def _mutant(name: str, module: str, old: str, new: str, test: str) -> Mutant:
    path, tests = (
        f"nefia/node/placement/{module}.py",
        (f"tests/node/test_node_stuck.py::test_{test}",),
    )
    return Mutant(NUMBER, f"stuck: {name}", path, old, new, tests, simulated=False)


STUCK_MUTANTS = (
    _mutant(
        "the leader resigns without evidence",
        "stuck_leader",
        "return reach.offers >= enough and",
        "return",
        "black_holes_on_all_links_move_nothing",
    ),
    _mutant(
        "the leader resigns for a voter that is as stuck",
        "stuck_leader",
        "resign(reason, successor)",
        "resign(reason)",
        "the_successor_is_one_that_could_commit",
    ),
    _mutant(
        "the leader resigns although its links work again",
        "stuck_leader",
        "if survey.own.can_commit or not proven:",
        "if not proven:",
        "a_leader_that_is_only_slow_stays",
    ),
    _mutant("an idle disk is trusted", "reach", "await self._store.test_write()", "pass", STAYS),
    _mutant("longer logs elect too", "reach", " if it.log_end <= log_end]", "]", STAYS),
    _mutant(
        "a partition is taken for a black hole",
        "reach",
        "is_lost and self._mesh.heard_at(peer) > self._clock.now() - seconds",
        "is_lost",
        "a_partition_is_no_black_hole",
    ),
    _mutant(
        "a switchover needs no commit",
        "leadership_transfer",
        "        if raft.commit_index < enough:",
        "        if False:",
        "a_switchover_needs_more_than_the_targets_disk",
    ),
)
