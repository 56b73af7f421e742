"""A script may go on once `drain` has exited with 0: no job runs any more."""

import subprocess

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.services import command
from tests.waiting import LIMIT_SECONDS, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]


def test_a_drain_outlasts_the_running_job(workdir):
    begun, may_end = workdir / "begun", workdir / "may-end"
    job = f"trap '' TERM; touch {begun}; until [ -e {may_end} ]; do sleep 0.1; done"
    jobs = command("jobs", "sh", "-c", job, finishes_jobs=True, stop_timeout="10m")
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(services=[jobs])
        leader = cluster.form().wait_healthy()
        until(begun.exists, "the job has begun")

        drain = leader.argv("cluster", "drain", leader.node_id)
        with subprocess.Popen(drain) as running:
            try:
                until(lambda: "event=jobs_awaited" in leader.log_text, "the leader waits")
                with pytest.raises(subprocess.TimeoutExpired):
                    running.wait(2)
            finally:
                may_end.touch()
            assert running.wait(LIMIT_SECONDS) == 0
