"""Our lanes to one peer, kept up for as long as it is wanted, and whether its process is gone."""

from __future__ import annotations

import math
from contextlib import suppress
from enum import IntEnum
from functools import partial

import trio
from attrs import frozen

from nefia.base.clock import sleep
from nefia.base.errors import NefiaError, PeerUnreachable
from nefia.net.channel import Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.dialer import PeerRefused, hello_to, probe, reach
from nefia.net.handshake import RAFT, KeyRevoked, OtherLineage, Welcome
from nefia.net.interfaces import MeshContext, PeerTarget
from nefia.net.trust import Trust
from nefia.raft.messages import AppendEntries, Message
from nefia.state.codec import MESSAGES, Malformed

FIRST_BACKOFF_SECONDS = 0.002
"""So short because a killed process's lanes end a little before its port refuses (measured).

The first redial may then still be accepted, by nobody; the second tells that the peer is lost.
"""
MAX_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_DOUBLINGS = 9
STABLE_SECONDS = 0.25
"""A lane that held for so long begins its backoff anew when it ends."""

MAX_CONCURRENT_ASKS = 12
"""Requests that the peer is asked at once; fewer than it takes, since it may learn late that one is
over."""
RENEWAL_SECONDS = 0.2
"""Between the renewal of one lane and that of the next: long enough to be up again."""

REFRESH_SECONDS = 15.0
"""How often a peer that is up is asked who it is by now: settings that differ show within 30 s."""
SILENT_PINGS = 2.5
"""Pings without any answer after which a lane is cut."""
TICKS_PER_PING = 2

REFUSAL_FRESH_SECONDS = 0.1
"""How long before the last connection's end a refused dial may have been.

A dying process's sockets close one after the other, and the first of them already has us dial.
"""


class Lane(IntEnum):
    """What a lane is for; with a smaller `max_pool` the last lane takes what is left."""

    CONTROL = 0
    """Heartbeats, votes, replies: small, and never behind anything large."""
    LOG = 1
    """Entries."""


def lane_of(message: Message) -> Lane:
    return Lane.LOG if type(message) is AppendEntries and message.entries else Lane.CONTROL


@frozen(kw_only=True)
class PeerStatus:
    """`since`: when the peer was last found to be reachable or not, on the node's clock.

    `error` is why the latest attempt failed or the latest lane ended, empty if all lanes are up.
    `parted`: it is of another lineage of the cluster.
    """

    peer: str
    address: str
    lanes_up: int
    lane_count: int
    since: float
    error: str
    said_goodbye: bool
    parted: bool


