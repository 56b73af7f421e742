"""Periods in the time that people live in: each makes one task, whatever the clocks do."""

import time
from datetime import date, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from nefia.cli.queue.periods import DAY_SECONDS, calendar_period
from nefia.state import commands as c
from tests.cli.fake_daemon import TASK, FakeDaemon, run
from tests.state.state_driver import Driver

ZONES = (
    "UTC",
    "Europe/Berlin",
    "Europe/Dublin",  # Its winter time is the exception.
    "America/New_York",
    "America/Santiago",  # The clocks change at midnight.
    "America/Havana",  # Midnight comes twice.
    "Asia/Beirut",
    "Africa/Casablanca",
    "Australia/Lord_Howe",  # They change by half an hour.
    "Antarctica/Troll",  # They change by two hours.
    "Asia/Kathmandu",
    "Pacific/Kiritimati",
)
BERLIN = ZoneInfo("Europe/Berlin")
PERIODS = {"day": 370, "week": 54, "month": 13}
"""Enough to cover a year."""
MAX_SKEW_SECONDS = 3600


def first_days(unit, year):
    """Yield the first day of each period, by counting days and not by the code under test."""
    day = date(year, 1, 1)
    while True:
        if {"day": True, "week": day.weekday() == 0, "month": day.day == 1}[unit]:
            yield day
        day += timedelta(days=1)


@given(
    st.sampled_from(ZONES),
    st.sampled_from(sorted(PERIODS)),
    st.integers(2020, 2037),
    st.randoms(use_true_random=True),
)
@pytest.mark.release
def test_each_period_makes_exactly_one_task(zone_name, unit, year, random):
    """Three nodes with wrong clocks each push at any moment of each period, or at its edges."""
    zone = ZoneInfo(zone_name)
    days = first_days(unit, year)
    starts = [
        datetime.combine(next(days), datetime.min.time(), zone).timestamp()
        for _ in range(PERIODS[unit] + 1)
    ]
    skews = [random.uniform(-MAX_SKEW_SECONDS, MAX_SKEW_SECONDS) for _ in range(3)]
    pushes = [
        (shown - skew, shown, number)
        for number, (start, end) in enumerate(pairwise(starts))
        for skew in skews
        for shown in [random.choice((start, end - 1, random.uniform(start, end - 1)))]
    ]
    driver = Driver()
    ids = [set() for _ in starts[1:]]
    for true_time, shown, number in sorted(pushes):
        driver.now_ms = int((true_time - starts[0] + DAY_SECONDS) * 1000)
        period = calendar_period(shown, unit, zone)
        assert period.end == starts[number + 1]
        task = c.NewTask(b"1", key=period.name)
        push = c.PushPeriod((task,), "report", int((period.end - shown) * 1000))
        push.check()
        ids[number].add(driver.task(push).id)
        for claimed in driver.claims():
            driver.task(c.AckTask(claimed.id, claimed.token, b"null"))
    assert {len(each) for each in ids} == {1}
    assert len(set.union(*ids)) == len(ids)


@given(st.sampled_from(sorted(PERIODS)), st.integers(0, 2**31), st.integers(0, 400 * DAY_SECONDS))
@example("week", 1_798_675_200, 4 * DAY_SECONDS)  # From 2026-W53 to 2027-W01.
def test_names_sort_like_their_periods(unit, now, later):
    first, second = (calendar_period(each, unit, BERLIN) for each in (now, now + later))
    assert (first.name < second.name) == (first.end < second.end)


@pytest.fixture
def push_at(tmp_path, monkeypatch):
    """Push on a machine in Berlin. Returns the request and what was said."""

    def push(moment, *options):
        now = datetime.fromisoformat(moment).replace(tzinfo=BERLIN).timestamp()
        monkeypatch.setattr(time, "time", lambda: now)
        result = run("queue", "push", "--queue=r", *options, "{}")
        assert result.exit_code == 0, result.stderr
        return daemon.requests[-1].params, result.stderr

    answer = {"task": TASK, "tasks": [TASK], "changed": True}
    with FakeDaemon(tmp_path, queue_push=answer) as daemon, monkeypatch.context() as patch:
        patch.setenv("TZ", BERLIN.key)
        time.tzset()
        yield push
    time.tzset()


NIGHTS = [f"2026-03-{day} 01:30" for day in range(28, 32)]


def test_four_nights_make_four_tasks_when_summer_time_begins(push_at):
    keys = [push_at(night, "--period=day", "--zone=Europe/Berlin")[0].key for night in NIGHTS]
    assert keys == [f"r@{night[:10]}" for night in NIGHTS]


def test_the_daemon_hears_how_long_the_period_lasts(push_at):
    options = "--period=week", "--zone=Europe/Berlin", "--only-newest", "--hosts=a"
    request, _ = push_at("2026-03-28 00:00", *options)
    assert [task.key for task in request.tasks] == ["r@2026-W13/a"]
    period = request.period
    assert period.schedule.startswith("r/")
    assert (period.ends_in.ms, period.only_newest) == (47 * 3_600_000, True)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--period day", "needs a --zone"),
        ("--period daily --zone UTC", "day, week, month or a duration"),
        ("--period 168h", "--period week"),
        ("--period 24h --zone UTC", "--zone needs --period day"),
        ("--period day --zone Berlin", "knows no zone 'Berlin'"),
        ("--period day --zone Europe", "knows no zone"),
        ("--period day --zone ../../etc/passwd", "knows no zone"),
        ("--period day --zone=", "knows no zone"),
        ("--period day --zone localtime", "so that all nodes agree"),
        ("--only-newest", "need --period"),
    ],
)
def test_mistakes_push_nothing(words, said):
    result = run("queue", "push", *words.split(), "1")
    assert result.exit_code == 2
    assert said in " ".join(result.stderr.split())
