"""The accepting side: admits connections, limits them, and reads from them.

A connection's hello names its purpose: calls, a snapshot, a probe or a *lane*. A lane carries Raft
messages from the dialling side only. The *control lane* is the lane for heartbeats and votes.

A *stranger* is any node that is not a member. That includes a *guest*, to which this node keeps a
link of its own in order to answer it.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NoReturn

import trio
from attrs import define, field
from trio.abc import Listener, Stream

from nefia.base.clock import LogThrottle
from nefia.base.errors import NefiaError
from nefia.base.fairness import YieldBudget
from nefia.base.streams import HandshakeLimiter, remote_ip, remote_name, tls_failure
from nefia.net import public_addresses
from nefia.net.bypass import DATAGRAM_MESSAGES
from nefia.net.callee import Callee
from nefia.net.channel import (
    MAX_FRAME_BYTES,
    MAX_HELLO_BYTES,
    TERM_BYTES,
    Channel,
    Disconnected,
    Frame,
    FrameKind,
    header,
    run_until_disconnected,
)
from nefia.net.datagram_keys import ReceivingKey, claimed_sender
from nefia.net.handshake import (
    CALLS,
    ONLY_WELCOME,
    RAFT,
    SNAPSHOT,
    Hello,
    Rejection,
    VersionMismatch,
    Welcome,
    check_hello,
    decode,
    differ,
    encode,
    welcome_of,
)
from nefia.net.interfaces import Level, MeshContext
from nefia.net.lane import WELCOME_AGAIN, Lane
from nefia.net.link import Link
from nefia.net.transfer import receive_snapshot
from nefia.net.trust import Trust
from nefia.raft.messages import (
    AppendReply,
    HeartbeatReply,
    InstallSnapshotReply,
    Message,
    PreVoteReply,
    VoteReply,
)
from nefia.state.codec import Malformed, decode_message

MAX_CALL_CONNECTIONS = 16
"""The limit on one peer's connections for calls."""
ANSWERS = (PreVoteReply, VoteReply, AppendReply, HeartbeatReply, InstallSnapshotReply)
MAX_STRANGERS = 64
"""The limit on all connections from strangers. Members are limited individually."""
MAX_UNFINISHED_BYTES = 16 << 20
"""The limit on all incomplete frames from strangers. Beyond it, the largest sender is dropped."""
MAX_INLINE_BYTES = 4 * 1024
"""A member's batch up to this size is always decoded at once, so that heartbeats never wait."""
MEMBER_ROUND_BYTES = 128 * 1024
"""The bytes of members' larger batches that are processed in one tick of the event loop."""
ROUND_BYTES = 16 * 1024
"""The bytes of strangers that are processed in one tick of the event loop."""
FRAME_COST_BYTES = 512
"""The size charged for a frame against `ROUND_BYTES`, besides its body."""
OVERDUE_PINGS = 1.25
"""After this many ping intervals without a ping, other data on a lane is answered by a pong."""


@define(eq=False)
class Inbound:
    """An accepted connection that has completed its handshake."""

    hello: Hello
    channel: Channel
    busy: bool = False
    """True while a batch is being processed. Silence is then not the peer's fault."""
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    ponged_at: float = -math.inf
    ping_due: trio.CancelScope | None = None
    """Its deadline moves with each pong, so that an idle lane needs no timer of its own."""
    key: ReceivingKey | None = None
    """The key that a control lane has brought for its peer's datagrams."""
    inherited_key: ReceivingKey | None = None
    """The key of the connection that this one has replaced. The peer signs with it until it knows
    that `key` has arrived."""

    @property
    def peer(self) -> str:
        return self.hello.node_id


@define
class BadFrameCounter:
    """Counts the connections closed for malformed input, and keeps the `last` reason."""

    connections: int = 0
    last: str = ""


class _Refused(Exception):
    """The handshake was refused, and the other side has been told why."""


