"""Runs a few seeds of `python -m tests.simulation.run --kind hostile-clients`."""

from collections import Counter

import pytest

from tests.simulation.jobs import SIMULATORS

pytestmark = pytest.mark.release

SEEDS, SECONDS = 8, 4.0


def test_no_request_crashes_a_node_or_leaves_one_stuck() -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        report = SIMULATORS["hostile-clients"](seed, SECONDS)
        replay = f"--kind hostile-clients --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, f"{report.violation}\nreplay: tests.simulation.run {replay}"
        counts.update(report.counts)
    # The test would prove nothing if all requests were refused.
    assert counts["hostile requests done"] > 150
    assert counts["hostile requests refused"] > 300
