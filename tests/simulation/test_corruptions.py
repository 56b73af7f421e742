"""Runs a few seeds of `python -m tests.simulation.corruptions`."""

from collections import Counter

import pytest

from tests.simulation.corruptions import simulate

pytestmark = pytest.mark.release


def checked(seed: int) -> Counter[str]:
    report = simulate(seed)
    assert not report.violation, f"seed {seed}: {report.violation}"
    return report.counts


def test_double_corruptions_are_repaired() -> None:
    counts: Counter[str] = Counter()
    for seed in range(8):
        counts += checked(seed)
    assert counts["ended: repaired"] > 5
    # Only about one seed in five starves a decoder, and any change draws the schedules again.
    assert counts["allocations failed"] or any(
        checked(seed)["allocations failed"] for seed in range(8, 40)
    )
