"""The outgoing lanes to one peer, which reconnect for as long as the peer is wanted.

A *lane* is a connection on which this node sends Raft messages. The peer accepts it with a
`Welcome`, which names its data directory (*instance*) and its process (*incarnation*). The link
also owns the connection for calls and the datagrams, and chooses among the peer's addresses.
"""

import math
from collections.abc import Callable, Sequence

import trio
from attrs import evolve, frozen

from nefia.base.clock import sleep
from nefia.base.errors import NefiaError, PeerUnreachable
from nefia.base.streams import ASK_FOR_TLS, PeerCertificate
from nefia.net.bypass import DATAGRAM_MESSAGES, Bypass
from nefia.net.caller import Caller
from nefia.net.channel import Channel, Disconnected, FrameKind
from nefia.net.clones import CloneTracker
from nefia.net.congestion import LongestQueue
from nefia.net.dialer import PeerRefused, probe
from nefia.net.handshake import (
    Hello,
    KeyRevoked,
    OtherLineage,
    PeerTooOld,
    Rejection,
    Welcome,
    differ,
)
from nefia.net.interfaces import MeshContext, PeerTarget
from nefia.net.lane import STABLE_SECONDS, DialledLane, Lane, lane_of
from nefia.net.liveness import LivenessDetector
from nefia.net.trust import Trust
from nefia.raft.messages import HeartbeatReply, Message, Resigned
from nefia.state.codec import MESSAGES, Malformed

MIN_BLOCKED_SECONDS = 0.5
"""A handshake may have met an MTU black hole if a lane answers after it has hung for this long."""
RENEWAL_SECONDS = 0.2
"""The pause between the renewals of two lanes. It is long enough for the first to reconnect."""

REFRESH_SECONDS = 15.0
"""How often a peer is asked for its welcome, so that configuration drift shows within 30 s."""
ONE_WAY_ATTEMPTS = 3
"""After the time of this many dials, a peer that only dials in is taken to be unreachable."""
MAX_LOGGED_ERRORS = 8
"""The limit on different errors that are logged during one outage of a peer."""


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
    dials_in: bool
    """True if a lane from the peer to this node works."""


