"""Pulls a leader's front cable or breaks its command, with and without a running job.

Three daemons have a virtual IP, a command, and a worker with `stop_timeout: 10m`. The outage lasts
until a client reaches the virtual IP again, or the command runs on another node.
"""

import json
import statistics
import time
from collections import defaultdict

import pytest

from tests.lab.hosts import needs_hosts
from tests.lab.network import BACKBONE, VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import lists
from tests.trials.running_jobs import Jobs, waiting_switchover
from tests.waiting import until

pytestmark = needs_hosts

MAX_EXTRA_SECONDS = 1.0
PLANNED_WAIT_SECONDS = 15
"""This is longer than the default `stop_timeout`, and than the limits of a switchover's phases."""


@pytest.fixture
def site(workdir):
    with Site(workdir, backbone=BACKBONE) as opened:
        yield opened


@pytest.mark.parametrize("fault", ["pull_cable", "break_command"])
def test_a_job_hardly_lengthens_an_outage(site, sized, fault):
    jobs = Jobs(site)
    outages = defaultdict(list)
    for _ in range(sized(3, 5, 20)):
        for case in (jobs.without_job, jobs.with_job, jobs.during_a_switchover):
            leader = jobs.leader()
            outages[case.__name__].append(case(leader, getattr(jobs, fault)))
            if fault == "break_command":
                # A node that has given up on the command is suspect until a switchover to it.
                leader.call("transfer_leader", to=leader.node_id, forward=True)
    medians = {case: statistics.median(seconds) for case, seconds in outages.items()}
    for case, median in medians.items():
        print(f"{fault}, {case}: {median:.2f} s, at worst {max(outages[case]):.2f} s")
    assert max(medians.values()) <= medians["without_job"] + MAX_EXTRA_SECONDS, medians


def test_a_switchover_lets_the_job_finish_and_its_wait_is_no_downtime(site):
    jobs = Jobs(site)
    leader = jobs.leader()
    task_id = jobs.begin(leader)
    with waiting_switchover(leader):
        print(f"A command killed during the wait ran again after {jobs.kill_command():.2f} s.")
        time.sleep(PLANNED_WAIT_SECONDS)
        assert lists(leader, VIRTUAL_IP)
        until(jobs.is_served, "the client is served during the wait")
        jobs.finish(task_id, attempts=1)
    successor = site.serving(but=leader)
    site.record_of_move(successor)
    recorded = successor.status()["last_failover"]
    assert recorded["from"] == leader.node_id
    assert recorded["downtime_ms"] / 1000 < PLANNED_WAIT_SECONDS / 2


def test_a_drill_does_not_count_its_wait_for_the_job(site):
    jobs = Jobs(site)
    leader = jobs.leader()
    task_id = jobs.begin(leader)
    drill = leader.host.start(*leader.argv("drill", "--yes", "-o", "json"))
    time.sleep(PLANNED_WAIT_SECONDS)
    jobs.finish(task_id, attempts=1)
    assert json.load(drill.stdout)["services_gap_ms"] / 1000 < PLANNED_WAIT_SECONDS / 2
