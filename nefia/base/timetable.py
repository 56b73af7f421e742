"""The times of a cron expression in a time zone, as Unix seconds.

cronsim follows Debian's cron through summer time. A job with a fixed hour and minute runs once on
both days: at the end of a skipped hour, and in the first of two repeated hours. A job with `*` in
either field goes by the real hours.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import cache
from itertools import takewhile
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from attrs import frozen
from cronsim import CronSim, CronSimError

from nefia.base.text import InvalidValue

MAX_CRON_CHARACTERS = 200
MAX_ZONE_CHARACTERS = 50
FIELDS = 5
"""cronsim takes a sixth field for seconds, but then skips and repeats runs at summer time."""
NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
SHIFT_SECONDS = 3 * 3600
"""More than summer time moves the clocks."""
_OF_MACHINE = ("localtime", "posixrules")
"""These files lie among the zones, but mean another zone on each machine."""


def checked_cron(text: str) -> str:
    """Return the expression as five fields with one space between them. Raises InvalidValue."""
    cron = " ".join(NICKNAMES.get(text, text).split())
    if len(cron) > MAX_CRON_CHARACTERS:
        raise InvalidValue(f"it has more than {MAX_CRON_CHARACTERS} characters")
    if len(cron.split()) != FIELDS:
        raise InvalidValue(f"it does not have {FIELDS} fields")
    try:
        next(CronSim(cron, datetime(2025, 1, 1)))
    except CronSimError as error:
        raise InvalidValue(f"it has a {str(error).lower()}") from None
    except StopIteration:
        raise InvalidValue("no day fits it") from None
    return cron


@cache
def zone_named(name: str) -> ZoneInfo:
    """Raises InvalidValue. Only the first call reads a file, and the loader makes that one."""
    if len(name) > MAX_ZONE_CHARACTERS or name.rpartition("/")[2] in _OF_MACHINE:
        raise InvalidValue("it is not the name of a time zone")
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise InvalidValue("the package tzdata has no such zone on this machine") from None


@frozen
class Timetable:
    """Both values must have passed their checks."""

    cron: str
    zone: str

    def __str__(self) -> str:
        return f"{self.cron} {self.zone}"

    def after(self, moment: int) -> Iterator[int]:
        """Yield the times that are later than `moment`, in order."""
        for each in CronSim(self.cron, self._local(moment)):
            # In the second of two repeated hours, cronsim still finds the times of the first.
            if (seconds := int(each.timestamp())) > moment:
                moment = seconds
                yield seconds

    def between(self, after: int, until: int) -> Iterator[int]:
        return takewhile(lambda each: each <= until, self.after(after))

    def newest(self, after: int, until: int) -> int | None:
        """Return the last time of `between`, however many there are."""
        # The search backwards is quick, but may be an hour off when the clocks change.
        near = next(CronSim(self.cron, self._local(until), reverse=True), None)
        if near is not None:
            after = max(after, int(near.timestamp()) - SHIFT_SECONDS)
        return max(self.between(after, until), default=None)

    def shown(self, moment: int) -> str:
        """Return a time as RFC 3339, with the offset of this zone."""
        return self._local(moment).isoformat()

    def _local(self, moment: int) -> datetime:
        # The default must work on a machine without tzdata.
        return datetime.fromtimestamp(moment, UTC if self.zone == "UTC" else zone_named(self.zone))
