"""Runs a few seeds of `python -m tests.simulation.run`, and checks that they are deterministic."""

import pytest

from tests.simulation.core_simulator import simulate
from tests.simulation.jobs import unequal_under_hash_seeds
from tests.simulation.report import Report
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

BATCHES = (range(5), range(5, 20), range(20, 30), range(30, 40))
SECONDS = 30.0


@pytest.mark.parametrize("seeds", mostly_for_release(BATCHES, landing=1))
def test_all_properties_hold(seeds: range) -> None:
    reports: list[Report] = []
    for seed in seeds:
        report = simulate(seed, SECONDS)
        reports.append(report)
        replay = f"--kind core --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, f"{report.violation}\nreplay: tests.simulation.run {replay}"
    # A cluster in which nothing happens would pass trivially.
    assert sum(report.counts["elections won"] for report in reports) >= len(seeds)
    assert sum(report.counts["terms resumed"] for report in reports) > 0
    assert sum(report.counts["entries committed"] for report in reports) > 100
    assert sum(report.counts["inputs while entries wait for a batch"] for report in reports) > 0
    assert sum(report.counts["linearizability checks"] for report in reports) > 10


@pytest.mark.release
def test_a_round_for_reads_that_is_first_sent_as_a_heartbeat_bears_a_lease() -> None:
    assert not simulate(145143877, 60.0).violation


@pytest.mark.release
def test_a_seed_is_deterministic_under_any_hash_seed() -> None:
    assert unequal_under_hash_seeds("core", [3, 8, 13]) == []


def test_another_seed_is_another_history() -> None:
    assert simulate(1, 3.0).trace_hash != simulate(2, 3.0).trace_hash
