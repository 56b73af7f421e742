"""The outgoing lanes to one peer, which reconnect for as long as the peer is wanted."""

from __future__ import annotations

from contextlib import suppress
from enum import IntEnum
from functools import partial

import trio
from attrs import frozen

from nefia.base.clock import sleep, tick
from nefia.base.errors import NefiaError, PeerUnreachable
from nefia.net.channel import TERM_BYTES, Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.clones import CloneTracker
from nefia.net.dialer import PeerRefused, hello_to, probe, reach
from nefia.net.handshake import (
    RAFT,
    Hello,
    KeyRevoked,
    OtherLineage,
    Rejection,
    VersionMismatch,
    Welcome,
    decode,
    differ,
)
from nefia.net.interfaces import MeshContext, PeerTarget
from nefia.net.liveness import LivenessDetector
from nefia.net.trust import Trust
from nefia.raft.messages import AppendEntries, Message
from nefia.state.codec import MESSAGES, Malformed

FIRST_BACKOFF_SECONDS = 0.002
"""The first backoff is short because a killed process's connections close slightly before its port
does. The first redial may still be accepted by the kernel; the second detects the loss."""
GONE_DOUBLINGS = 5
"""The backoff begins here once the peer's process is gone. Quicker dials would only slow the
failover down, and a peer that returns dials this node, which ends the backoff."""
MAX_BACKOFF_SECONDS = 1.0
MAX_BACKOFF_DOUBLINGS = 9
STABLE_SECONDS = 0.25
"""A lane that stayed up for this long resets its backoff."""

MAX_CONCURRENT_ASKS = 12
"""The limit on concurrent requests to one peer. It is below the peer's own limit, because the peer
may learn late that a request is over."""
RENEWAL_SECONDS = 0.2
"""The pause between the renewals of two lanes. It is long enough for the first to reconnect."""

REFRESH_SECONDS = 15.0
"""How often a peer is asked for its welcome, so that configuration drift shows within 30 s."""
WELCOME_AGAIN = b"welcome 1"
"""The body of a ping that asks for the welcome, which then comes as a handshake frame."""
WELCOME_AGAIN_LEVEL = 3
"""A peer below this feature level is probed instead, which takes a new connection."""
SILENT_PINGS = 2.5
"""A lane is closed after this many ping intervals without an answer."""
MAX_LOGGED_ERRORS = 8
"""The limit on different errors that are logged during one outage of a peer."""


class Lane(IntEnum):
    """The purpose of a lane. With a smaller `max_pool`, the last lane carries the rest."""

    CONTROL = 0
    """Heartbeats, votes and replies. They are small and never wait behind anything large."""
    LOG = 1
    """Log entries."""


def lane_of(message: Message) -> Lane:
    return Lane.LOG if type(message) is AppendEntries and message.entries else Lane.CONTROL


@frozen(kw_only=True)
class PeerStatus:
    """The state of the link to one peer."""

    peer: str
    address: str
    lanes_up: int
    lane_count: int
    since: float
    """When the peer last became reachable or unreachable, on the node's clock."""
    error: str
    """Why the latest attempt failed or the latest lane ended. It is "" if all lanes are up."""
    said_goodbye: bool
    parted: bool
    """True if the peer belongs to another lineage of the cluster."""


