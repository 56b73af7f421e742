"""Warns if the machine or the network cannot keep up with a shortened lease.

`status.slow_voters_warning` reports voters that are always late. A short lease is more often lost
to an occasional pause of this process, its disk, the network or the voters. All of these show as a
late renewal.
"""

from __future__ import annotations

import math
from collections import deque

from nefia.base.text import format_duration
from nefia.raft.timing import Options

CLOSE_FRACTION = 0.3
"""A timely renewal finds 0.8 of the lease left. With less than this, it is half a lease late."""
ONE_PAUSE_SECONDS = 1.0
"""Late renewals within this time count as one."""
WARN_AFTER = 3
WINDOW_SECONDS = 600.0


class LeaseMonitor:
    """Remembers the last times at which this node's lease ran out or nearly did, across terms."""

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._times = deque([-math.inf] * WARN_AFTER, maxlen=WARN_AFTER)

    def lease_replaced(self, now: float, lease_end: float) -> None:
        """Note that the lease ending at `lease_end` (-infinity if none) is renewed or given up."""
        is_close = -math.inf < lease_end < now + CLOSE_FRACTION * self._lease_seconds
        if is_close and now >= self._times[-1] + ONE_PAUSE_SECONDS:
            self._times.append(now)

    def warning(self, now: float) -> str:
        """Return the warning for the status, or ""."""
        is_shortened = self._lease_seconds < Options().leader_lease
        if not is_shortened or now > self._times[0] + WINDOW_SECONDS:
            return ""
        return (
            f"leader_lease ({format_duration(self._lease_seconds)}) is too short for this machine "
            f"or network: it ran out, or nearly did, {WARN_AFTER} times within "
            f"{format_duration(WINDOW_SECONDS)}, and the services stop whenever it runs out. "
            "Raise the timeouts on all nodes"
        )
