"""Runs a few seeds of the daemon simulator with pushes, certificates and invitations."""

from collections import Counter

import pytest

from tests.simulation.provisioning import simulate

pytestmark = pytest.mark.slow

SEEDS, SECONDS = (1, 3), 30.0


@pytest.mark.release
def test_a_short_run_violates_nothing() -> None:
    report = simulate(SEEDS[0], 8.0)
    assert not report.violation
    assert report.counts["pushes installed"]


@pytest.mark.release
def test_all_properties_hold() -> None:
    counts: Counter[str] = Counter()
    for seed in SEEDS:
        report = simulate(seed, SECONDS)
        counts += report.counts
        replay = f"--kind provisioning --seed {seed} --seconds {SECONDS:g} --transcript"
        assert not report.violation, (
            f"{report.violation}\nreplay: python -m tests.simulation.run {replay}"
        )
    # A cluster in which nothing happens would pass trivially.
    assert counts["pushes acknowledged"] >= len(SEEDS)
    assert counts["pushes installed"] > counts["pushes acknowledged"]
    assert counts["cluster join: done"] + counts["rotations committed"] > 0
