"""Measures how late this process gets the CPU.

A throttled virtual machine answers pings, which are cheap, but finishes neither a TLS handshake nor
a write in time. That looks like an MTU black hole or a stalled disk. So such a member tells the
others that it is *starved*, and all then name that cause instead (`placement.findings`).

The measure is the lateness of a timer. Unlike the kernel's statistics, it includes the time that a
hypervisor takes away.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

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


class StarvationMonitor:
    """`cpu_seconds` reads the CPU time of this process."""

    def __init__(
        self, clock: NodeClock, cpu_seconds: Callable[[], float], lease_seconds: float
    ) -> None:
        self._clock = clock
        self._cpu_seconds = cpu_seconds
        self._limit = max(MIN_LATE_SECONDS, LATE_SHARE_OF_LEASE * lease_seconds)
        self._delays: deque[float] = deque(maxlen=SAMPLES)
        self._starved_until = -math.inf
        self._late_ms = 0

    async def run(self, report: Callable[[int], None]) -> None:
        """Pass each result to `report`, until cancelled. It is a typical wait, or 0."""
        while True:
            is_suspicious = bool(self._delays) and self._delays[-1] >= self._limit
            period = SUSPICIOUS_CHECK_SECONDS if is_suspicious else CHECK_SECONDS
            self._delays.append(await self._delay_of(next_tick(self._clock, period)))
            self._judge()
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
