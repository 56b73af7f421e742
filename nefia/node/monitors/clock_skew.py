"""Warns if a peer's wall clock differs from this node's."""

from __future__ import annotations

import structlog

from nefia.net.handshake import Welcome

MAX_CLOCK_DIFFERENCE_MS = 100
"""The tolerated skew. WireGuard refuses a handshake whose timestamp is older than the last one."""
WARN_AFTER = 2
"""The skew must show in this many welcomes in a row."""

_log = structlog.get_logger("nefia.node")


class ClockSkewMonitor:
    """Logs one warning for each episode of skew."""

    def __init__(self) -> None:
        self._times_off: dict[str, int] = {}
        """How many times in a row each peer's clock has differed."""

    def check(self, welcome: Welcome, *, utc_ms: int, round_trip_seconds: float) -> None:
        """Compare the time in `welcome` with `utc_ms`, which is this node's wall clock now.

        The peer read its clock at some moment of the round trip, so a time that lies within the
        round trip is no evidence of skew.
        """
        peer, by_ms = welcome.node_id, welcome.utc_ms - utc_ms
        if by_ms < 0:
            by_ms = min(0, by_ms + round(round_trip_seconds * 1000))
        times = self._times_off.pop(peer, 0) + 1
        if welcome.utc_ms and abs(by_ms) > MAX_CLOCK_DIFFERENCE_MS:
            self._times_off[peer] = times
            if times == WARN_AFTER:
                hint = "synchronize both clocks with NTP"
                _log.warning("clocks_differ", peer=peer, by_ms=by_ms, hint=hint)