class Link:
    """The connections to one peer. `Mesh` starts one for each peer and stops it by its `scope`."""

    def __init__(self, context: MeshContext, peer: str, target: PeerTarget) -> None:
        self.peer = peer
        self.target = target
        self.scope = trio.CancelScope()
        self.leaving = False
        self.liveness = LivenessDetector()
        self.welcome: Welcome | None = None
        """The latest welcome on any lane."""
        self.announced = ""
        """The address that the peer has announced for itself, or ""."""
        self.reached_at = target.address
        """The address at which the peer was last reached."""
        self.clones = CloneTracker(context.clock)
        self.turns = trio.Semaphore(MAX_CONCURRENT_ASKS)
        """Limits concurrent requests (`Mesh.ask`)."""
        self._context = context
        self._lanes = [_DialledLane(self, context, n) for n in range(context.lane_count)]
        self._tried = False
        self._refuses = False
        """True if the address answers but the handshake fails, as after a wipe of the peer's
        disk.
        """
        self._parted = False
        self._errors: dict[str, str] = {}
        """The latest failure at each address."""
        self._logged: set[str] = set()
        """The errors of the present outage that were logged."""
        self._since = context.clock.now()

    def retarget(self, target: PeerTarget) -> None:
        """Adopt a new target whose address is the old one, or `reached_at`."""
        if target.is_guest and not self.target.is_guest:
            self._tried = False  # The node drops a guest that it cannot reach.
        self.target = target

    async def run(self) -> None:
        with self.scope:
            async with trio.open_nursery() as nursery:
                for lane in self._lanes:
                    nursery.start_soon(lane.run)
                nursery.start_soon(self._refresh_welcome)

    async def _refresh_welcome(self) -> None:
        clock = self._context.clock
        while True:
            await sleep(clock, REFRESH_SECONDS)
            if self.welcome and self.welcome.features >= WELCOME_AGAIN_LEVEL:
                self._lanes[Lane.CONTROL].ask_for_welcome()
            elif self.channels:
                with suppress(NefiaError):  # The lanes report failures.
                    began = clock.now()
                    welcome = await self._probe()
                    self.refreshed(welcome, clock.now() - began)

    def refreshed(self, welcome: Welcome, round_trip_seconds: float) -> None:
        """Accept a newer welcome, if it comes from the process that the lanes are connected to."""
        if self.welcome and self.channels and welcome.incarnation == self.welcome.incarnation:
            self.welcome = welcome
            self._context.events.on_peer_refreshed(welcome, round_trip_seconds)

    async def _probe(self) -> Welcome:
        """Return the peer's current welcome. Raises NefiaError, also if it refuses this node."""
        seconds = self._context.attempt_seconds
        return self.probed(await probe(self._context, self.reached_at, self.peer, seconds))

    def probed(self, welcome: Welcome) -> Welcome:
        """Report the term in the peer's answer to a probe, and return that answer."""
        me = self._context.local()
        if welcome.view and (welcome.cluster_id, welcome.lineage) == (me.cluster_id, me.lineage):
            self.heard(welcome.instance_id, welcome.view.term)
        return welcome

    def heard(self, instance_id: str, term: int) -> None:
        """Report the peer's term, unless it is no member or has been replaced."""
        if not (self.target.is_guest or differ(self.target.instance, instance_id)):
            self._context.events.on_member_heard(self.peer, term)

    def send(self, message: Message) -> bool:
        """Queue `message` on its lane. Return False if that lane is down or full."""
        lane = self._lanes[min(lane_of(message), len(self._lanes) - 1)]
        channel = lane.channel
        return channel is not None and channel.post(FrameKind.MESSAGE, MESSAGES.encode(message))

    async def renew(self) -> None:
        """Reconnect the lanes one by one, if the peer accepts this node's current certificate."""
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
        """Close the lanes that `trust` refuses. A redial is then refused too."""
        for lane in self._lanes:
            if lane.channel and trust.refuse(self.peer, lane.channel.certificate):
                lane.renewal.set()

    def status(self) -> PeerStatus:
        up = len(self.channels)
        failing = self._addresses if up < len(self._lanes) else []
        return PeerStatus(
            peer=self.peer,
            address=self.target.address,
            lanes_up=up,
            lane_count=len(self._lanes),
            since=self._since,
            error="; ".join(filter(None, map(self._errors.get, failing))),
            said_goodbye=self.liveness.said_goodbye and not self._refuses,
            parted=self._parted and not up,
        )

    # Addresses.

    @property
    def _addresses(self) -> list[str]:
        """The addresses to try, the recorded one first.

        Members may return at new addresses. Only a leader can record that in the configuration,
        and electing a leader may need those members' votes.
        """
        known = (self.target.address, self.announced, self.target.listed, self.reached_at)
        return [*dict.fromkeys(filter(None, known))]

    def address(self, failures: int) -> str:
        """Return the address to dial after that many failures.

        The first dials of an outage go where the peer was, to learn quickly whether it has died.
        """
        if self.channels or self._context.clock.now() - self._since < STABLE_SECONDS:
            return self.reached_at
        return self._addresses[failures % len(self._addresses)]

    async def _return_to_recorded(self) -> Welcome | None:
        """Probe the recorded address, and move the lanes there if the peer answers."""
        # A handshake that the peer has begun may be waiting for this.
        seconds = self._context.attempt_seconds / 2
        try:
            welcome = await probe(self._context, self.target.address, self.peer, seconds)
        except NefiaError:
            return None
        if differ(welcome.instance_id, self.target.instance):
            return None
        self.probed(welcome)
        self.clones.clear(welcome.incarnation)
        if self.reached_at != self.target.address:
            self.reached_at = self.target.address
            for lane in self._lanes:
                lane.renewal.set()
        return welcome

    async def new_address(self) -> str:
        """Return the address to record for the peer, or "" if it has not moved.

        The operator's `peers` and the peer itself must both name it, and the recorded one must
        fail. So a clone cannot take a member's place by announcing an address of its own.
        """
        address = self.target.listed
        if self.channels and address == self.reached_at == self.announced != self.target.address:
            return "" if await self._return_to_recorded() else address
        return ""

    async def clone_refusal(self, hello: Hello, host: str) -> Rejection | None:
        """Return a rejection if another process than the sender runs at the recorded address.

        Lanes to another incarnation prove nothing, since they outlive a machine that reboots.
        """
        welcome = self.welcome if self.channels else None
        if self.target.is_guest or hello.instance_id != self.target.instance:
            return None
        if hello.incarnation not in self.clones:
            if welcome is None or welcome.incarnation == hello.incarnation:
                return None
            welcome = await self._return_to_recorded()
            if welcome is None or welcome.incarnation == hello.incarnation:
                return None
        return self.clones.refuse(hello, host, self.target.address)

    # Lanes.

    @property
    def channels(self) -> list[Channel]:
        return [lane.channel for lane in self._lanes if lane.channel is not None]

    def kick(self) -> None:
        """Cut the backoff short, because a dial is likely to succeed or be informative now."""
        for lane in self._lanes:
            lane.kick.set()

    # Events from the lanes and the acceptor. `connection` is any object that identifies one.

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

    def lane_up(self, welcome: Welcome, lane: int, round_trip_seconds: float) -> None:
        events = self._context.events
        self.welcome = welcome
        if self.reached_at == self.target.address:
            self.clones.clear(welcome.incarnation)
        if len(self.channels) == 1:
            self._since = self._context.clock.now()
            events.report("info", "peer_connected", peer=self.peer, address=self.reached_at)
        if len(self.channels) == len(self._lanes):
            self._errors.clear()
            self._logged.clear()
        if lane == Lane.CONTROL:
            events.on_peer_connected(self.peer, welcome, round_trip_seconds)
            self._have_tried()

    def lane_down(self, end: Disconnected | Malformed) -> None:
        self._failed("peer_disconnected", str(end), self.reached_at)
        if not self.channels:
            self._since = self._context.clock.now()
        self._context.events.on_lane_down(self.peer)

    def attempt_failed(self, address: str, error: NefiaError) -> None:
        self._failed("peer_unreachable", error.message, address)
        if address == self.reached_at:  # Another address may be out of date, and proves nothing.
            self._refuses = not isinstance(error, PeerUnreachable)
            self._parted = isinstance(error, OtherLineage)
            if isinstance(error, PeerRefused):
                self.refused()
        if isinstance(error, KeyRevoked):
            self._context.events.on_key_revoked(error.details["index"], error.details["term"])
        self._have_tried()

    def _failed(self, event: str, error: str, address: str) -> None:
        """Log each error once in an outage. A dead host alternates between several."""
        if error not in self._logged and len(self._logged) < MAX_LOGGED_ERRORS:
            self._logged.add(error)
            self._context.events.report("warning", event, peer=self.peer, error=error)
        self._errors = {a: self._errors.get(a, "") for a in self._addresses} | {address: error}

    def _have_tried(self) -> None:
        if not self._tried:
            self._tried = True
            self._context.events.on_first_attempt(self.peer)


