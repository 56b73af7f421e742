"""Runs a few seeds of `python -m tests.simulation.run --kind hostile --seconds 10`."""

from collections import Counter

import pytest

from tests.simulation.hostile import simulate_hostile

pytestmark = pytest.mark.release

SEEDS, SECONDS = 100, 10.0


def test_no_lie_crashes_a_node_or_leaves_one_stuck() -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        report = simulate_hostile(seed, SECONDS)
        replay = f"--kind hostile --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, f"{report.violation}\nreplay: tests.simulation.run {replay}"
        counts.update(report.counts)
    # The test would prove nothing if no lie arrived, or if all were refused.
    assert counts["lies told"] > 2 * counts["lies refused"] > 1000
    assert counts["logs given up"] > 0
    assert counts["unknown entries refused"] > 30
