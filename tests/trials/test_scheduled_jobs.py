"""Follows docs/guides/scheduled-jobs.md on Debian machines with systemd.

Only the period is shorter than the page's. In each round the leader is killed and loses its power
just before the timers fire, and is switched over and restarted while the job runs. The job must
begin and end once for each period.
"""

import time
from collections import Counter
from functools import partial

from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.procedures import PUSH
from tests.lab.site import Site
from tests.manual.pages import blocks
from tests.trials.fleet_pages import CRASHES, PLANNED, follow, formed, strike, tasks_of
from tests.waiting import at_leisure

PAGE = "docs/guides/scheduled-jobs.md"
PERIOD_SECONDS = 15
LEAD_SECONDS = 1.0
"""A crash comes this long before a period begins, so that the timers find no leader."""
JOB = """#!/bin/sh
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.begun
sleep 3
echo "${NEFIA_TASK_KEY#report@}" >>/var/log/report.ended
"""


def set_up(site: Site) -> None:
    service, unit, timer, enable, *_ = blocks(PAGE)
    for machine in site.machines:
        machine.write("usr/local/bin/report", JOB)
    follow(site.machines[0], service)
    site.machines[0].type(PUSH)
    for machine in site.machines:
        follow(machine, unit, unit.text.replace("--period 1h", f"--period {PERIOD_SECONDS}s"))
        follow(machine, timer, timer.text.replace("hourly", f"*:*:0/{PERIOD_SECONDS}"))
        follow(machine, enable)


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
                at_leisure(partial(has, machines, "begun", period), "the job has begun")
            strike(site, leader, fault)
            at_leisure(partial(has, machines, "ended", period), "the job has ended")
        last = next_period()
        at_leisure(partial(has, machines, "ended", last), "the job runs after the faults")
        wanted = range(first, last + 1, PERIOD_SECONDS)
        for what in ("begun", "ended"):
            counts = periods(machines, what)
            assert [counts[period] for period in wanted] == [1] * len(wanted), (what, counts)
        keys = Counter(task["key"] for task in tasks_of(site.healthy(), "report"))
        assert {keys[f"report@{period}"] for period in wanted} == {1}
        follow(machines[0], blocks(PAGE)[-1])
