"""A few seeds of the simulation of failover by proof. Its mutants run more."""

from __future__ import annotations

import os

import pytest

from tests.simulation.proof_simulator import simulate

pytestmark = pytest.mark.slow

SEEDS = int(os.environ.get("NEFIA_TEST_PROOF_SEEDS", "6"))


def test_no_crash_or_datagram_lets_two_nodes_run_the_services() -> None:
    proven = 0
    for seed in range(SEEDS):
        outcome = simulate(seed)
        replay = f"replay: python -m tests.simulation.proof_simulator {seed}"
        assert not outcome.violation, f"{outcome.violation}\n{replay}"
        proven += outcome.proven
    assert proven > SEEDS, "services that wait for the time prove nothing of proofs"
