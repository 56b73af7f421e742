"""Runs a few seeds of `python -m tests.simulation.corruptions`."""

from __future__ import annotations

from collections import Counter

from tests.simulation.corruptions import simulate


def test_double_corruptions_are_repaired() -> None:
    counts: Counter[str] = Counter()
    for seed in range(8):
        report = simulate(seed)
        assert not report.violation, f"seed {seed}: {report.violation}"
        counts += report.counts
    assert counts["ended: repaired"] > 5
    assert counts["allocations failed"]
