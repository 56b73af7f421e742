"""The times of three of Debian's crontabs through the week in which summer time ends.

The leader's rule and the state machine are the real ones. The expected runs come from a model of
cron, which looks at the clock each minute and repeats nothing. Every third run exits with 1.
"""

from collections import defaultdict
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from nefia.api.queue import time_of_run
from nefia.api.task_facts import Ending
from nefia.base.feature_levels import LEVEL_OF_0_12
from nefia.base.timetable import Timetable
from nefia.config.loader import load
from nefia.node.schedules import RunPlan, next_change
from nefia.state import commands as c
from tests.state.dying import at_level

pytestmark = pytest.mark.release

CRONTABS = {
    "cron-daemon-common": ("17 * * * *", "25 6 * * *", "47 6 * * 7", "52 6 1 * *"),
    "sysstat": ("5-55/10 * * * *", "59 23 * * *"),
    "munin": ("*/5 * * * *", "14 10 * * *", "27 03 * * *", "32 03 * * *"),
}
ZONE = "Europe/Berlin"
START = int(datetime(2027, 10, 27, tzinfo=UTC).timestamp())
MINUTES = range(START + 60, START + 7 * 86_400, 60)
SERVICE = """
  - name: job-{number}
    kind: command
    run: [sh, -c, "test -x /bin/true && true"]
    schedule: "{times}"
    zone: {zone}"""


def matches(field, value):
    span, _, step = field.partition("/")
    first, _, last = ("0-59" if span == "*" else span).partition("-")
    return value in range(int(first), int(last or first) + 1, int(step or 1))


def runs_under_cron(times):
    """No fixed time of these crontabs lies in the repeated hour."""
    for moment in MINUTES:
        wall = datetime.fromtimestamp(moment, ZoneInfo(ZONE))
        values = wall.minute, wall.hour, wall.day, wall.month, wall.isoweekday()
        if all(map(matches, times.split(), values, strict=True)):
            yield moment


def jobs_of(crontab, directory):
    services = [SERVICE.format(number=n, times=it, zone=ZONE) for n, it in enumerate(crontab)]
    path = directory / "nefia.yaml"
    path.write_text(f"state_dir: {directory}\nservices:{''.join(services)}\n")
    for each in load(path, state_dir=None, environ={}, is_root=False).services:
        cron = each.cron
        timetable = Timetable(cron.schedule, cron.zone)
        yield RunPlan(each.name, timetable, cron.max_attempts, cron.repeats_failures)


@pytest.mark.parametrize("package", CRONTABS)
def test_each_job_starts_when_cron_would_start_it(package, tmp_path):
    jobs = list(jobs_of(CRONTABS[package], tmp_path))
    driver = at_level(LEVEL_OF_0_12)
    started = defaultdict(list)
    for now in (START, *MINUTES):
        driver.wait(60_000)
        for job in jobs:
            if change := next_change(job, driver.machine.schedules.records.get(job.service), now):
                driver.do(change)
            for run in driver.claims(job.service):
                assert time_of_run(run.key) == now
                started[job.service].append(now)
                failure = c.FailWithEnding(run.id, run.token, "exit code 1", None, Ending.FAILED)
                driver.task(c.AckTask(run.id, run.token, b"null") if run.number % 3 else failure)
    for job, times in zip(jobs, CRONTABS[package], strict=True):
        assert started[job.service] == list(runs_under_cron(times))
        assert started[job.service]
