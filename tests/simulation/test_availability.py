"""Runs a few seeds of the availability oracle."""

from __future__ import annotations

import pytest

from tests.simulation.jobs import Job, perform

SECONDS = 10.0


@pytest.mark.parametrize("seed", [3, 4, 7])
def test_services_move_only_when_another_node_would_do_better(seed: int) -> None:
    job = Job("availability", seed, SECONDS)
    report = perform(job)
    assert not report.violation, f"{report.violation}\nreplay: {job.replay}"
    assert any(name.startswith("fault") for name in report.counts)