class Link:
    """All connections to one peer. `Mesh` starts one for each peer and stops it by its scope."""

    def __init__(self, context: MeshContext, peer: str, target: PeerTarget) -> None:
        self.peer = peer
        self.target = target
        self.scope = trio.CancelScope()
        self.leaving = False
        self.liveness = LivenessDetector()
        self.welcome: Welcome | None = None
        """The latest on any lane."""
        self.announced = ""
        """Where the peer itself says that it can be dialled; empty if it has not said so."""
        self.reached_at = target.address
        """Where it was found last."""
        self.turns = trio.Semaphore(MAX_CONCURRENT_ASKS)
        """Of single requests; see `Mesh.ask`."""
        self._context = context
        self._lanes = [_DialledLane(self, context, n) for n in range(context.lane_count)]
        self._tried = False
        self._refuses = False
        """Whether somebody answers there who is not the peer, such as one whose disk was wiped."""
        self._parted = False
        self._error = ""
        self._since = context.clock.now()

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                for lane in self._lanes:
                    nursery.start_soon(lane.run)
                nursery.start_soon(self._refresh_welcome)

    async def _refresh_welcome(self) -> None:
        while True:
            await sleep(self._context.clock, REFRESH_SECONDS)
            if self.channels:
                with suppress(NefiaError):  # of what goes wrong the lanes tell
                    self._seen(await self._probe())

    def _seen(self, welcome: Welcome) -> None:
        """Only of the process that the lanes go to."""
        if self.welcome and self.channels and welcome.incarnation == self.welcome.incarnation:
            self.welcome = welcome
            self._context.events.on_peer_refreshed(welcome)

    async def _probe(self) -> Welcome:
        """As the peer introduces itself now. Raises NefiaError, also if it would not have us."""
        seconds = self._context.attempt_seconds
        return await probe(self._context, self.reached_at, self.peer, seconds)

    def send(self, message: Message) -> bool:
        """Queue it on its lane; False if that lane is down or full."""
        lane = self._lanes[min(lane_of(message), len(self._lanes) - 1)]
        channel = lane.channel
        return channel is not None and channel.post(FrameKind.MESSAGE, MESSAGES.encode(message))

    async def renew(self) -> None:
        """Make the lanes anew, one after the other, if the peer would have us as we are now."""
        context = self._context
        try:
            await self._probe()
        except NefiaError as error:
            context.events.report("warning", "not_renewed", peer=self.peer, error=error.message)
            return
        for lane in self._lanes:
            lane.renewal.set()
            await sleep(context.clock, RENEWAL_SECONDS)

    def disconnect_untrusted(self, trust: Trust) -> None:
        """End the lanes if `trust` refuses the peer by now; dialled again, it is refused."""
        for lane in self._lanes:
            if lane.channel and trust.refuse(self.peer, lane.channel.certificate):
                lane.renewal.set()

    def status(self) -> PeerStatus:
        up = len(self.channels)
        return PeerStatus(
            peer=self.peer,
            address=self.target.address,
            lanes_up=up,
            lane_count=len(self._lanes),
            since=self._since,
            error=self._error if up < len(self._lanes) else "",
            said_goodbye=self.liveness.said_goodbye and not self._refuses,
            parted=self._parted and not up,
        )

    def address(self, attempt: int) -> str:
        """Where to dial: in turn where the peer should be and where it says it is.

        A member may have come back at another address, which the configuration can only learn from
        a leader, for whom that member's vote may be needed.
        """
        known = self.target.address
        choices = [known, self.announced] if self.announced not in ("", known) else [known]
        return choices[attempt % len(choices)]

    @property
    def channels(self) -> list[Channel]:
        return [lane.channel for lane in self._lanes if lane.channel is not None]

    def kick(self) -> None:
        """Something has happened that makes it worth while to dial at once."""
        for lane in self._lanes:
            lane.kick.set()

    # What the lanes and the acceptor tell. `connection` is any object that stands for one.

    def opened(self, connection: object, incarnation: str) -> None:
        if self.liveness.opened(connection, incarnation):
            self._lost()

    def ended(self, connection: object) -> None:
        if self.liveness.ended(connection, self._context.clock.now()):
            self._lost()
        elif not self.liveness.connected:
            self.kick()

    def refused(self) -> None:
        if self.liveness.refused(self._context.clock.now()):
            self._lost()

    def _lost(self) -> None:
        self._context.events.report("warning", "peer_lost", peer=self.peer)
        self._context.events.on_peer_lost(self.peer)

    def lane_up(self, welcome: Welcome, lane: int) -> None:
        events = self._context.events
        self.welcome = welcome
        if len(self.channels) == 1:
            self._since = self._context.clock.now()
            self._error = ""
            events.report("info", "peer_connected", peer=self.peer, address=self.reached_at)
        if lane == Lane.CONTROL:
            events.on_peer_connected(self.peer, welcome)
            self._have_tried()

    def lane_down(self, end: Disconnected | Malformed) -> None:
        self._failed(str(end), "peer_disconnected")
        if not self.channels:
            self._since = self._context.clock.now()
        self._context.events.on_lane_down(self.peer)

    def attempt_failed(self, error: NefiaError) -> None:
        self._refuses = not isinstance(error, PeerUnreachable)
        self._parted = isinstance(error, OtherLineage)
        self._failed(error.message, "peer_unreachable")
        if isinstance(error, PeerRefused):
            self.refused()
        if isinstance(error, KeyRevoked):
            self._context.events.on_key_revoked(error.details["index"], error.details["term"])
        self._have_tried()

    def _failed(self, error: str, event: str) -> None:
        """The same failure again, on another lane or at the next attempt, is no news."""
        if error != self._error:
            self._context.events.report("warning", event, peer=self.peer, error=error)
        self._error = error

    def _have_tried(self) -> None:
        if not self._tried:
            self._tried = True
            self._context.events.on_first_attempt(self.peer)