class _DialledLane:
    """One connection to the peer, redialled whenever it ends. `channel` is set while it is up."""

    def __init__(self, link: Link, context: MeshContext, number: int) -> None:
        self.channel: Channel | None = None
        self.kick = trio.Event()
        self.renewal = trio.Event()
        self._link = link
        self._context = context
        self._number = number
        self._failures = 0
        self._incarnation = ""
        self._asked_at: float | None = None
        """When this connection was asked for a welcome that has not come yet."""

    def ask_for_welcome(self) -> None:
        channel = self.channel
        if channel and self._asked_at is None and channel.post(FrameKind.PING, WELCOME_AGAIN):
            self._asked_at = self._context.clock.now()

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
        """Wait out the backoff. A kick shortens it to the minimum, but never to zero.

        A lane that connected and was then closed ignores kicks. Otherwise two nodes that close each
        other's lanes would kick each other for ever.
        """
        clock = self._context.clock
        due = began + self._backoff_seconds()
        if may_be_kicked:
            with clock.deadline_scope(due):
                await self.kick.wait()
            due = min(due, began + FIRST_BACKOFF_SECONDS)
        await clock.sleep_until(due)

    def _backoff_seconds(self) -> float:
        """Return the minimum time from the start of one attempt to the start of the next.

        Since it counts from the start, a lane that was up for a while redials at once.
        """
        doubled = FIRST_BACKOFF_SECONDS * 2.0 ** min(self._failures, MAX_BACKOFF_DOUBLINGS)
        return min(doubled, MAX_BACKOFF_SECONDS) * self._context.random.uniform(0.5, 1.0)

    async def _attempt(self) -> float | None:
        """Dial, and serve the connection. Return how long it was up, or None if the dial failed."""
        link, context = self._link, self._context
        hello = hello_to(context.local(), RAFT, link.peer, link.target.instance, lane=self._number)
        began = context.clock.now()
        deadline = began + context.attempt_seconds
        address = link.address(self._failures)
        try:
            channel, welcome = await reach(context, address, hello, deadline)
        except NefiaError as error:
            link.attempt_failed(address, error)
            if isinstance(error, PeerRefused) and not link.liveness.connected:
                self._failures = max(self._failures, GONE_DOUBLINGS)
            return None
        up_at = context.clock.now()
        link.reached_at = address
        if welcome.incarnation != self._incarnation:
            # The failures of the peer's last process must not delay noticing this one's end.
            self._incarnation, self._failures = welcome.incarnation, 0
        # Set both at once, since `disconnect_untrusted` may run at the next checkpoint.
        self.channel, self.renewal = channel, trio.Event()
        if link.leaving:
            channel.post(FrameKind.GOODBYE)
        try:
            link.opened(channel, welcome.incarnation)
            link.lane_up(welcome, self._number, up_at - began)
            end = await run_until_disconnected(
                channel.write_loop,
                partial(self._read, channel, welcome),
                partial(self._ping, channel),
                self._until_renewal,
            )
        finally:
            self.channel = self._asked_at = None
            await channel.close()
        link.lane_down(end)
        link.ended(channel)
        return context.clock.now() - up_at

    async def _until_renewal(self) -> None:
        await self.renewal.wait()
        raise Disconnected("reconnecting, because certificates have changed or the peer has moved")

    async def _read(self, channel: Channel, welcome: Welcome) -> None:
        """Read the peer's few frames. Reading also detects the end of the connection."""
        while True:
            for frame in await channel.receive():
                match frame.kind:
                    case FrameKind.PONG if len(frame.body) == TERM_BYTES:
                        self._link.heard(welcome.instance_id, int.from_bytes(frame.body))
                    case FrameKind.PONG:
                        pass
                    case FrameKind.GOODBYE:
                        self._link.liveness.goodbye(channel)
                    case FrameKind.HANDSHAKE if self._asked_at is not None:
                        seconds, self._asked_at = self._context.clock.now() - self._asked_at, None
                        self._link.refreshed(_welcome_in(frame.body, self._link.peer), seconds)
                    case _:
                        raise Malformed(f"a {frame.kind.name} frame on a lane that we dialled")

    async def _ping(self, channel: Channel) -> None:
        clock, period_seconds = self._context.clock, self._context.ping_seconds
        while True:
            channel.post(FrameKind.PING)
            await tick(clock, period_seconds)
            silent_seconds = clock.now() - channel.heard_at
            if silent_seconds > SILENT_PINGS * period_seconds:
                raise Disconnected("it stopped answering")


def _welcome_in(body: bytes, peer: str) -> Welcome:
    """Decode a welcome that `peer` has repeated on a lane. Raises Malformed."""
    with suppress(VersionMismatch):
        if isinstance(welcome := decode(body), Welcome) and welcome.node_id == peer:
            return welcome
    raise Malformed(f"{peer} has sent something else in place of its welcome")
