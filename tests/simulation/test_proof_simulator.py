"""A few seeds of the simulation of failover by proof. Its mutants run more."""

import os

import pytest

from tests.simulation.proof_simulator import simulate
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

SEEDS = int(os.environ.get("NEFIA_TEST_PROOF_SEEDS", "6"))


@pytest.mark.parametrize("seeds", mostly_for_release([2, SEEDS], landing=1))
def test_no_crash_or_datagram_lets_two_nodes_run_the_services(seeds: int) -> None:
    proven = 0
    for seed in range(seeds):
        outcome = simulate(seed)
        replay = f"replay: python -m tests.simulation.proof_simulator {seed}"
        assert not outcome.violation, f"{outcome.violation}\n{replay}"
        proven += outcome.proven
    assert proven > seeds, "services that wait for the time prove nothing of proofs"
