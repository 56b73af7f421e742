"""A year of a schedule, with outages, lost answers, wrong clocks and interrupted runs.

The leader's rule and the state machine are the real ones. The expected times come from walking
through the year, and not from the cron library.
"""

from collections import Counter
from datetime import datetime, timedelta
from itertools import pairwise
from random import Random
from zoneinfo import ZoneInfo

import pytest

from nefia.api.queue import key_of_run
from nefia.node.monitors.clock_skew import agreed_time
from nefia.node.schedules import next_change
from nefia.state import commands as c
from nefia.state.cluster.schedules import MISSED_MS
from nefia.state.records import Refusal
from tests.node.schedules import NAME, Scheduled, at
from tests.state.filling import reloaded

pytestmark = pytest.mark.slow

START = at("2027-01-01T00:07:00Z")
DAY = 86_400
END = START + 365 * DAY
QUARTER = 900
LEASE_SECONDS = 30
FIXED = "15 0,2,23 * * *"
"""The clocks change at 02:00 in Berlin, at midnight in Santiago, and by half an hour on Lord Howe
Island."""
HOURLY = "45 * * * *"
FIXED_HOURS = (0, 2, 23)


def quarters(zone):
    for moment in range(START - START % QUARTER + QUARTER, END, QUARTER):
        yield moment, datetime.fromtimestamp(moment, ZoneInfo(zone)).replace(tzinfo=None)


def fixed_times(zone):
    """Such a job runs when the clock on the wall first reaches or passes its time."""
    passed = None
    for moment, wall in quarters(zone):
        passed = passed or wall - timedelta(seconds=QUARTER)
        is_due = False
        while passed < wall:
            passed += timedelta(seconds=QUARTER)
            is_due |= passed.minute == 15 and passed.hour in FIXED_HOURS
        if is_due:
            yield moment


def hourly_times(zone):
    return (moment for moment, wall in quarters(zone) if wall.minute == 45)


JOBS = {FIXED: fixed_times, HOURLY: hourly_times}


class Year(Scheduled):
    def __init__(self, cron, zone, seed):
        super().__init__(cron, START, zone)
        self.random = Random(seed)
        self.successes = Counter()
        self.missed = 0

    def agreed(self):
        """One clock of three may be wrong by up to years, and the right ones are a little late."""
        random = self.random
        clocks = [self.now - random.randrange(3) for _ in range(3)]
        clocks[0] += random.choice((0, 1, -1)) * round(10 ** random.uniform(0, 8))
        return agreed_time(clocks, needed=2)

    def lead(self):
        """Leaders that die may leave their change, lose it, or have it arrive after the next's."""
        stale = []
        while change := next_change(self.job, self.record, self.agreed()):
            assert isinstance(change, c.PushRun), "one wrong clock has made it begin again"
            assert change.due_s <= self.now
            if self.random.random() < 0.1:
                stale.append(change)
                continue
            before = self.record
            assert not isinstance(self.do(change), Refusal)
            self.count_missed(before)
            stale.append(change)
        for change in stale:
            if change.since_s != self.record.since_s and self.random.random() < 0.2:
                assert self.refused(change) == "conflict"

    def count_missed(self, before):
        if self.record.missed_ms != before.missed_ms:
            is_added = self.now_ms < before.missed_ms + MISSED_MS
            self.missed += self.record.missed - (before.missed if is_added else 0)

    def serve(self):
        if self.random.random() < 0.05 and self.claims(NAME):  # The leader dies during the run.
            self.go_to(self.now + LEASE_SECONDS)
        self.successes.update(self.work())


def live(year, times):
    """Look soon after each time, except during outages. Return the times that must have run."""
    random = year.random
    wanted = []
    down_until = 0
    for due, following in pairwise(times):
        if due > down_until and random.random() < 0.01:
            down_until = due + round(10 ** random.uniform(1, 5.8))
        if down_until > following - 3 * LEASE_SECONDS:
            continue
        if down_until < due - 5:
            year.go_to(due - 1)
            year.lead()
        year.go_to(max(due + 3, down_until))
        year.lead()
        if random.random() < 0.01:
            year.machine = reloaded(year.machine)
        if random.random() > 0.02:  # Otherwise the service is stopped until the next time.
            year.serve()
            wanted.append(due)
    return wanted


@pytest.mark.parametrize(
    ("cron", "zone", "seed"),
    [
        (FIXED, "Europe/Berlin", 1),
        pytest.param(FIXED, "America/Santiago", 2, marks=pytest.mark.release),
        pytest.param(FIXED, "Australia/Lord_Howe", 3, marks=pytest.mark.release),
        pytest.param(HOURLY, "Australia/Lord_Howe", 6, marks=pytest.mark.release),
        pytest.param(HOURLY, "Europe/Berlin", 4, marks=pytest.mark.release),
        pytest.param(HOURLY, "America/Santiago", 5, marks=pytest.mark.release),
    ],
)
def test_each_time_has_one_run_or_is_reported_as_missed(cron, zone, seed):
    *times, last = JOBS[cron](zone)
    year = Year(cron, zone, seed)
    assert [*year.job.timetable.between(START, last)] == [*times, last]

    wanted = live(year, [*times, last])
    year.go_to(last + 3)
    year.lead()
    year.successes.update(year.work())

    assert year.successes == Counter(key_of_run(NAME, each) for each in [*wanted, last])
    assert year.missed == len(times) - len(wanted)
    assert year.missed > 10
