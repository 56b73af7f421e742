"""The date by which a node judges and issues certificates.

Suppose that this machine's clock jumps a year ahead. The node would think that its certificate has
expired, and issue certificates that nobody accepts. So it notes when the date has last jumped,
which the monotonic clock reveals. And if a majority of the voters agrees on another date, the node
uses that date.
"""

import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from nefia.provisioning.clocks_and_io import Surroundings
from nefia.tls.certificates import CERTIFICATE_CLOCK_SKEW

LEAP_SECONDS = 60.0
"""A smaller step of the date matters to no certificate."""


class WallClock:
    def __init__(self, outside: Surroundings) -> None:
        self._outside = outside
        self._agreed: float | None = None
        """The majority's Unix time minus the monotonic time. None unless `is_overruled`."""
        self._last: float | None = None
        """The latest result of `now`, minus the monotonic time. It changes if the date jumps."""
        self._leapt_at = -math.inf

    def now(self) -> datetime:
        monotonic = self._outside.clock.now()
        if self._agreed is None:
            now = self._outside.utc()
        else:
            now = datetime.fromtimestamp(self._agreed + monotonic, UTC)
        offset = now.timestamp() - monotonic
        if self._last is not None and abs(offset - self._last) > LEAP_SECONDS:
            self._leapt_at = monotonic
        self._last = offset
        return now

    def steady_seconds(self) -> float:
        """Return how long ago the date has last leapt, which is infinite if it never has."""
        self.now()
        return self._outside.clock.now() - self._leapt_at

    @property
    def is_overruled(self) -> bool:
        return self._agreed is not None

    def error(self) -> timedelta:
        """Return how far this machine's clock is ahead of the majority's, or zero if they agree."""
        error = self._outside.utc() - self.now()
        return error if abs(error) > CERTIFICATE_CLOCK_SKEW else timedelta()

    def compare(self, times: Sequence[float], majority: int) -> None:
        """Take the voters' Unix times. Nothing changes unless `majority` of them agree."""
        skew = CERTIFICATE_CLOCK_SKEW.total_seconds()
        ordered = sorted(times)
        # Each pair is the earliest and the latest time of a majority.
        for first, last in zip(ordered, ordered[majority - 1 :], strict=False):
            if last - first <= skew:
                is_right = first - skew <= self._outside.utc().timestamp() <= last + skew
                agreed = (first + last) / 2 - self._outside.clock.now()
                self._agreed = None if is_right else agreed
                return
