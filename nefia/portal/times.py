"""Times and days in the visitor's zone, which the browser's script puts into a cookie."""

import re
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

from attrs import frozen

_COOKIE = re.compile(r"([A-Za-z0-9_+/-]{1,64})\|(-?[0-9]{1,3})")
"""The zone's name, and how many minutes it is ahead of UTC today."""


@frozen
class Times:
    zone: tzinfo = UTC

    @classmethod
    def from_cookie(cls, text: str) -> Times:
        """Without the cookie, times are in UTC. Each is shown with its zone, so none misleads."""
        if not (found := _COOKIE.fullmatch(text)):
            return cls()
        with suppress(LookupError, ValueError, OSError, ImportError):
            return cls(ZoneInfo(found[1]))
        # Browsers still use names, such as Asia/Calcutta, that some distributions have dropped.
        return cls(timezone(timedelta(minutes=int(found[2]))))

    def _local(self, instant: str) -> datetime:
        return datetime.fromisoformat(instant).astimezone(self.zone)

    def day(self, instant: str) -> str:
        local = self._local(instant)
        return f"{local.day} {local:%b %Y}"

    def hour(self, instant: str) -> str:
        return f"{self._local(instant):%H:%M %Z}"

    def minute(self, instant: str) -> str:
        return f"{self.day(instant)}, {self.hour(instant)}"

    def for_input(self, instant: str | None) -> str:
        """Return the instant's day as a form's date field has it."""
        return self._local(instant).date().isoformat() if instant else ""

    def on_day(self, day: str, time_of_day: time) -> datetime:
        """Return a moment of the day in a form's date field. Raises ValueError."""
        return datetime.combine(date.fromisoformat(day), time_of_day, self.zone)
