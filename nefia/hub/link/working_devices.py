"""Tells from the peers' counters which devices are *working*, and not merely connected.

Nobody notices the pause of an idle laptop, so a new hub calls the working devices first. The leader
sends their keys to the standbys outside the log (`hub.standby`), since they change all the time and
only decide an order.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from heapq import nlargest

from nefia.hub.link.device import PeerStatus

WORKING_SECONDS = 60.0
"""A device counts as working for this long after its last traffic, while its user reads."""
MAX_WORKING = 100
"""The most devices that are called first. They are those with the newest traffic."""
KEEPALIVE_BYTES = 32
HANDSHAKE_BYTES = 148
"""The larger one of the two messages of a handshake."""
SENT_BYTES = 1024
"""More than the hub's own calls and keepalives to one peer between two readings."""


class WorkingDevices:
    """Those of one tunnel. The leader reads them from its link, and a standby is told."""

    def __init__(self) -> None:
        self._traffic_at: dict[str, float] = {}

    def update(
        self, before: Mapping[str, PeerStatus], after: Mapping[str, PeerStatus], now: float
    ) -> None:
        """Take two readings of the link, which are a few seconds apart at most."""
        traffic_at = {key: self._traffic_at[key] for key in self.keys(now)}
        for key, peer in after.items():
            if key in before and _has_had_traffic(before[key], peer):
                traffic_at[key] = now
        self._traffic_at = traffic_at

    def take(self, keys: Iterable[str], now: float) -> None:
        """Replace all that is known by the leader's list."""
        self._traffic_at = dict.fromkeys(keys, now)

    def keys(self, now: float) -> list[str]:
        """Return the public keys, beginning with the newest traffic."""
        recent = [key for key, at in self._traffic_at.items() if at > now - WORKING_SECONDS]
        return nlargest(MAX_WORKING, recent, key=self._traffic_at.__getitem__)


def _has_had_traffic(before: PeerStatus, after: PeerStatus) -> bool:
    """The counters include keepalives and handshakes. A packet with data has 64 bytes or more."""
    overhead = KEEPALIVE_BYTES
    if after.latest_handshake != before.latest_handshake:
        overhead += HANDSHAKE_BYTES + KEEPALIVE_BYTES
    received = after.received_bytes - before.received_bytes
    sent = after.sent_bytes - before.sent_bytes
    return received > overhead or sent > SENT_BYTES
