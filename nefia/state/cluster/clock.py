"""The clock whose readings the leader stamps on changes. It is not part of the replicated state.

Cluster time is carried in entries and heartbeats. The leader's monotonic clock advances it, and the
next leader continues it. So neither a jump of a wall clock nor a leader change shortens or prolongs
a TTL or lease by more than the failover takes. Only the time in entries changes the state. The time
in heartbeats only lets a successor continue the clock.
"""


class ClusterClock:
    """Each node's estimate of cluster time: the leader's last reading plus the local time since.

    `now` is in seconds on the node's monotonic clock. Readings are whole milliseconds.

    A leader's readings never decrease. A follower's may, by as much as its clock has gained on the
    leader's since the last heartbeat. If it kept those gains, a node with a fast clock would make
    cluster time jump when it is elected.
    """

    def __init__(self, now: float, time_ms: int) -> None:
        """Start at `time_ms`, the time of the loaded state. Downtime of the cluster does not
        count.
        """
        self._anchor = now
        """The local time at which cluster time was `_anchor_ms`."""
        self._anchor_ms = time_ms
        self._term = 0
        """The term of the leader whose heartbeat set the anchor."""

    @property
    def has_heard_leader(self) -> bool:
        """If not, the clock has begun at the time of the stored state, and may have stood still."""
        return self._term > 0

    def read(self, now: float) -> int:
        assert now >= self._anchor, (now, self._anchor)
        return self._anchor_ms + int((now - self._anchor) * 1000)

    def heard(self, now: float, term: int, time_ms: int) -> None:
        """Adopt `time_ms` from a heartbeat of the leader of `term`.

        A delayed heartbeat is ignored. A later leader's time is adopted even if it is behind: that
        leader has restarted, knows the time only from entries, and stamps changes by its own clock.
        """
        if (term, time_ms) >= (self._term, self._anchor_ms):
            self._anchor = now
            self._anchor_ms = time_ms
            self._term = term

    def lead(self, now: float, time_ms: int) -> None:
        """Start to lead at `now`. `time_ms` is the time of the newest known entry.

        The clock never falls below that entry, which may be newer than the last heartbeat.
        """
        self._anchor_ms = max(self.read(now), time_ms)
        self._anchor = now
