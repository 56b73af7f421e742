"""Measures the round trip to other members, to judge whether this node could keep a lease.

A leader times its heartbeats, but a follower has nothing to time. So it sends pings during a survey
(`reach`) or a lease trial (`lease_trial`). They travel as heartbeats do, both by TCP and by UDP,
and several may be on their way at once.
"""

import math

from attrs import frozen

from nefia.base.clock import NodeClock
from nefia.net.mesh import Mesh
from nefia.node.placement.survey_messages import NOTES, Ping, Pong


@frozen
class _Measurement:
    sent_ms: int
    seconds: float


class RoundTrips:
    def __init__(self, mesh: Mesh, clock: NodeClock) -> None:
        self._mesh = mesh
        self._clock = clock
        self._newest: dict[str, _Measurement] = {}

    def can_measure(self, peer: str) -> bool:
        return self._mesh.has_met(peer)

    def ping(self, peer: str) -> None:
        if self.can_measure(peer):
            self._mesh.send_note(peer, NOTES.encode(Ping(self._now_ms())))

    def receive(self, peer: str, note: Ping | Pong) -> None:
        if isinstance(note, Ping):
            if self.can_measure(peer):
                self._mesh.send_note(peer, NOTES.encode(Pong(note.sent_ms)))
            return
        # Each answer comes more than once, and only the first copy says how quick the link is.
        known_ms = self._newest[peer].sent_ms if peer in self._newest else -math.inf
        if known_ms < note.sent_ms <= self._now_ms():
            self._newest[peer] = _Measurement(note.sent_ms, (self._now_ms() - note.sent_ms) / 1000)

    def seconds_to(self, peer: str, since: float) -> float | None:
        """Return the newest round trip, or None if no ping from `since` on has been answered."""
        newest = self._newest.get(peer)
        if newest is None or newest.sent_ms < math.floor(since * 1000):
            return None
        return newest.seconds

    def confirmed_at(self, peer: str) -> float:
        """Return when the newest ping was sent that has been answered, or -infinity."""
        return self._newest[peer].sent_ms / 1000 if peer in self._newest else -math.inf

    def _now_ms(self) -> int:
        return math.floor(self._clock.now() * 1000)
