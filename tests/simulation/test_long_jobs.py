"""Runs a few seeds of `python -m tests.simulation.run --kind jobs`."""

import pytest

from tests.simulation.jobs import Job, perform

pytestmark = pytest.mark.release


@pytest.mark.parametrize("seed", range(8))
def test_services_are_looked_after_while_jobs_finish(seed):
    job = Job("jobs", seed, seconds=20)
    report = perform(job)
    assert not report.violation, f"{report.violation}\nreplay: {job.replay}"
