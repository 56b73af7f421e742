"""Whether machine and network keep up with a lease that an operator has made shorter.

`report.voters_are_slow` tells of answers that are always late. What costs a short lease is the
occasional pause, of this process, its disk, the network or the voters: all show as a late renewal.
"""

from __future__ import annotations

import math
from collections import deque

from nefia.base.text import format_duration
from nefia.raft.timing import Options

CLOSE_FRACTION = 0.3
"""Of the lease. A timely renewal finds 0.8 left, so with less than this it is half a lease late."""
ONE_PAUSE_SECONDS = 1.0
"""Late renewals within so long have one cause."""
WARN_AFTER = 3
WINDOW_SECONDS = 600.0


class LeaseMonitor:
    """The last times at which this node's lease ran out, or nearly; through all its terms."""

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._times = deque([-math.inf] * WARN_AFTER, maxlen=WARN_AFTER)

    def lease_replaced(self, now: float, lease_end: float) -> None:
        """The lease that had this end, -infinity if there was none, is renewed or given up."""
        is_close = -math.inf < lease_end < now + CLOSE_FRACTION * self._lease_seconds
        if is_close and now >= self._times[-1] + ONE_PAUSE_SECONDS:
            self._times.append(now)

    def warning(self, now: float) -> str:
        """A clause for people, or nothing."""
        is_shortened = self._lease_seconds < Options().leader_lease
        if not is_shortened or now > self._times[0] + WINDOW_SECONDS:
            return ""
        return (
            f"leader_lease ({format_duration(self._lease_seconds)}) is too short for this machine "
            f"or network: it ran out, or nearly, {WARN_AFTER} times within "
            f"{format_duration(WINDOW_SECONDS)}, and services stop whenever it does: make the "
            "timeouts longer on all nodes"
        )
