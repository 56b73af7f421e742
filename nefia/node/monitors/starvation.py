"""Measures how late this process gets the CPU.

A throttled virtual machine answers pings, which are cheap, but finishes neither a TLS handshake nor
a write in time. That looks like an MTU black hole or a stalled disk. So such a member tells the
others that it is *starved*, and all then name that cause instead (`placement.findings`).

The measure is the lateness of a timer. Unlike the kernel's statistics, it includes the time that a
hypervisor takes away.

Waits that the timeouts bear still slow everything down, so they give a notice. An idle daemon under
a CPU quota is mostly woken in time, and stopped in the middle of its work. No timer shows that, so
for the notice the kernel's count of the time in the run queue is used too.
"""

import math
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from nefia.base.clock import NodeClock, next_tick

CHECK_SECONDS = 1.0
SUSPICIOUS_CHECK_SECONDS = 0.25
"""The interval after a late timer, so that the cause is known before its effects are reported."""
MIN_LATE_SECONDS = 0.1
LATE_SHARE_OF_LEASE = 0.2
"""A timer is late after this share of `leader_lease`, since longer timeouts bear longer waits."""
SAMPLES = 6
LATE_SAMPLES = 3
"""This many of the last `SAMPLES` timers must be late. A single pause makes only one late."""
VERY_LATE = 5
"""Two timers are enough if they are late by this many times the limit, as a third takes long."""
HOLD_SECONDS = 20.0
"""How long the node then counts as starved. What the members' surveys have found ends sooner."""

QUEUED_SHARE = 0.15
QUEUED_PER_RUN = 10
"""A check is slow if the event loop was queued for `QUEUED_SHARE` of the time, and this many times
as long as it ran. With four busy processes for each core, it is about five times."""
SCARCITY_CHECKS = 60
SLOW_TO_BEGIN = 15
SLOW_TO_END = 5
"""The notice begins and ends at these numbers of slow checks among the last `SCARCITY_CHECKS`."""


class Scheduled(NamedTuple):
    """The seconds for which a thread has run, and for which it has waited to run."""

    ran: float = 0.0
    queued: float = 0.0


def read_scheduled() -> Scheduled:
    """Read the calling thread's times. They are zero if the kernel does not count them."""
    try:
        ran_ns, queued_ns, *_ = Path("/proc/thread-self/schedstat").read_bytes().split()
        return Scheduled(int(ran_ns) / 1e9, int(queued_ns) / 1e9)
    except OSError, ValueError:
        return Scheduled()


class StarvationMonitor:
    """`cpu_seconds` reads the CPU time of this process, and `scheduled` the event loop's times."""

    def __init__(
        self,
        clock: NodeClock,
        cpu_seconds: Callable[[], float],
        lease_seconds: float,
        scheduled: Callable[[], Scheduled] = read_scheduled,
    ) -> None:
        self._scheduled = scheduled
        self._slow_checks: deque[bool] = deque(maxlen=SCARCITY_CHECKS)
        self._is_often_slow = False
        self._clock = clock
        self._cpu_seconds = cpu_seconds
        self._limit = max(MIN_LATE_SECONDS, LATE_SHARE_OF_LEASE * lease_seconds)
        self._delays: deque[float] = deque(maxlen=SAMPLES)
        self._starved_until = -math.inf
        self._late_ms = 0

    @property
    def is_scarce(self) -> bool:
        """Whether the daemon often waits long for the CPU, without being starved."""
        return self._is_often_slow and not self._late_ms

    async def run(self, report: Callable[[int], None]) -> None:
        """Pass each result to `report`, until cancelled. It is a typical wait, or 0."""
        while True:
            is_suspicious = bool(self._delays) and self._delays[-1] >= self._limit
            period = SUSPICIOUS_CHECK_SECONDS if is_suspicious else CHECK_SECONDS
            began, before = self._clock.now(), self._scheduled()
            self._delays.append(await self._delay_of(next_tick(self._clock, period)))
            self._judge()
            self._judge_scarcity(began, before)
            report(self._late_ms)

    async def _delay_of(self, due: float) -> float:
        """Sleep, and return the part of the lateness that the daemon's own work cannot explain."""
        used_before = self._cpu_seconds()
        await self._clock.sleep_until(due)
        used = self._cpu_seconds() - used_before
        return self._clock.now() - due - used

    def _judge(self) -> None:
        now = self._clock.now()
        late = sorted(each for each in self._delays if each >= self._limit)
        very_late = [each for each in late if each >= VERY_LATE * self._limit]
        if len(late) >= LATE_SAMPLES or len(very_late) >= 2:
            self._starved_until = now + HOLD_SECONDS
            # The first figure stays, so that the warning does not keep changing.
            self._late_ms = self._late_ms or round(1000 * late[len(late) // 2])
        elif now >= self._starved_until:
            self._late_ms = 0

    def _judge_scarcity(self, began: float, before: Scheduled) -> None:
        after = self._scheduled()
        limit = max(
            QUEUED_SHARE * (self._clock.now() - began), QUEUED_PER_RUN * (after.ran - before.ran)
        )
        was_held_up = after.queued - before.queued > limit
        self._slow_checks.append(was_held_up or self._delays[-1] >= MIN_LATE_SECONDS)
        slow = sum(self._slow_checks)
        self._is_often_slow = slow > SLOW_TO_END if self._is_often_slow else slow >= SLOW_TO_BEGIN