class Acceptor:
    """Serves incoming connections. `links` is the mesh's own mapping, which the mesh updates."""

    def __init__(self, context: MeshContext, links: Mapping[str, Link], callee: Callee) -> None:
        self.leaving = False
        self.garbage = BadFrameCounter()
        self._context = context
        self._links = links
        self._callee = callee
        self._handshakes = HandshakeLimiter()
        self._member_budget = YieldBudget(MEMBER_ROUND_BYTES, sleeps=False)
        self._stranger_budget = YieldBudget(ROUND_BYTES)
        self._inbound: list[Inbound] = []
        self._control_lanes: dict[str, Inbound] = {}
        """Each peer's newest control lane. Its keys end with it."""
        self._purposes = {
            RAFT: self._serve_lane,
            CALLS: self._serve_calls,
            SNAPSHOT: self._receive_snapshot,
        }
        self._log_throttle = LogThrottle(context.clock)

    async def run(self, listeners: Sequence[Listener[Stream]]) -> None:
        if listeners:
            await trio.serve_listeners(self._handle, list(listeners))
        await trio.sleep_forever()  # A node without a cluster section has no listener.

    def lanes_of(self, peer: str) -> list[Inbound]:
        """Return the open lanes that `peer` has dialled."""
        return [i for i in self._inbound if i.peer == peer and i.hello.purpose == RAFT]

    @property
    def channels(self) -> list[Channel]:
        """The channels of all lanes that other nodes have dialled."""
        return [i.channel for i in self._inbound if i.hello.purpose == RAFT]

    def disconnect_untrusted(self, trust: Trust) -> None:
        """Close the connections that `trust` refuses."""
        for inbound in self._inbound:
            if trust.refuse(inbound.peer, inbound.channel.certificate):
                inbound.scope.cancel()

    def disconnect(self, peer: str, incarnation: str) -> None:
        """Close the connections that this process of `peer` has dialled."""
        for inbound in self._inbound:
            if (inbound.peer, inbound.hello.incarnation) == (peer, incarnation):
                inbound.scope.cancel()

    async def _handle(self, stream: Stream) -> None:
        """Serve one connection to its end. No fault of the other side escapes as an exception."""
        clock = self._context.clock
        remote = remote_name(stream)
        channel = Channel(stream, clock, MAX_HELLO_BYTES)
        deadline = clock.now() + self._context.transport_timeout_seconds
        try:
            with clock.deadline_scope(deadline) as scope:
                inbound = await self._admit(channel, remote, _ip_of(stream), scope)
            if scope.cancelled_caught:
                raise Disconnected("the handshake timed out, or too many others were pending")
            if inbound is not None:
                await self._serve(inbound)
        except _Refused as refused:
            self._report("warning", "peer_refused", remote, str(refused))
        except Malformed as garbage:
            self._count_garbage(remote, garbage)
        except Disconnected as end:
            if tls_failure(end):
                self._report("warning", "tls_refused", remote, str(end))
            else:
                self._report("info", "connection_ended", remote, str(end))
        finally:
            await channel.close()

    def _count_garbage(self, remote: str, garbage: Malformed) -> None:
        self.garbage = BadFrameCounter(self.garbage.connections + 1, str(garbage))
        self._report("warning", "garbage", remote, str(garbage))

    def _report(self, level: Level, event: str, remote: str, reason: str) -> None:
        if self._log_throttle.should_log(reason):
            self._context.events.report(level, event, remote=remote, reason=reason)

    # Admission.

    async def _admit(
        self, channel: Channel, remote: str, ip: str, scope: trio.CancelScope
    ) -> Inbound | None:
        """Run the handshake. Return None for a probe, which needs nothing further."""
        with self._handshakes.entering(scope):
            hello = await self._handshake(channel, remote, ip)
        channel.set_limit(MAX_FRAME_BYTES)
        return None if hello.purpose in ONLY_WELCOME else Inbound(hello, channel)

    async def _handshake(self, channel: Channel, remote: str, ip: str) -> Hello:
        """Read the hello and answer it. Raises `_Refused` after sending a rejection."""
        frame = await channel.receive_one()
        trust = self._context.trust()
        if locked := trust.refuse_key(channel.certificate):
            await self._refuse(channel, locked)  # before the hello is even decoded
        try:
            hello = decode(frame.body)
        except VersionMismatch as error:
            await self._refuse(channel, Rejection("newer_format", str(error)))
        if not isinstance(hello, Hello):
            raise Malformed("a handshake that begins with an answer")
        if not self._context.public_addresses.allows(ip):
            why = public_addresses.refusal(ip, self._context.local().node_id)
            await self._refuse(channel, Rejection("public_address", why))
        if nameless := trust.refuse_name(hello.node_id, channel.certificate):
            await self._refuse(channel, nameless)
        if hello.cluster_id not in ("", self._context.local().cluster_id) and hello.address:
            self._context.events.on_other_cluster(hello.node_id, hello.address)
        if refusal := await self._clone_refusal(hello, remote) or self._refusal(hello):
            await self._refuse(channel, refusal)
        try:
            welcome = await self._welcome(hello)
        except NefiaError as error:
            await self._refuse(channel, Rejection(error.code, error.message))
        await channel.send(FrameKind.HANDSHAKE, encode(welcome))
        return hello

    async def _refuse(self, channel: Channel, refusal: Rejection) -> NoReturn:
        await channel.send(FrameKind.HANDSHAKE, encode(refusal))
        raise _Refused(refusal.message)

    async def _clone_refusal(self, hello: Hello, remote: str) -> Rejection | None:
        link = self._links.get(hello.node_id)
        if link is None or hello.purpose in ONLY_WELCOME:  # The check itself sends a probe.
            return None
        return await link.clone_refusal(hello, host=remote.rpartition(":")[0] or remote)

    def _refusal(self, hello: Hello) -> Rejection | None:
        """Return a rejection if the handshake's rules or this node's limits forbid the hello."""
        link = self._links.get(hello.node_id)
        refusal = check_hello(hello, self._context.local(), link.target.instance if link else "")
        if refusal is not None or hello.purpose in ONLY_WELCOME:
            return refusal
        me = self._context.local().node_id
        if link and link.too_old and link.too_old.incarnation == hello.incarnation:
            return Rejection("newer_format", link.too_old.message)
        if self.leaving:
            return Rejection("leaving", f"{me} is shutting down")
        open_count = sum(
            i.hello.purpose == CALLS
            and i.peer == hello.node_id
            # Connections for a single call count apart, so they cannot keep the shared one out.
            and bool(i.hello.lane) == bool(hello.lane)
            for i in self._inbound
        )
        if hello.purpose == CALLS and open_count >= MAX_CALL_CONNECTIONS:
            return Rejection(
                "busy", f"{me} is already answering {open_count} requests of {hello.node_id}"
            )
        strangers = len(self._strangers()) if self._is_stranger(hello.node_id) else 0
        if strangers >= MAX_STRANGERS:
            return Rejection("busy", f"{me} already has {strangers} connections from non-members")
        return None

    def _is_stranger(self, peer: str) -> bool:
        """Return whether `peer` is a non-member. Any node can become a guest, so guests count."""
        link = self._links.get(peer)
        return link is None or link.target.is_guest

    def _strangers(self) -> list[Inbound]:
        return [i for i in self._inbound if self._is_stranger(i.peer)]

    async def _welcome(self, hello: Hello) -> Welcome:
        """Build the welcome. A node without a cluster first joins the one that opens a lane.

        Raises NefiaError if it cannot join.
        """
        if hello.purpose == RAFT and not self._context.local().cluster_id:
            await self._context.events.adopt(hello.cluster_id, hello.lineage)
        view = self._context.events.view() if hello.purpose in ONLY_WELCOME else None
        return welcome_of(self._context.local(), view)

    # Established connections.

    async def _serve(self, inbound: Inbound) -> None:
        self._inbound.append(inbound)
        # `disconnect_untrusted` does not see a connection during its handshake.
        if late := self._context.trust().refuse(inbound.peer, inbound.channel.certificate):
            self._inbound.remove(inbound)
            raise Disconnected(late.message)
        if self._is_stranger(inbound.peer):
            inbound.channel.on_data = partial(self._bound_strangers, inbound.peer)
        if (inbound.hello.purpose, inbound.hello.lane) != (RAFT, Lane.CONTROL):
            inbound.channel.prepare_for_bulk()
        try:
            with inbound.scope:
                await self._purposes[inbound.hello.purpose](inbound)
        finally:
            self._inbound.remove(inbound)

    async def _receive_snapshot(self, inbound: Inbound) -> None:
        """Receive a snapshot. There is only one leader, so a new transfer cancels an old one.

        However, a node without a link, such as a removed one, cannot cancel a peer's transfer. If
        it is a leader that this node does not know yet, it offers its snapshot again later.
        """
        others = [i for i in self._inbound if i is not inbound and i.hello.purpose == SNAPSHOT]
        if inbound.peer not in self._links and any(i.peer in self._links for i in others):
            raise Disconnected("a peer is already sending a snapshot")
        for other in others:
            other.scope.cancel()
        accept = partial(self._context.events.accept_snapshot, inbound.peer)
        await receive_snapshot(self._context, inbound.channel, accept)

    async def _serve_calls(self, inbound: Inbound) -> None:
        await self._callee.serve(inbound.hello, inbound.channel, inbound.scope)

    async def _serve_lane(self, inbound: Inbound) -> None:
        """Serve a lane until it ends. A new connection for the same lane replaces the old one."""
        if inbound.hello.lane == Lane.CONTROL:
            self._inherit_key(inbound)
            self._control_lanes[inbound.peer] = inbound
        for other in self.lanes_of(inbound.peer):
            if other is not inbound and other.hello.lane == inbound.hello.lane:
                other.scope.cancel()
        if link := self._links.get(inbound.peer):
            link.opened(inbound, inbound.hello.incarnation)
            link.announced = inbound.hello.address
            link.kick()
            link.shows(inbound.channel.certificate)
            link.heard(inbound.hello.instance_id, 0)
        else:
            self._context.events.on_stranger(inbound.peer, inbound.hello.address)
        try:
            end = await run_until_disconnected(
                inbound.channel.write_loop,
                partial(self._read, inbound),
                partial(self._watch, inbound),
            )
        finally:
            if self._control_lanes.get(inbound.peer) is inbound:
                del self._control_lanes[inbound.peer]
            if link := self._links.get(inbound.peer):
                link.ended(inbound)
        if isinstance(end, Malformed):
            raise Malformed(str(end))  # Raising `end` itself would make a reference cycle.

    async def _read(self, inbound: Inbound) -> None:
        me = self._context.local().node_id
        while True:
            frames = await inbound.channel.receive()
            inbound.busy = True
            size_bytes = sum([len(frame.body) for frame in frames])
            if self._is_stranger(inbound.peer):
                await self._stranger_budget.spend(size_bytes + FRAME_COST_BYTES * len(frames))
            elif size_bytes > MAX_INLINE_BYTES:
                await self._member_budget.spend(size_bytes)
            messages = [
                _message(f.body, inbound.peer, me) for f in frames if f.kind is FrameKind.MESSAGE
            ]
            term = max([message.term for message in messages], default=None)
            if not self._answers_count(inbound):
                messages = [m for m in messages if not isinstance(m, ANSWERS)]
            if messages:
                if inbound.peer not in self._links:  # The link may have been dropped meanwhile.
                    self._context.events.on_stranger(inbound.peer, inbound.hello.address)
                await self._context.events.receive(messages)
            if term is not None:
                self._exchange_terms(inbound, term)
            inbound.busy = False
            if len(frames) > len(messages):
                self._handle_others(inbound, frames)
            del frames, messages  # An idle lane must not keep them alive.

    def _exchange_terms(self, inbound: Inbound, term: int) -> None:
        """Report the peer's term, and tell it this node's if that is later.

        Raft's own refusal travels on a lane of this node, which may be down or backing off for
        seconds after a pause of the peer. The lane that brought the message is known to work.
        """
        if link := self._links.get(inbound.peer):
            link.heard(inbound.hello.instance_id, term)
        if term < self._context.events.term:
            self._pong(inbound)

    def _handle_others(self, inbound: Inbound, frames: Sequence[Frame]) -> None:
        """Handle the frames that are not messages. All pings of a batch get one answer."""
        pings: list[bytes] = []
        for frame in frames:
            match frame.kind:
                case FrameKind.MESSAGE:
                    pass
                case FrameKind.PING:
                    pings.append(frame.body)
                case FrameKind.NOTE:
                    self._context.events.on_note(inbound.peer, frame.body)
                case FrameKind.GOODBYE:
                    if link := self._links.get(inbound.peer):
                        link.liveness.goodbye(inbound)
                case FrameKind.KEY if inbound.hello.lane == Lane.CONTROL and inbound.key is None:
                    inbound.key = ReceivingKey(frame.body)
                    if inbound.inherited_key is not None:
                        self._context.events.on_lane_replaced(inbound.peer)
                case _:
                    raise Malformed(f"a {frame.kind.name} frame on a lane of {inbound.peer}")
        if pings:
            if link := self._links.get(inbound.peer):
                link.heard(inbound.hello.instance_id, 0)
            self._pong(inbound, with_welcome=WELCOME_AGAIN in pings)

    def _pong(self, inbound: Inbound, *, with_welcome: bool = False) -> None:
        context = self._context
        if with_welcome:
            welcome = welcome_of(context.local(), None)
            inbound.channel.post(FrameKind.HANDSHAKE, encode(welcome))
        else:
            inbound.channel.post(FrameKind.PONG, context.events.term.to_bytes(TERM_BYTES))
        inbound.ponged_at = context.clock.now()
        if inbound.ping_due is not None:
            due = inbound.ponged_at + OVERDUE_PINGS * context.ping_seconds
            context.clock.move_deadline(inbound.ping_due, due)

    def _bound_strangers(self, sender: str) -> None:
        """Limit incomplete frames. A sender that never finishes them could exhaust the memory."""
        if not self._is_stranger(sender):
            return  # To a node that has just joined, the leader was a stranger.
        strangers = self._strangers()
        if sum(i.channel.unfinished_bytes for i in strangers) > MAX_UNFINISHED_BYTES:
            largest = max(strangers, key=lambda i: i.channel.unfinished_bytes)
            reason = f"strangers have sent {MAX_UNFINISHED_BYTES} bytes of unfinished frames"
            self._report("warning", "stranger_cut", largest.peer, reason)
            largest.scope.cancel()

    def _answers_count(self, inbound: Inbound) -> bool:
        """Return whether the peer has the data directory that the configuration records for it.

        Another data directory lacks the promises of the recorded member, so its votes and
        acknowledgements must not count as that member's.
        """
        link = self._links.get(inbound.peer)
        return link is None or not differ(link.target.instance, inbound.hello.instance_id)

    async def _watch(self, inbound: Inbound) -> None:
        """Send pongs while the pings are held up, and close the lane when it falls silent.

        A ping waits behind a large frame, and nothing is read while a batch is being processed.
        Neither a slow network nor a slow disk on this node must make the peer reconnect.
        """
        context = self._context
        clock = self._context.clock
        inbound.ponged_at = clock.now()  # The welcome counts as the first pong.
        while True:
            due = clock.now() + OVERDUE_PINGS * context.ping_seconds
            with clock.deadline_scope(due) as inbound.ping_due:
                await trio.sleep_forever()
            if inbound.busy or inbound.channel.heard_at > inbound.ponged_at:
                self._pong(inbound)
            elif clock.now() - inbound.ponged_at >= context.transport_timeout_seconds:
                raise Disconnected("nothing heard within the transport timeout")

    # Datagrams.

    def _inherit_key(self, inbound: Inbound) -> None:
        """Let a redialled control lane accept its predecessor's datagram key for a short while."""
        old = self._control_lanes.get(inbound.peer)
        if (
            old is None
            or old.scope.cancel_called
            or old.hello.incarnation != inbound.hello.incarnation
        ):
            return
        if key := old.key or old.inherited_key:
            due = self._context.clock.now() + self._context.attempt_seconds
            inbound.inherited_key = key
            key.expires_at = min(key.expires_at, due)

    async def receive_datagram(self, data: bytes) -> bool:
        """Process `data` as if it had come on its sender's control lane. See `Mesh`."""
        peer = claimed_sender(data)
        inbound = self._control_lanes.get(peer)
        link = self._links.get(peer)
        if inbound is None or link is None or link.target.is_guest:
            return False
        # A process that is reported as lost must not be heard again, or it would stop the election.
        if inbound.scope.cancel_called or not link.liveness.is_current(inbound):
            return False
        now = self._context.clock.now()
        keys = filter(None, (inbound.key, inbound.inherited_key))
        datagram = next(filter(None, (key.verify(data, now) for key in keys)), None)
        if datagram is None:
            return False
        try:
            link.bypass.received(datagram)
            if datagram.kind == FrameKind.MESSAGE:
                me = self._context.local().node_id
                await self._deliver(inbound, _message(datagram.body, peer, me))
            elif datagram.kind == FrameKind.NOTE:
                self._context.events.on_note(peer, datagram.body)
        except Malformed as garbage:
            self._count_garbage(peer, garbage)
            inbound.scope.cancel()
        return True

    async def _deliver(self, inbound: Inbound, message: Message) -> None:
        if type(message) not in DATAGRAM_MESSAGES:
            raise Malformed(f"{type(message).__name__} in a datagram of {inbound.peer}")
        if self._answers_count(inbound) or not isinstance(message, ANSWERS):
            await self._context.events.receive([message])
        self._exchange_terms(inbound, message.term)


def _ip_of(stream: Stream) -> str:
    """A connection that was reset has no address, but its hello could still be read."""
    try:
        return remote_ip(stream)
    except OSError as error:
        raise Disconnected(str(error.strerror)) from error


def plaintext(refusal: Rejection) -> bytes:
    """Encode `refusal` as a frame for a node that does not speak TLS."""
    body = encode(refusal)
    return header(FrameKind.HANDSHAKE, body) + body


def _message(body: bytes, peer: str, me: str) -> Message:
    message = decode_message(body)
    if message.sender != peer:
        raise Malformed(f"a message in the name of {message.sender} from {peer}")
    if message.recipient != me:
        raise Malformed(f"a message of {peer} for {message.recipient}")
    return message
