"""A script may go on once `service stop` or `drain` has exited with 0: no job runs any more."""

import subprocess

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.services import command
from tests.waiting import LIMIT_SECONDS, until

pytestmark = [pytest.mark.end_to_end, pytest.mark.release]


@pytest.mark.parametrize("words", [("service", "stop", "jobs"), ("cluster", "drain", "node-1")])
def test_the_command_outlasts_the_running_job(workdir, words):
    begun, may_end = workdir / "begun", workdir / "may-end"
    job = f"trap '' TERM; touch {begun}; until [ -e {may_end} ]; do sleep 0.1; done"
    jobs = command("jobs", "sh", "-c", job, finishes_jobs=True, stop_timeout="10m")
    with new_cluster(workdir, 2, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(services=[jobs])
        leader = cluster.form().wait_healthy()
        assert leader.node_id == "node-1"
        until(begun.exists, "the job has begun")

        with subprocess.Popen(leader.argv(*words), stderr=subprocess.PIPE, text=True) as running:
            try:
                assert "Waiting for the running jobs" in running.stderr.readline()
                assert running.poll() is None
            finally:
                may_end.touch()
            assert running.wait(LIMIT_SECONDS) == 0
