"""Reports how often the leader's lease has lapsed, and warns if `leader_lease` is set too short.

A lease that comes back in the same term causes no election, and so would go unnoticed. It is only a
notice, because a brief cut of the network is no fault of the cluster. Lapses that keep interrupting
the services are a warning, and count against the leader (`placement.results`).

`status.slow_voters_warning` reports voters that are always late. A short lease is more often lost
to an occasional pause of this process, its disk, the network or the voters. All of these show as a
late renewal.
"""

import math
from collections import deque

from nefia.api.remarks.node import LeaseReturned, LeaseTooShort, ServicesInterrupted
from nefia.raft.timing import Options

CLOSE_FRACTION = 0.3
"""A renewal is late if less than this fraction of the lease is left. Normally 0.8 is left."""
ONE_PAUSE_SECONDS = 1.0
"""Late renewals within this time count as one."""
WARN_AFTER = 3
WINDOW_SECONDS = 600.0
MAX_RETURNS = 1000


class LeaseMonitor:
    """Remembers the last times at which this node's lease ran out or nearly did, across terms."""

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self._times = deque([-math.inf] * WARN_AFTER, maxlen=WARN_AFTER)
        """The times of the last late renewals, the oldest first."""
        self._term = 0
        """The last term in which this node has had a lease."""
        self._returns: deque[float] = deque(maxlen=MAX_RETURNS)
        """When a lease came back in the same term."""
        self._interruptions: deque[tuple[float, int]] = deque(maxlen=MAX_RETURNS)

    def leadership_begins(self, now: float, term: int) -> None:
        if term == self._term:
            self._returns.append(now)
        self._term = term

    def note_interruption(self, now: float, index: int) -> None:
        """Note that a lapse has stopped a service, and that this node led again from `index`."""
        self._interruptions.append((now, index))

    def interruptions(self, now: float) -> list[int]:
        """Return the index of each recent interruption, the oldest first."""
        return [index for at, index in self._interruptions if now <= at + WINDOW_SECONDS]

    def interruptions_warning(self, now: float) -> ServicesInterrupted | None:
        count = len(self.interruptions(now))
        return ServicesInterrupted(count, WINDOW_SECONDS) if count >= WARN_AFTER else None

    def lease_replaced(self, now: float, lease_end: float) -> None:
        """Note that the lease ending at `lease_end` (-infinity if none) is renewed or given up."""
        is_close = -math.inf < lease_end < now + CLOSE_FRACTION * self._lease_seconds
        if is_close and now >= self._times[-1] + ONE_PAUSE_SECONDS:
            self._times.append(now)

    def warning(self, now: float) -> LeaseTooShort | None:
        is_shortened = self._lease_seconds < Options().leader_lease
        if not is_shortened or now > self._times[0] + WINDOW_SECONDS:
            return None
        return LeaseTooShort(self._lease_seconds, WARN_AFTER, WINDOW_SECONDS)

    def notice(self, now: float, datagram_answered_at: float) -> LeaseReturned | None:
        """Return the notice if a lease has come back recently.

        A leader without a lease asks the voters by datagram, so an answer shows that UDP works.
        """
        count = sum(now <= each + WINDOW_SECONDS for each in self._returns)
        if not count:
            return None
        udp_works = datagram_answered_at >= self._returns[-1] - ONE_PAUSE_SECONDS
        return LeaseReturned(count, WINDOW_SECONDS, udp_works)
