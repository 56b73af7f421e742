"""Notices that all devices have gone silent together.

A switch port that drops the virtual IP, a router that has lost its port forwarding and a dead
uplink all look the same on the hub: nothing arrives. Nothing arrives at night either. The
difference is in how the silence began. In the evening the laptops close one by one, and a fault
cuts them all off in the same moment.

The hub does not see that moment, only each device's last packet. Say that the last packet of all
came at 10:00:00. Ann's laptop sends every few seconds, and was last heard at 09:59:58, so it was
cut off with the others. Bob's laptop sends as often, but was last heard at 09:58:30, so he had
closed it before. Cat's idle phone was last heard at 09:58:30 too. But it often pauses for two
minutes, so it may well have been cut off with the others.
"""

import math
from collections.abc import Collection, Iterable, Mapping

from attrs import define, frozen

from nefia.hub.answers.outer_packets import has_session
from nefia.hub.link.device import PeerStatus

AFTER_MOVE_SECONDS = 30.0
"""A new hub calls the devices at once. If that fails, a device that sends calls after 15 s."""
DEVICES_AFTER_MOVE = 2
"""A single laptop may have been closed just before the move."""
SILENT_SECONDS = 240.0
"""A connected device is never silent for this long. The hub's keepalives can replace the device's
own, but a session ends after 180 s, and the next keepalive then starts a handshake."""
DEVICES_TOGETHER = 3
"""Two colleagues often close their laptops together."""
USUAL_PAUSE_SECONDS = 30.0
"""The usual keepalive of 25 s, and the time until the next reading."""
RECENT_SECONDS = 300.0
"""How far back this module looks for a device's pauses, and for devices that have left."""


@frozen
class Outage:
    devices: int
    """How many devices were connected just before."""
    is_after_move: bool


@define
class Connection:
    """A time in which a device was heard again and again."""

    heard_at: float
    counts_from: float
    """From when its end is a sign of a fault. A sleeping laptop, or a phone without keepalives,
    connects for a moment now and then. So a device that comes back has to stay for a while."""
    longest_pause: float = USUAL_PAUSE_SECONDS
    """The longest of its recent pauses."""
    paused_at: float = -math.inf
    """When the last pause ended that was longer than usual."""

    def heard(self, now: float) -> None:
        pause = now - self.heard_at
        self.heard_at = now
        if pause >= SILENT_SECONDS:
            self.counts_from = now + RECENT_SECONDS
            self.longest_pause = USUAL_PAUSE_SECONDS
        elif pause > USUAL_PAUSE_SECONDS:
            self.longest_pause = max(self.longest_pause, pause)
            self.paused_at = now
        elif now > self.paused_at + RECENT_SECONDS:
            self.longest_pause = USUAL_PAUSE_SECONDS


def newly_heard(
    before: Mapping[str, PeerStatus], peers: Mapping[str, PeerStatus], unix_time: float
) -> list[str]:
    """Return the keys of the devices that were heard between two readings."""
    return [
        key
        for key, peer in peers.items()
        if has_session(peer, unix_time)
        and (key not in before or peer.received_bytes != before[key].received_bytes)
    ]


def stopped_together(silent: Iterable[Connection], last_at: float) -> int:
    """Return how many have stopped with the very last, or 0 if they are too few for a fault."""
    since = last_at - RECENT_SECONDS
    recent = [each for each in silent if each.heard_at >= max(since, each.counts_from)]
    together = sum(each.heard_at + each.longest_pause >= last_at for each in recent)
    return together if together >= DEVICES_TOGETHER and 2 * together > len(recent) else 0


class SilentDevices:
    """The devices of one run of a tunnel, by public key.

    `expected` are the devices that were connected to the previous hub just before `started_at`.
    `inherited` is an outage that the previous hub has not seen end. A move alone does not end it.
    """

    def __init__(
        self, expected: Collection[str], started_at: float, inherited: Outage | None = None
    ) -> None:
        self._inherited = inherited
        self._expected = expected
        self._started_at = started_at
        self._peers: Mapping[str, PeerStatus] = {}
        """The link's peers at the last reading."""
        self._connections: dict[str, Connection] = {}
        self._heard_at: float | None = None
        """When any device was last heard, or None if this hub has not heard one yet."""
        self.outage: Outage | None = None
        """It lasts until a device is heard, or the silent devices are removed."""

    def note(self, peers: Mapping[str, PeerStatus], now: float, unix_time: float) -> None:
        """Take a reading of the link's peers."""
        before = self._peers
        if peers is before:
            return  # While wg fails, there is no new reading, and that is no silence.
        self._peers = peers
        if heard := newly_heard(before, peers, unix_time):
            self._note_heard(heard, now)
        elif self._heard_at is None:
            self.outage = self._after_move(now)
        else:
            self.outage = self._while_running(self._heard_at, now)

    def _note_heard(self, keys: list[str], now: float) -> None:
        if self.outage:
            self.outage = None
            self._connections = {}  # The outage's long pause says nothing about their habits.
        self._heard_at = now
        for key in keys:
            if key in self._connections:
                self._connections[key].heard(now)
            else:
                self._connections[key] = Connection(heard_at=now, counts_from=now)
        if len(self._connections) > len(self._peers):
            self._connections = {k: it for k, it in self._connections.items() if k in self._peers}

    def _after_move(self, now: float) -> Outage | None:
        """The hub has started here, and none of the previous hub's devices has followed it."""
        if self._inherited and self._peers:
            return self._inherited
        missing = sum(key in self._peers for key in self._expected)
        has_one_peer = missing == len(self._peers) == 1  # Such as another site's router.
        is_enough = missing >= DEVICES_AFTER_MOVE or has_one_peer
        if is_enough and now >= self._started_at + AFTER_MOVE_SECONDS:
            return Outage(missing, is_after_move=True)
        return None

    def _while_running(self, last_at: float, now: float) -> Outage | None:
        """The hub has had devices, and most of the recent ones stopped with the very last."""
        if now < last_at + SILENT_SECONDS:
            return None
        connections = (each for key, each in self._connections.items() if key in self._peers)
        together = stopped_together(connections, last_at)
        return Outage(together, is_after_move=False) if together else None
