"""Runs a few seeds of `python -m tests.simulation.run --kind hostile-member`."""

from collections import Counter

import pytest

from tests.simulation.jobs import SIMULATORS

pytestmark = pytest.mark.release

SEEDS, SECONDS = 6, 6.0


def test_no_lie_crashes_a_node_or_leaves_one_stuck() -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        report = SIMULATORS["hostile-member"](seed, SECONDS)
        replay = f"--kind hostile-member --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, f"{report.violation}\nreplay: tests.simulation.run {replay}"
        counts.update(report.counts)
    # The test would prove nothing if no lie arrived, or if all were refused.
    assert counts["lies told"] > 2 * counts["lies refused"] > 20
