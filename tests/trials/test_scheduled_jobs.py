"""Follows docs/guides/scheduled-jobs.md on Debian machines with systemd.

The job runs each minute. In each round the leader is killed and loses its power just before a run
is due, and is switched over and restarted while the job runs. The job must begin and end once for
each minute.
"""

import time
from collections import Counter
from functools import partial

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import PUSH
from tests.lab.site import Site
from tests.manual.pages import blocks
from tests.trials.fleet_pages import CRASHES, PLANNED, follow, formed, strike, tasks_of
from tests.waiting import LIMIT_SECONDS, at_leisure

PAGE = "docs/guides/scheduled-jobs.md"
PERIOD_SECONDS = 60
LEAD_SECONDS = 1.0
"""A crash comes this long before a period begins, so that no leader pushes its run on time."""
JOB = """#!/bin/sh
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.begun
sleep 3
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.ended
"""

within_a_period = partial(at_leisure, seconds=PERIOD_SECONDS + LIMIT_SECONDS)


def set_up(site: Site) -> None:
    service = blocks(PAGE)[0]
    for machine in site.machines:
        machine.write("usr/local/bin/report", JOB)
    follow(site.machines[0], service, service.text.replace("30 4 * * *", "* * * * *"))
    site.machines[0].type(PUSH)


def periods(machines: list[NspawnMachine], what: str) -> Counter[int]:
    """Count the periods for which the job has `begun` or `ended`, on all machines together."""
    logs = [machine.root / f"var/log/report.{what}" for machine in machines]
    return Counter(int(word) for log in logs if log.exists() for word in log.read_text().split())


def has(machines: list[NspawnMachine], what: str, period: int) -> bool:
    return period in periods(machines, what)


def next_period() -> int:
    return (int(time.time() + LEAD_SECONDS) // PERIOD_SECONDS + 1) * PERIOD_SECONDS


def test_the_job_runs_once_in_each_period(debian, image, timeouts, sized):
    with formed(debian, image, timeouts) as site:
        machines = site.machines
        set_up(site)
        first = next_period()
        for fault in (*PLANNED, *CRASHES) * sized(1, 2, 10):
            leader = site.healthy()
            period = next_period()
            if fault in CRASHES:
                time.sleep(max(period - LEAD_SECONDS - time.time(), 0))
            else:
                within_a_period(partial(has, machines, "begun", period), "the job has begun")
            strike(site, leader, fault)
            within_a_period(partial(has, machines, "ended", period), "the job has ended")
        last = next_period()
        within_a_period(partial(has, machines, "ended", last), "the job runs after the faults")
        wanted = range(first, last + 1, PERIOD_SECONDS)
        for what in ("begun", "ended"):
            counts = periods(machines, what)
            assert [counts[period] for period in wanted] == [1] * len(wanted), (what, counts)
        keys = Counter(task["key"] for task in tasks_of(site.healthy(), "report"))
        assert {keys[f"report@{period}"] for period in wanted} == {1}
        for block in blocks(PAGE)[1:]:
            follow(machines[0], block)