class _DialledLane:
    """One connection to the peer, dialled again whenever it ends. `channel`: while it is up."""

    def __init__(self, link: Link, context: MeshContext, number: int) -> None:
        self.channel: Channel | None = None
        self.kick = trio.Event()
        self.renewal = trio.Event()
        self._link = link
        self._context = context
        self._number = number
        self._failures = 0

    async def run(self) -> None:
        clock = self._context.clock
        while not self._link.leaving:
            began = clock.now()
            self.kick = trio.Event()
            held_seconds = await self._attempt()
            stable = held_seconds is not None and held_seconds >= STABLE_SECONDS
            self._failures = 0 if stable else self._failures + 1
            await self._wait(began, may_be_kicked=held_seconds is None)

    async def _wait(self, began: float, may_be_kicked: bool) -> None:
        """A kick shortens the wait of who could not connect, but attempts never follow without any.

        Who could connect and was cut is not kicked: two nodes that cut each other's lanes would
        kick each other without end.
        """
        clock = self._context.clock
        due = began + self._backoff_seconds()
        if may_be_kicked:
            with clock.deadline_scope(due):
                await self.kick.wait()
            due = min(due, began + FIRST_BACKOFF_SECONDS)
        await clock.sleep_until(due)

    def _backoff_seconds(self) -> float:
        """From the beginning of one attempt to that of the next, at least.

        Since it counts from the beginning, whoever was connected for a while dials at once.
        """
        doubled = FIRST_BACKOFF_SECONDS * 2.0 ** min(self._failures, MAX_BACKOFF_DOUBLINGS)
        return min(doubled, MAX_BACKOFF_SECONDS) * self._context.random.uniform(0.5, 1.0)

    async def _attempt(self) -> float | None:
        """Dial, and serve until the connection ends. How long it held; None if it never was."""
        link, context = self._link, self._context
        hello = hello_to(context.local(), RAFT, link.peer, link.target.instance, lane=self._number)
        deadline = context.clock.now() + context.attempt_seconds
        try:
            address = link.address(self._failures)
            channel, welcome = await reach(context, address, hello, deadline)
        except NefiaError as error:
            link.attempt_failed(error)
            return None
        up_at = context.clock.now()
        link.reached_at = address
        self.channel, self.renewal = channel, trio.Event()  # together: `cut` may come at once
        if link.leaving:
            channel.post(FrameKind.GOODBYE)
        try:
            link.opened(channel, welcome.incarnation)
            link.lane_up(welcome, self._number)
            end = await run_until_disconnected(
                channel.write_loop,
                partial(self._read, channel),
                partial(self._ping, channel),
                self._until_renewal,
            )
        finally:
            self.channel = None
            await channel.close()
        link.lane_down(end)
        link.ended(channel)
        return context.clock.now() - up_at

    async def _until_renewal(self) -> None:
        await self.renewal.wait()
        raise Disconnected("made anew, as certificates have changed")

    async def _read(self, channel: Channel) -> None:
        """Nothing but signs of life comes back; reading is what notices the connection's end."""
        while True:
            for frame in await channel.receive():
                match frame.kind:
                    case FrameKind.PONG:
                        pass
                    case FrameKind.GOODBYE:
                        self._link.liveness.goodbye(channel)
                    case _:
                        raise Malformed(f"a {frame.kind.name} frame on a lane that we dialled")

    async def _ping(self, channel: Channel) -> None:
        clock, period_seconds = self._context.clock, self._context.ping_seconds
        while True:
            channel.post(FrameKind.PING)
            await sleep(clock, period_seconds / TICKS_PER_PING)
            silent_seconds = clock.now() - channel.heard_at
            if silent_seconds > SILENT_PINGS * period_seconds:
                raise Disconnected(f"nothing heard for {silent_seconds:.1f} s")


class LivenessDetector:
    """Is a peer's process gone? Pure: the rule behind the crash fast path (SPEC 5).

    It is lost when every connection to and from it has ended without its goodbye, and either a dial
    of about that moment was refused or another incarnation of it has been reached. One lane that is
    cut, or a network that is silent, loses nobody. It is no proof of death either: nothing but the
    wish for a pre-vote may rest on it.

    Methods return True when they find it lost, once a loss.
    """

    def __init__(self) -> None:
        self._incarnation = ""
        self._connections: set[object] = set()
        """Those open to and from `_incarnation`."""
        self._refused_at = -math.inf
        self.said_goodbye = False
        self._settled = True
        """Nothing to lose: it said goodbye, is already reported as lost, or was never there."""

    @property
    def connected(self) -> bool:
        return bool(self._connections)

    def opened(self, connection: object, incarnation: str) -> bool:
        """A handshake with the peer has ended well."""
        lost = False
        if incarnation != self._incarnation:
            lost = not self._settled
            # The old process's connections may not have ended for us yet, but it has.
            self._connections.clear()
            self._incarnation = incarnation
            self.said_goodbye = False
        self._connections.add(connection)
        self._settled = self.said_goodbye
        return lost

    def ended(self, connection: object, now: float) -> bool:
        """Connections of an earlier incarnation, or none of ours, are ignored."""
        if connection not in self._connections:
            return False
        self._connections.discard(connection)
        return self._lost(now)

    def refused(self, now: float) -> bool:
        """The peer's host answered a dial with: nothing listens here."""
        self._refused_at = now
        return self._lost(now)

    def goodbye(self, connection: object) -> None:
        if connection in self._connections:
            self.said_goodbye = True
            self._settled = True

    def _lost(self, now: float) -> bool:
        fresh = now - self._refused_at <= REFUSAL_FRESH_SECONDS
        if self._settled or self._connections or not fresh:
            return False
        self._settled = True
        return True
