"""The datagrams to one peer, which bypass TCP's back-off and tell when a cut is over.

A *cut* is a time in which the network drops all packets. A *lane* is a TCP connection that this
node has dialled to the peer, and the *control lane* carries the heartbeats.

TCP resends after 0.2, 0.6, 1.4 and 3 s, so a connection stays silent for up to twice as long as the
cut that it has met. A new connection does not wait. A lane is therefore redialled when:

1. its ping is overdue. Each datagram to or from the peer causes a ping, as does each second;
2. several datagrams in a row have just been lost, in either direction. A slow or stalled peer, a
   full lane, an MTU black hole and random loss all delay pings too, and a redial cures none;
3. the peer answers a ping by datagram, so the network works again in both directions; and
4. the lane is still silent a moment later. The control lane is then redialled with it.

That happens once for each cut. While pings are answered in time, no datagram is sent from here.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import trio

from nefia.base.clock import sleep
from nefia.base.streams import DatagramPath
from nefia.net.channel import FrameKind
from nefia.net.datagram_keys import Datagram, SendingKey
from nefia.net.interfaces import MeshContext
from nefia.raft.messages import Heartbeat, HeartbeatReply, Resigned
from nefia.state.codec import Malformed

DATAGRAM_MESSAGES = frozenset({Heartbeat, HeartbeatReply, Resigned})

OVERDUE_SECONDS = 0.025
OVERDUE_ROUND_TRIPS = 4
"""A ping is overdue after `OVERDUE_SECONDS` plus this many round trips."""
QUEUED_SECONDS = 0.2
"""The extra time for a ping that may wait behind entries, unless a cut has just ended."""
MEASURED_PINGS = 4
PING_SECONDS = 0.02
"""The time between two pings by datagram."""
CALM_PING_SECONDS = 0.1
"""The pause after such a ping was answered, if nothing points to a cut."""
CUT_DATAGRAMS = 4
"""The loss of this many datagrams in a row shows a cut."""
CUT_SILENCE_SECONDS = 0.06
"""A cut also means that nothing has arrived for this long. On a link with jitter, one datagram can
overtake several others, which then seem lost although datagrams keep arriving."""
CUT_MEMORY_SECONDS = 1.0
"""For this long after its end, a cut explains a silent lane."""
GRACE_SECONDS = 0.005
"""How much longer than a round trip a lane's pong may take than the datagram."""


class WatchedLane(Protocol):
    pinged_at: float | None
    """When the oldest unanswered ping was sent. It stays if the lane is closed for its silence."""
    redialled_at: float

    def ping(self) -> None: ...

    def redial(self) -> None: ...


