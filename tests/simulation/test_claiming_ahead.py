"""Runs a few seeds of the workers that claim ahead."""

from collections import Counter

import pytest

from tests.simulation.claiming_ahead import simulate

pytestmark = [pytest.mark.slow, pytest.mark.release]


def test_no_task_is_lost_or_has_two_workers():
    counts = Counter()
    for seed in range(4):
        report = simulate(seed, 20.0)
        assert not report.violation, f"seed {seed}: {report.violation}"
        counts += report.counts
    assert counts["tasks checked"] > 300
    assert counts["tasks claimed ahead"] > 100
    assert counts["tasks returned"] > 0
    assert counts["tasks repeated"] > 5
    assert counts["workers killed"] > 20
    assert counts["elections won"] > 4
