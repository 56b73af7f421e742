"""The periods of `nefia queue push --period`: which one a moment belongs to, and when it ends.

A timer on every node may push the same nightly job. Each push has the period's name in its key, as
in `backup@2026-12-22`, and the queue takes only one task for a key. So the job runs once.
"""

import re
import time
from dataclasses import dataclass
from datetime import date, datetime, timedelta, timezone, tzinfo
from typing import Literal, TypeAlias
from zoneinfo import ZoneInfo, available_timezones

Unit: TypeAlias = Literal["day", "week", "month"]
DAY_SECONDS = 24 * 3600
LAST_ZONE = timezone(timedelta(hours=-12))
"""The time zone in which a day ends last."""
MAX_SHIFT_SECONDS = 3600
"""Summer time is at most this far ahead, in every zone but that of one Antarctic station."""
MIN_FIRING_SECONDS = 1800
"""Pushes that are closer together come from one firing of the nodes' timers."""

_WEEK_OR_MONTH = re.compile(r"@([0-9]{4})-(W?)([0-9]{2})(?:/|$)")


@dataclass(frozen=True)
class Period:
    name: str
    """The last part of the task's key. The names of a schedule's periods sort chronologically."""
    end: float
    """In Unix seconds."""


def fixed_period(now: float, seconds: int) -> Period:
    """Return the period of a fixed length. These count from the Unix epoch."""
    start = int(now) // seconds * seconds
    return Period(str(start), start + seconds)


def calendar_period(now: float, unit: Unit, zone: tzinfo) -> Period:
    """Return the day, the ISO week or the month that the calendar shows in `zone`."""
    today = datetime.fromtimestamp(now, zone).date()
    if unit == "day":
        name = today.isoformat()
        following = today + timedelta(days=1)
    elif unit == "week":
        year, week, weekday = today.isocalendar()
        name = f"{year}-W{week:02}"
        following = today + timedelta(days=8 - weekday)
    else:
        name = f"{today.year}-{today.month:02}"
        if today.month == 12:
            following = date(today.year + 1, 1, 1)
        else:
            following = date(today.year, today.month + 1, 1)
    midnight = datetime(following.year, following.month, following.day, tzinfo=zone)
    return Period(name, midnight.timestamp())


def latest_end(key: str) -> float | None:
    """Return when the week or month that a task's key names has ended in every time zone."""
    if (match := _WEEK_OR_MONTH.search(key)) is None:
        return None
    year, is_week, number = match.groups()
    try:
        if is_week:
            first_day = datetime.fromisocalendar(int(year), int(number), 1)
        else:
            first_day = datetime(int(year), int(number), 1)
        start = first_day.replace(tzinfo=LAST_ZONE).timestamp()
        return calendar_period(start, "week" if is_week else "month", LAST_ZONE).end
    except ValueError, OverflowError:  # Users may write any key.
        return None


@dataclass(frozen=True)
class SummerHour:
    """The end of a fixed period, into which summer time moves a timer of the following period.

    In Berlin, 01:30 is 00:30 UTC in winter, but 23:30 UTC of the day before in summer. So when the
    clocks go forward, a daily timer at 01:30 fires twice in one UTC day. Its second push then
    stands for the next period, and so does each further one until autumn.

    Only the age of the period's task tells such a timer from one that fires at 23:30 UTC all year.
    """

    seconds: int
    """The length of the period."""
    shift: int
    """By how many seconds the clocks have gone forward."""
    is_first: bool
    """They have done so during this period."""

    def is_of_last_firing(self, age_seconds: float) -> bool:
        """Return whether a task of this age is from the timer's firing before the present one."""
        return (self.seconds - self.shift) / 2 < age_seconds < 2 * self.seconds


def summer_hour(now: float, seconds: int) -> SummerHour | None:
    """Return the `SummerHour` that `now` is in, by this machine's time zone, or None."""
    offset = time.localtime(now).tm_gmtoff
    months = (time.localtime(now - 30 * DAY_SECONDS * month) for month in range(12))
    shift = offset - min(each.tm_gmtoff for each in months)
    end = fixed_period(now, seconds).end
    # A timer that is no longer than the shift has nothing to fire for in the skipped hour.
    if shift >= seconds or now < end - shift:
        return None
    is_first = time.localtime(end - seconds).tm_gmtoff < offset
    return SummerHour(seconds, shift, is_first)


def may_be_summer_hour(now: float, seconds: int, pushed_at: float) -> bool:
    """Return whether a timer in any time zone may have fired both at `pushed_at` and now.

    A timer can name another zone than the machine's, and its command does not learn which. It fires
    twice in one period only if its clocks have gone forward in between, and only at the period's
    two ends.
    """
    end = fixed_period(now, seconds).end
    margin = max(pushed_at - (end - seconds), end - now)
    if margin > MAX_SHIFT_SECONDS or now - pushed_at < MIN_FIRING_SECONDS:
        return False
    for zone in map(ZoneInfo, available_timezones()):
        shift = _offset(now, zone) - _offset(pushed_at, zone)
        if margin <= shift < seconds:
            return True
    return False


def _offset(moment: float, zone: tzinfo) -> float:
    return (datetime.fromtimestamp(moment, zone).utcoffset() or timedelta()).total_seconds()