class Bypass:
    """Sends one peer's datagrams, and watches `lanes`, of which the control lane is the first."""

    def __init__(
        self, context: MeshContext, lanes: Sequence[WatchedLane], is_member: Callable[[], bool]
    ) -> None:
        self.answered_at = -math.inf
        """When the peer last sent a datagram other than a ping or a note. Most are answers."""
        self._context = context
        self._clock = context.clock
        self._lanes = lanes
        self._is_member = is_member
        self._way: tuple[SendingKey, DatagramPath] | None = None
        self._round_trips: deque[float] = deque(maxlen=MEASURED_PINGS)
        self._alarm: trio.CancelScope | None = None
        """Its deadline moves with each ping and pong, so that a healthy lane wakes no task."""
        self._answered = trio.Event()
        self._received_at = -math.inf
        self._cut_ended_at = -math.inf
        self._cuts = self._cuts_of_peer = 0
        """How many cuts each side has seen, modulo 256. A pong by datagram carries the number."""

    def use(self, key: SendingKey, path: DatagramPath) -> None:
        """Send with `key` from now on, because the peer has received it."""
        self.drop_key()
        self._way = key, path

    def drop_key(self) -> None:
        if self._way is not None:
            self._way[1].close()
            self._way = None

    @property
    def _may_send(self) -> bool:
        """True for a member that has our key. It drops the key if the control lane times out."""
        return self._way is not None and self._is_member() and not self._is_dead(self._lanes[0])

    def _is_dead(self, lane: WatchedLane) -> bool:
        since = self._clock.now() - self._context.transport_timeout_seconds
        return lane.pinged_at is not None and lane.pinged_at < since

    def send(self, kind: FrameKind, body: bytes = b"") -> bool:
        """Send a datagram. Return False if there is no key."""
        if self._way is None or not self._may_send:
            return False
        key, path = self._way
        path.send(key.sign(kind, body))
        self._ping_lanes()
        return True

    def received(self, datagram: Datagram) -> None:
        """Note a datagram of the peer, and answer a ping. Raises Malformed."""
        now = self._clock.now()
        was_silent = now - self._received_at >= CUT_SILENCE_SECONDS
        self._received_at = now
        if was_silent and datagram.skipped >= CUT_DATAGRAMS:
            self._cuts = (self._cuts + 1) % 256
            self._cut_has_ended()
        if datagram.kind not in (FrameKind.PING, FrameKind.NOTE):
            self.answered_at = now
        match datagram.kind:
            case FrameKind.MESSAGE | FrameKind.NOTE:
                self._ping_lanes()
            case FrameKind.PING:
                self.send(FrameKind.PONG, bytes([self._cuts]))
            case FrameKind.PONG if len(datagram.body) == 1:
                if datagram.body[0] != self._cuts_of_peer:
                    self._cuts_of_peer = datagram.body[0]
                    self._cut_has_ended()
                self._answered.set()
            case _:
                raise Malformed(f"a datagram of kind {datagram.kind}, {len(datagram.body)} bytes")

    def _cut_has_ended(self) -> None:
        self._cut_ended_at = self._clock.now()
        self.set_alarm()

    def _ping_lanes(self) -> None:
        for lane in self._lanes:
            if lane.pinged_at is None:
                lane.ping()

    # Watching the lanes.

    def measured(self, round_trip_seconds: float) -> None:
        self._round_trips.append(round_trip_seconds)

    def set_alarm(self) -> None:
        """Take note that a lane's `pinged_at` has changed."""
        if self._alarm is not None:
            self._clock.move_deadline(self._alarm, self._due)

    @property
    def _round_trip_seconds(self) -> float:
        return min(self._round_trips, default=0.0)

    @property
    def _follows_cut(self) -> bool:
        return self._clock.now() - self._cut_ended_at <= CUT_MEMORY_SECONDS

    def _overdue_at(self, lane: WatchedLane) -> float:
        if lane.pinged_at is None or not self._may_send or self._is_dead(lane):
            return math.inf
        due = lane.pinged_at + OVERDUE_SECONDS + OVERDUE_ROUND_TRIPS * self._round_trip_seconds
        return due if lane is self._lanes[0] or self._follows_cut else due + QUEUED_SECONDS

    @property
    def _due(self) -> float:
        return min(map(self._overdue_at, self._lanes))

    async def run(self) -> None:
        """Ping by datagram while any lane's ping is overdue."""
        clock = self._clock
        try:
            while True:
                with clock.deadline_scope(self._due) as self._alarm:
                    await trio.sleep_forever()
                self._answered = trio.Event()
                if self._due <= clock.now():
                    self.send(FrameKind.PING)
                next_at = clock.now() + PING_SECONDS
                with clock.deadline_scope(next_at):
                    await self._answered.wait()
                if self._answered.is_set():
                    await self._on_answer()
                await clock.sleep_until(next_at)
        finally:
            self.drop_key()

    async def _on_answer(self) -> None:
        """The network works. If a cut has just ended, redial the lanes that stay silent."""
        clock = self._clock
        cut_ended_at = self._cut_ended_at
        if not self._follows_cut:
            await sleep(clock, CALM_PING_SECONDS)
            return
        await sleep(clock, GRACE_SECONDS + self._round_trip_seconds)
        old = [lane for lane in self._lanes if lane.redialled_at < cut_ended_at]
        silent = [lane for lane in old if self._overdue_at(lane) <= clock.now()]
        for lane in old:
            # The peer's keepalives reach a control lane even while it cannot send.
            if lane in silent or (silent and lane is self._lanes[0]):
                lane.redial()