class Link:
    """The connections to one peer. `Mesh` starts one for each peer and stops it by its `scope`."""

    def __init__(
        self,
        context: MeshContext,
        peer: str,
        target: PeerTarget,
        disconnect: Callable[[str, str], None],
    ) -> None:
        """`disconnect` closes the connections that a peer's incarnation has dialled."""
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
        self.queue = LongestQueue(context.clock)
        """How long the heartbeats, or their answers, have waited in the network."""
        self.shared_level = 0
        """The feature level that both sides knew when a lane last came up."""
        self.caller = Caller(self, context)
        self.too_old: PeerTooOld | None = None
        """The latest refusal of a process of the peer as too old. Its hellos are refused too."""
        self._disconnect = disconnect
        self._context = context
        self._lanes = [DialledLane(self, context, n) for n in range(context.lane_count)]
        self.bypass = Bypass(context, [*self._lanes, self.caller], lambda: not self.target.is_guest)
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
        self._in_contact_since = math.inf
        """Since when there has been a connection in either direction."""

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
                nursery.start_soon(self.bypass.run)
                nursery.start_soon(self.caller.run)

    async def _refresh_welcome(self) -> None:
        clock = self._context.clock
        while True:
            await sleep(clock, REFRESH_SECONDS)
            self._lanes[Lane.CONTROL].ask_for_welcome()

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
        if type(message) in DATAGRAM_MESSAGES:
            return self._send_datagram(message)
        return self._lanes[min(lane_of(message), len(self._lanes) - 1)].send(message)

    def _send_datagram(self, message: Message) -> bool:
        """Send `message` by datagram, and also on the control lane if it matters without UDP."""
        body = MESSAGES.encode(message)
        control = self._lanes[Lane.CONTROL]
        is_sent = self.bypass.send(FrameKind.MESSAGE, body)
        matters = type(message) is Resigned or (
            type(message) is HeartbeatReply and message.is_stalled
        )
        if matters and control.channel:
            is_sent |= control.channel.post(FrameKind.MESSAGE, body)
        return is_sent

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

    def shows(self, certificate: PeerCertificate | None) -> None:
        """Redial the lanes if the peer has dialled this node with another key or role.

        A certificate is believed, and recorded by a leader, only if the peer shows it when dialled.
        """
        for lane in self._lanes:
            old = lane.channel.certificate if lane.channel else None
            if old and certificate and evolve(old, began_s=certificate.began_s) != certificate:
                lane.redial()

    def disconnect_untrusted(self, trust: Trust) -> None:
        """Close the lanes that `trust` refuses. A redial is then refused too."""
        for lane in self._lanes:
            if lane.channel and trust.refuse(self.peer, lane.channel.certificate):
                lane.renewal.set()
        if self.caller.channel and trust.refuse(self.peer, self.caller.channel.certificate):
            self.caller.redial()

    def explained(self, error: NefiaError, began: float) -> NefiaError:
        """Return the error for a call that has had no connection since `began`."""
        if type(error) is not PeerUnreachable or not self.channels:
            return error
        if self.heard_at > began:  # Lanes stay up for a while in a partition too.
            self._context.events.on_connect_failed()
        message = error.message.removesuffix(ASK_FOR_TLS)
        if self.heard_at > began + MIN_BLOCKED_SECONDS:
            message += ", although the existing connections work; suspect the MTU or the CPU"
        return PeerUnreachable(message)

    def status(self, inbound: Sequence[Channel]) -> PeerStatus:
        """`inbound` are the lanes that the peer has dialled."""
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
            dials_in=bool(inbound) if up else self._is_one_way(inbound),
        )

    def _is_one_way(self, inbound: Sequence[Channel]) -> bool:
        """Return whether the peer's lanes work, although this node's are down.

        After a boot, the peer's lanes come up before this node's next attempt. After a loss of
        power, they may stay open for longer than this node's. Neither counts.
        """
        patience = ONE_WAY_ATTEMPTS * self._context.attempt_seconds
        has_lasted = self._context.clock.now() >= self._in_contact_since + patience
        return has_lasted and any(each.heard_at > self._since for each in inbound)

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

    @property
    def heard_at(self) -> float:
        """When the peer last answered on a lane that is still up, or -infinity."""
        return max((channel.heard_at for channel in self.channels), default=-math.inf)

    def ping(self) -> None:
        self._lanes[Lane.CONTROL].ping()

    @property
    def gets_files(self) -> bool:
        """Whether the peer may get the services' files, which hold secrets.

        False for a witness, for a provisional certificate, and if no lane is up.
        """
        shown = self.channels[0].certificate if self.channels else None
        says_so = bool(self.channels and self.welcome and self.welcome.may_lead)
        return says_so and (shown is None or shown.gets_files)

    def kick(self) -> None:
        """Cut the backoff short, because a dial is likely to succeed or be informative now."""
        for lane in self._lanes:
            lane.kick.set()

    # Events from the lanes and the acceptor. `connection` is any object that identifies one.

    def opened(self, connection: object, incarnation: str) -> None:
        if not self.liveness.connected:
            self._in_contact_since = self._context.clock.now()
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
        self.shared_level = min(self._context.local().features, welcome.features)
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

    def lane_down(self, lane: int, end: Disconnected | Malformed) -> None:
        if lane == Lane.CONTROL:  # Its cause may also have met the calls, which send no idle pings.
            self.caller.redial()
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
        if isinstance(error, PeerTooOld):
            # Otherwise an old leader's heartbeats would keep this node from electing another.
            self.too_old = error
            self._disconnect(self.peer, error.incarnation)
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
