"""A leader that is told to exit waits for its job, which the recipe for patching must see."""

import sys

import pytest

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.services import command
from tests.waiting import until

pytestmark = pytest.mark.end_to_end

JOB = 'touch "$0/begun"; until [ -e "$0/go" ]; do sleep 0.1; done'


def test_the_check_of_a_follower_fails_while_an_exiting_leader_waits_for_its_job(workdir):
    work = (sys.executable, "-m", "nefia", "queue", "work", "--queue=q", "--", "sh", "-c", JOB)
    with new_cluster(workdir, raft=PATIENT) as cluster:
        for daemon in cluster.daemons:
            daemon.configure(services=[command("job", *work, workdir, stop_timeout="10m")])
        leader = cluster.form().wait_healthy()
        follower = next(each for each in cluster.daemons if each is not leader)
        leader.call("queue_push", queue="q", payload=None)
        until((workdir / "begun").exists, "the job runs")

        def has_waited_a_second():
            [worker] = leader.status()["services"]
            return worker.get("awaits_jobs") and worker["since_ms"] > 1000

        leader.process.terminate()
        until(has_waited_a_second, "the leader waits for the job")

        assert "jobs" in follower.refused("cluster", "status", "--check")
        (workdir / "go").touch()
        assert leader.process.wait() == 0
