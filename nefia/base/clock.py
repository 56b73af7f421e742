"""The clock that `net`, `storage`, `node` and `services` use for all time and timeouts.

The simulator gives each node a clock with its own rate and pauses, which trio's MockClock cannot
do. tests/test_layers.py keeps `trio.current_time`, `trio.sleep` and trio's timeouts out of those
packages, so that no code bypasses the injected clock.
"""

import math
import time
from collections.abc import Callable
from functools import cached_property
from typing import Protocol

import trio
from trio.abc import Clock

LOG_THROTTLE_SECONDS = 60.0
MAX_THROTTLED_MESSAGES = 64
"""The most messages that a `LogThrottle` lets through in `LOG_THROTTLE_SECONDS`."""
_ROUNDING = 1e-4
"""The fraction of a period by which a tick may seem early, without being due once more."""


class NodeClock(Protocol):
    """A monotonic clock, in seconds, that also counts the time in which the machine is
    suspended.
    """

    def now(self) -> float: ...

    async def sleep_until(self, when: float) -> None:
        """Return at `when` or soon after. This is a checkpoint even if `when` has passed."""

    def deadline_scope(self, when: float) -> trio.CancelScope:
        """Return a cancel scope that is cancelled at `when` on this clock."""

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        """Change the deadline of a scope from `deadline_scope`."""


async def sleep(clock: NodeClock, seconds: float) -> None:
    await clock.sleep_until(clock.now() + seconds)


def next_tick(clock: NodeClock, period_seconds: float) -> float:
    """Return the next multiple of the period.

    Periodic tasks that wait for it wake together. A wake-up from idle finds the CPU's caches cold,
    and costs more than most of these tasks do.
    """
    return (math.floor(clock.now() / period_seconds + _ROUNDING) + 1) * period_seconds


async def tick(clock: NodeClock, period_seconds: float) -> None:
    """Sleep until `next_tick`, which may be much sooner than a whole period."""
    await clock.sleep_until(next_tick(clock, period_seconds))


class Stopwatches:
    """Times how long conditions have held, as far as the calls have seen."""

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._started: dict[object, tuple[object, float]] = {}

    def held(self, key: object, condition: object) -> float:
        """Return for how many seconds `condition` has been true and unchanged, or 0."""
        now = self._clock.now()
        before, since = self._started.pop(key, (None, now))
        if not condition or condition != before:
            since = now
        if condition:
            self._started[key] = condition, since
        return now - since


class LogThrottle:
    """Keeps remote parties from flooding the log, by limiting repeats and the number of
    messages.
    """

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._logged_at: dict[str, float] = {}
        """The time at which each message of the last `LOG_THROTTLE_SECONDS` was logged."""

    def should_log(self, what: str) -> bool:
        """Return whether to log the message `what`, and count it if so."""
        now = self._clock.now()
        self._logged_at = {
            w: at for w, at in self._logged_at.items() if now - at < LOG_THROTTLE_SECONDS
        }
        if what in self._logged_at or len(self._logged_at) >= MAX_THROTTLED_MESSAGES:
            return False
        self._logged_at[what] = now
        return True


class BootClock(Clock):
    """A trio clock on CLOCK_BOOTTIME.

    CLOCK_MONOTONIC stops during suspend, so a leader that resumed would believe in an expired
    lease.
    """

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.current_time()


class TrioNodeClock:
    """The `NodeClock` of a real daemon, which reads trio's clock, normally a `BootClock`.

    An instance is valid for one `trio.run` only.
    """

    @cached_property
    def now(self) -> Callable[[], float]:
        """The clock's own method. It is called for every write, so it skips trio's wrappers."""
        return trio.lowlevel.current_clock().current_time

    async def sleep_until(self, when: float) -> None:
        await trio.sleep_until(when)

    def deadline_scope(self, when: float) -> trio.CancelScope:
        return trio.CancelScope(deadline=when)

    def move_deadline(self, scope: trio.CancelScope, when: float) -> None:
        scope.deadline = when
