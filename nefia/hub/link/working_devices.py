"""Tells from the peers' counters which devices are *working*, and not merely connected.

Nobody notices the pause of an idle laptop, so a new hub calls the working devices first. The leader
sends their keys to the standbys outside the log (`hub.standby`), since they change all the time and
only decide an order.

A real laptop is never silent, so the time of its last packet says little. Devices are ranked by
their recent bytes instead. A reading counts only up to a cap, so that one download in the
background does not outrank somebody who types.
"""

import math
from collections.abc import Mapping, Sequence
from heapq import nlargest
from typing import NamedTuple

from nefia.hub.link.device import PeerStatus

WORKING_SECONDS = 60.0
"""A device counts as working for this long after its last traffic, while its user reads."""
MAX_WORKING = 100
"""The most devices that are called first. They are those with the most recent bytes."""
HALF_LIFE_SECONDS = 20.0
"""After this long, a byte counts half."""
MAX_READING_BYTES = 4096
"""The most that one reading counts. Typing in an ssh session comes to about this in 3 s."""
KEEPALIVE_BYTES = 32
HANDSHAKE_BYTES = 148
"""The larger one of the two messages of a handshake."""
SENT_BYTES = 1024
"""More than the hub's own calls and keepalives to one peer between two readings."""


class _Activity(NamedTuple):
    """A device's recent bytes, as they counted at its last traffic."""

    recent_bytes: float
    at: float

    def bytes_at(self, now: float) -> float:
        return self.recent_bytes * math.exp2((self.at - now) / HALF_LIFE_SECONDS)


class WorkingDevices:
    """Those of one tunnel. The leader reads them from its link, and a standby is told."""

    def __init__(self) -> None:
        self._activities: dict[str, _Activity] = {}

    def update(
        self, before: Mapping[str, PeerStatus], after: Mapping[str, PeerStatus], now: float
    ) -> None:
        """Take two readings of the link, which are a few seconds apart at most."""
        activities = self._recent(now)
        for key, peer in after.items():
            if key in before and (new_bytes := _data_bytes(before[key], peer)):
                old_bytes = activities[key].bytes_at(now) if key in activities else 0.0
                activities[key] = _Activity(old_bytes + min(new_bytes, MAX_READING_BYTES), now)
        self._activities = activities

    def take(self, keys: Sequence[str], now: float) -> None:
        """Replace all that is known by the leader's list, and keep its order.

        Only the order is sent. A device at the end of a full list may be unattended, so the bytes
        that stand for its place are few, and a new hub's own readings soon outweigh them.
        """
        self._activities = {
            key: _Activity(MAX_READING_BYTES / place, now) for place, key in enumerate(keys, 1)
        }

    def keys(self, now: float) -> list[str]:
        """Return the public keys, beginning with the most recent bytes.

        Each further key delays the first ones. So if more devices have traffic than the list can
        hold, it leaves out those that hardly stand out from that background.
        """
        bytes_of = {key: each.bytes_at(now) for key, each in self._recent(now).items()}
        ranked = nlargest(MAX_WORKING + 1, bytes_of, key=bytes_of.__getitem__)
        if len(ranked) <= MAX_WORKING:
            return ranked
        background = bytes_of[ranked.pop()]
        enough = min(2 * background, MAX_READING_BYTES)
        return [key for key in ranked if bytes_of[key] >= enough]

    def _recent(self, now: float) -> dict[str, _Activity]:
        return {key: it for key, it in self._activities.items() if it.at > now - WORKING_SECONDS}


def _data_bytes(before: PeerStatus, after: PeerStatus) -> int:
    """Return the bytes between two readings, or 0 if keepalives and handshakes explain them.

    A packet with data has 64 bytes or more.
    """
    overhead = KEEPALIVE_BYTES
    if after.latest_handshake != before.latest_handshake:
        overhead += HANDSHAKE_BYTES + KEEPALIVE_BYTES
    received = max(after.received_bytes - before.received_bytes - overhead, 0)
    sent = max(after.sent_bytes - before.sent_bytes - SENT_BYTES, 0)
    return received + sent
