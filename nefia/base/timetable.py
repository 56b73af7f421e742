"""The times of a cron expression in a time zone, as Unix seconds.

cronsim follows Debian's cron through summer time. A job with a fixed hour and minute runs once on
both days: at the end of a skipped hour, and in the first of two repeated hours. A job with `*` in
either field runs whenever the clock shows one of its times.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import takewhile
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from attrs import frozen
from cronsim import CronSim, CronSimError
from cronsim.cronsim import Field

from nefia.base.text import InvalidValue

MAX_CRON_CHARACTERS = 900
MAX_ZONE_CHARACTERS = 50
FIELDS = 5
"""cronsim takes a sixth field for seconds, but then skips and repeats runs at summer time."""
NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
SHIFT_SECONDS = 3 * 3600
"""More than summer time moves the clocks."""
_OF_MACHINE = ("localtime", "posixrules")
"""These files lie among the zones, but mean another zone on each machine."""
_PARSERS = (Field.MINUTE, Field.HOUR, Field.DAY, Field.MONTH, Field.DOW)
_zones: dict[str, ZoneInfo] = {}


def checked_cron(text: str) -> str:
    """Return the expression as five fields with one space between them. Raises InvalidValue."""
    cron = " ".join(NICKNAMES.get(text, text).split())
    if len(cron) > MAX_CRON_CHARACTERS:
        raise InvalidValue(f"it has more than {MAX_CRON_CHARACTERS} characters")
    if len(cron.split()) != FIELDS:
        raise InvalidValue(f"it does not have {FIELDS} fields")
    try:
        cron = _as_cron_reads_it(cron)
        next(CronSim(cron, datetime(2025, 1, 1)))
    except CronSimError as error:
        raise InvalidValue(f"it has a {str(error).lower()}") from None
    except StopIteration:
        raise InvalidValue("no day fits it") from None
    return cron


def _as_cron_reads_it(cron: str) -> str:
    """Respell what cron accepts and cronsim does not. Any other expression stays as it is."""
    minute, hour, day, month, weekday = map(
        _with_rising_ranges, _PARSERS, cron.split(), strict=True
    )
    is_either_day = not (day.startswith("*") or weekday.startswith("*"))
    if is_either_day and _is_valid(f"0 0 {day} * *") and not _is_valid(f"0 0 {day} {month} *"):
        day = "*"  # There is no 31 February, so only the weekday is left.
    return f"{minute} {hour} {day} {month} {weekday}"


def _with_rising_ranges(parser: Field, field: str) -> str:
    """A range may end on Sunday, as in cronie. Any other that falls is empty, in both crons."""
    terms = []
    for term in field.split(","):
        span, slash, step = term.partition("/")
        first, dash, last = span.upper().partition("-")
        if not dash or parser.int(first) <= parser.int(last):
            terms.append(term)
        elif parser is Field.DOW and parser.int(last) == 0:
            terms.append(f"{first}-7{slash}{step}")
    if not terms:
        raise InvalidValue(
            f"cron would never run it: {field} goes backwards, and needs two ranges with a comma"
        )
    return ",".join(terms)


def _is_valid(cron: str) -> bool:
    try:
        CronSim(cron, datetime(2025, 1, 1))
    except CronSimError:
        return False
    return True


def zone_named(name: str) -> ZoneInfo:
    """Raises InvalidValue. Only the first call reads a file, and the loader makes that one."""
    if len(name) > MAX_ZONE_CHARACTERS or name.rpartition("/")[2] in _OF_MACHINE:
        raise InvalidValue("it is not the name of a time zone")
    try:
        if name not in _zones:
            _zones[name] = ZoneInfo.no_cache(name)
        return _zones[name]
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise InvalidValue("the package tzdata has no such zone on this machine") from None


def read_zone_again(name: str) -> None:
    """Follow an update of tzdata. It blocks. A file that cannot be read leaves the old rules."""
    with suppress(ZoneInfoNotFoundError, ValueError, OSError):
        _zones[name] = ZoneInfo.no_cache(name)


@frozen
class Timetable:
    """Both values must have passed their checks."""

    cron: str
    zone: str

    def __str__(self) -> str:
        return f"{self.cron} {self.zone}"

    def after(self, moment: int) -> Iterator[int]:
        """Yield the times that are later than `moment`, in order."""
        minute, hour, *_ = self.cron.split()
        has_star = minute.startswith("*") or hour.startswith("*")
        for each in self._by_the_clock(moment) if has_star else self._fixed(moment):
            if each > moment:  # Around a repeated hour, both searches begin too early.
                moment = each
                yield each

    def _fixed(self, moment: int) -> Iterator[int]:
        return (int(each.timestamp()) for each in CronSim(self.cron, self._local(moment)))

    def _by_the_clock(self, moment: int) -> Iterator[int]:
        """Yield each moment at which the clock shows one of the times.

        cronsim is given no zone here. It steps by whole hours, and so would miss a run on Lord Howe
        Island, whose clocks move by half an hour.
        """
        now = self._local(moment)
        # If the clocks are about to go back, times that have passed come again.
        set_back = self._local(moment + SHIFT_SECONDS) - timedelta(seconds=SHIFT_SECONDS)
        repeats: deque[int] = deque()
        for shown in CronSim(self.cron, min(now, set_back).replace(tzinfo=None)):
            first = int(shown.replace(tzinfo=now.tzinfo, fold=0).timestamp())
            second = int(shown.replace(tzinfo=now.tzinfo, fold=1).timestamp())
            if second < first:  # That is how Python marks a time that the clocks skip.
                continue
            while repeats and repeats[0] < first:
                yield repeats.popleft()
            yield first
            if second > first:
                repeats.append(second)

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
        return datetime.fromtimestamp(moment, self.rules)

    @property
    def rules(self) -> tzinfo:
        """The zone's present rules. The default must work on a machine without tzdata."""
        return UTC if self.zone == "UTC" else zone_named(self.zone)
