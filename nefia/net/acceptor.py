"""The accepting side: who may come in, how many at a time, and what is heard from them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NoReturn

import trio
from attrs import define, field
from trio.abc import Listener, Stream

from nefia.base.clock import LogThrottle, sleep
from nefia.base.errors import NefiaError
from nefia.base.fairness import YieldBudget, turn
from nefia.base.streams import HandshakeLimiter, remote_name, tls_failure
from nefia.net.channel import (
    MAX_ASK_BYTES,
    MAX_FRAME_BYTES,
    MAX_HELLO_BYTES,
    Channel,
    Disconnected,
    Frame,
    FrameKind,
    header,
    run_until_disconnected,
)
from nefia.net.handshake import (
    ASK,
    ONLY_WELCOME,
    RAFT,
    SNAPSHOT,
    WAIT,
    Hello,
    Rejection,
    VersionMismatch,
    Welcome,
    check_hello,
    decode,
    differ,
    encode,
    welcome_for,
)
from nefia.net.interfaces import Level, MeshContext
from nefia.net.link import TICKS_PER_PING, Link
from nefia.net.transfer import receive_snapshot
from nefia.net.trust import Trust
from nefia.raft.messages import (
    AppendReply,
    InstallSnapshotReply,
    Message,
    PreVoteReply,
    VoteReply,
)
from nefia.state.codec import Malformed, decode_message

MAX_ASKS_PER_PEER = 16
MAX_WAITS_PER_PEER = 1024
"""Requests that wait for something to happen. They have room of their own, which costs little: who
waits must not keep anybody from having something changed."""
MAX_PER_PEER = {ASK: MAX_ASKS_PER_PEER, WAIT: MAX_WAITS_PER_PEER}
FRAME_LIMITS = {ASK: MAX_ASK_BYTES, WAIT: MAX_HELLO_BYTES}
ANSWERS = (PreVoteReply, VoteReply, AppendReply, InstallSnapshotReply)
MAX_STRANGERS = 64
"""Connections of nodes that are no members. Those of members are bounded per member."""
MAX_UNFINISHED_BYTES = 16 << 20
"""Of all frames together that strangers have begun. Beyond it the one with most of it is cut."""
MAX_INLINE_BYTES = 4 * 1024
"""Of a member's messages that are decoded as they come. Who brings more at once waits for a turn,
so that all else goes on between two of them."""
ROUND_BYTES = 16 * 1024
"""Of what all strangers say, and of all requests, in one round of the event loop."""
FRAME_COST_BYTES = 512
"""What a frame counts there besides its body."""


@define(eq=False)
class Inbound:
    """One connection that has introduced itself. `busy`: we are not reading, by our own choice."""

    hello: Hello
    channel: Channel
    busy: bool = False
    scope: trio.CancelScope = field(factory=trio.CancelScope)

    @property
    def peer(self) -> str:
        return self.hello.node_id


@define
class BadFrameCounter:
    """What was cut because of what came over it: how many connections, and `last` why."""

    connections: int = 0
    last: str = ""


class _Refused(Exception):
    """The other side has been told why."""


class Acceptor:
    """`links` are those of the present peers; `Mesh` owns and changes it."""

    def __init__(self, context: MeshContext, links: Mapping[str, Link]) -> None:
        self.leaving = False
        self.garbage = BadFrameCounter()
        self._context = context
        self._links = links
        self._handshakes = HandshakeLimiter()
        self._turns = trio.Semaphore(1)
        self._stranger_budget = YieldBudget(ROUND_BYTES)
        self._request_budget = YieldBudget(ROUND_BYTES)
        self._inbound: list[Inbound] = []
        self._purposes = {
            RAFT: self._serve_lane,
            ASK: self._answer,
            WAIT: self._answer_while_connected,
            SNAPSHOT: self._receive_snapshot,
        }
        self._log_throttle = LogThrottle(context.clock)

    async def run(self, listeners: Sequence[Listener[Stream]]) -> None:
        if listeners:
            await trio.serve_listeners(self._handle, list(listeners))
        await trio.sleep_forever()  # a node without a cluster listens nowhere

    def lanes_of(self, peer: str) -> list[Inbound]:
        """The lanes on which `peer` speaks to us now."""
        return [i for i in self._inbound if i.peer == peer and i.hello.purpose == RAFT]

    @property
    def channels(self) -> list[Channel]:
        """Those of all lanes that others have dialled."""
        return [i.channel for i in self._inbound if i.hello.purpose == RAFT]

    def disconnect_untrusted(self, trust: Trust) -> None:
        """End the connections of whom `trust` refuses by now."""
        for inbound in self._inbound:
            if trust.refuse(inbound.peer, inbound.channel.certificate):
                inbound.scope.cancel()

    async def _handle(self, stream: Stream) -> None:
        """One connection from its beginning to its end. No fault of the other side escapes."""
        clock = self._context.clock
        remote = remote_name(stream)
        channel = Channel(stream, clock, MAX_HELLO_BYTES)
        deadline = clock.now() + self._context.transport_timeout_seconds
        try:
            with clock.deadline_scope(deadline) as scope:
                inbound = await self._admit(channel, scope)
            if scope.cancelled_caught:
                raise Disconnected(
                    "the handshake was not finished in time, or too many others were waiting"
                )
            if inbound is not None:
                await self._serve(inbound)
        except _Refused as refused:
            self._report("warning", "peer_refused", remote, str(refused))
        except Malformed as garbage:
            self.garbage = BadFrameCounter(self.garbage.connections + 1, str(garbage))
            self._report("warning", "garbage", remote, str(garbage))
        except Disconnected as end:
            if tls_failure(end):
                self._report("warning", "tls_refused", remote, str(end))
            else:
                self._report("info", "connection_ended", remote, str(end))
        finally:
            await channel.close()

    def _report(self, level: Level, event: str, remote: str, reason: str) -> None:
        if self._log_throttle.worth_telling(reason):
            self._context.events.report(level, event, remote=remote, reason=reason)

    # Admission.

    async def _admit(self, channel: Channel, scope: trio.CancelScope) -> Inbound | None:
        """The handshake. None for an answered probe."""
        with self._handshakes.entering(scope):
            hello = await self._handshake(channel)
        channel.set_limit(FRAME_LIMITS.get(hello.purpose, MAX_FRAME_BYTES))
        return None if hello.purpose in ONLY_WELCOME else Inbound(hello, channel)

    async def _handshake(self, channel: Channel) -> Hello:
        """Hear the hello and answer it. Raises `_Refused` when the other side has been told so."""
        frame, trust = await channel.receive_one(), self._context.trust()
        if locked := trust.refuse_key(channel.certificate):
            await self._refuse(channel, locked)  # whatever it has said
        try:
            hello = decode(frame.body)
        except VersionMismatch as error:
            await self._refuse(channel, Rejection("newer_format", str(error)))
        if not isinstance(hello, Hello):
            raise Malformed("a handshake that begins with an answer")
        if nameless := trust.refuse_name(hello.node_id, channel.certificate):
            await self._refuse(channel, nameless)
        if hello.cluster_id not in ("", self._context.local().cluster_id) and hello.address:
            self._context.events.on_other_cluster(hello.node_id, hello.address)
        if refusal := self._refusal(hello):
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

    def _refusal(self, hello: Hello) -> Rejection | None:
        """Whether the handshake's rules or our own bounds forbid it."""
        link = self._links.get(hello.node_id)
        refusal = check_hello(hello, self._context.local(), link.target.instance if link else "")
        if refusal is not None or hello.purpose in ONLY_WELCOME:
            return refusal
        me = self._context.local().node_id
        if self.leaving:
            return Rejection("leaving", f"{me} is shutting down")
        open_count = sum(
            i.hello.purpose == hello.purpose and i.peer == hello.node_id for i in self._inbound
        )
        if open_count >= MAX_PER_PEER.get(hello.purpose, math.inf):
            return Rejection(
                "busy", f"{me} is answering {open_count} requests of {hello.node_id} already"
            )
        strangers = len(self._strangers()) if self._is_stranger(hello.node_id) else 0
        if strangers >= MAX_STRANGERS:
            return Rejection("busy", f"{me} hears {strangers} nodes that are not its peers already")
        return None

    def _is_stranger(self, peer: str) -> bool:
        """A guest too: anybody becomes one by naming an address."""
        link = self._links.get(peer)
        return link is None or link.target.is_guest

    def _strangers(self) -> list[Inbound]:
        return [i for i in self._inbound if self._is_stranger(i.peer)]

    async def _welcome(self, hello: Hello) -> Welcome:
        """Raises NefiaError if this node has no cluster and does not want that of the peer."""
        if hello.purpose == RAFT and not self._context.local().cluster_id:
            await self._context.events.adopt(hello.cluster_id, hello.lineage)
        view = self._context.events.view() if hello.purpose in ONLY_WELCOME else None
        return welcome_for(hello, self._context.local(), view)

    # What comes after.

    async def _serve(self, inbound: Inbound) -> None:
        self._inbound.append(inbound)
        # `cut` did not see it while it introduced itself.
        if late := self._context.trust().refuse(inbound.peer, inbound.channel.certificate):
            self._inbound.remove(inbound)
            raise Disconnected(late.message)
        if self._is_stranger(inbound.peer):
            inbound.channel.on_data = self._bound_strangers
        try:
            with inbound.scope:
                await self._purposes[inbound.hello.purpose](inbound)
        finally:
            self._inbound.remove(inbound)

    async def _receive_snapshot(self, inbound: Inbound) -> None:
        """A snapshot. There is one leader, so a new one ends an old one.

        But who is no peer, such as a removed node, does not end a peer's. Should it be a leader
        that is not known yet, it offers its own again when the other has ended.
        """
        others = [i for i in self._inbound if i is not inbound and i.hello.purpose == SNAPSHOT]
        if inbound.peer not in self._links and any(i.peer in self._links for i in others):
            raise Disconnected("a peer brings a snapshot already")
        for other in others:
            other.scope.cancel()
        accept = partial(self._context.events.accept_snapshot, inbound.peer)
        await receive_snapshot(self._context, inbound.channel, accept)

    async def _answer(self, inbound: Inbound) -> None:
        request = await self._request(inbound)
        answer = await self._context.events.answer(inbound.peer, request)
        await inbound.channel.send(FrameKind.ANSWER, answer)

    async def _answer_while_connected(self, inbound: Inbound) -> None:
        """Who has gone is given nothing: a task leased to it would be out of reach for long."""
        request = await self._request(inbound)

        async def answer() -> None:
            answer = await self._context.events.answer(inbound.peer, request)
            await inbound.channel.send(FrameKind.ANSWER, answer)
            raise Disconnected("answered")

        async def watch_for_close() -> None:
            frame = await inbound.channel.receive_one()
            raise Malformed(f"a {frame.kind.name} frame behind a request")

        end = await run_until_disconnected(answer, watch_for_close)
        if isinstance(end, Malformed):
            raise Malformed(str(end))  # `end` and this frame would hold each other

    async def _request(self, inbound: Inbound) -> bytes:
        clock = self._context.clock
        deadline = clock.now() + self._context.transport_timeout_seconds
        with clock.deadline_scope(deadline) as scope:
            frame = await inbound.channel.receive_one()
        if scope.cancelled_caught:
            raise Disconnected("no request came")
        if frame.kind is not FrameKind.REQUEST:
            raise Malformed(f"a {frame.kind.name} frame in place of a request")
        if not self._is_stranger(inbound.peer):  # whose request nobody looks at
            await self._request_budget.spend(FRAME_COST_BYTES + len(frame.body))
        return frame.body

    async def _serve_lane(self, inbound: Inbound) -> None:
        """A lane, until it ends. The peer has one connection a lane: a new one ends the old."""
        for other in self.lanes_of(inbound.peer):
            if other is not inbound and other.hello.lane == inbound.hello.lane:
                other.scope.cancel()
        if link := self._links.get(inbound.peer):
            link.opened(inbound, inbound.hello.incarnation)
            link.announced = inbound.hello.address
            link.kick()
        else:
            self._context.events.on_stranger(inbound.peer, inbound.hello.address)
        try:
            end = await run_until_disconnected(
                inbound.channel.write_loop,
                partial(self._read, inbound),
                partial(self._watch, inbound),
            )
        finally:
            if link := self._links.get(inbound.peer):
                link.ended(inbound)
        if isinstance(end, Malformed):
            raise Malformed(str(end))  # `end` and this frame would hold each other

    async def _read(self, inbound: Inbound) -> None:
        me = self._context.local().node_id
        while True:
            frames = await inbound.channel.receive()
            inbound.busy = True
            size_bytes = sum([len(frame.body) for frame in frames])
            if self._is_stranger(inbound.peer):
                await self._stranger_budget.spend(size_bytes + FRAME_COST_BYTES * len(frames))
            elif size_bytes > MAX_INLINE_BYTES:
                await turn(self._turns)
            messages = [
                _message(f, inbound.peer, me) for f in frames if f.kind is FrameKind.MESSAGE
            ]
            if not self._answers_count(inbound):
                messages = [m for m in messages if not isinstance(m, ANSWERS)]
            if messages:
                if inbound.peer not in self._links:  # given up, perhaps, while this lane lasted
                    self._context.events.on_stranger(inbound.peer, inbound.hello.address)
                await self._context.events.receive(messages)
            inbound.busy = False
            for frame in frames:
                match frame.kind:
                    case FrameKind.MESSAGE | FrameKind.PING:
                        pass
                    case FrameKind.GOODBYE:
                        if link := self._links.get(inbound.peer):
                            link.liveness.goodbye(inbound)
                    case _:
                        raise Malformed(f"a {frame.kind.name} frame on a lane of {inbound.peer}")
            del frames, frame, messages  # or a lane that falls silent would hold them

    def _bound_strangers(self) -> None:
        """A frame is kept until it is whole: who sends only beginnings could take all memory."""
        strangers = self._strangers()
        if sum(i.channel.unfinished_bytes for i in strangers) > MAX_UNFINISHED_BYTES:
            largest = max(strangers, key=lambda i: i.channel.unfinished_bytes)
            reason = f"strangers have sent {MAX_UNFINISHED_BYTES} bytes of unfinished frames"
            self._report("warning", "stranger_cut", largest.peer, reason)
            largest.scope.cancel()

    def _answers_count(self, inbound: Inbound) -> bool:
        """Whether this is the data directory that the configuration knows under the peer's name.

        Another one has forgotten, or never had, what its former self has promised: a vote or an
        acknowledgement of it must not be taken for one of the recorded member.
        """
        link = self._links.get(inbound.peer)
        return link is None or not differ(link.target.instance, inbound.hello.instance_id)

    async def _watch(self, inbound: Inbound) -> None:
        """Say that we hear the peer whenever we have; end the lane when it falls silent.

        While a batch is being handled nothing is read, which is no fault of the peer's: it is
        told that all is well, so that it does not dial anew because of a slow disk here.
        """
        clock, channel = self._context.clock, inbound.channel
        alive_at = clock.now()
        while True:
            await sleep(clock, self._context.ping_seconds / TICKS_PER_PING)
            if inbound.busy or channel.heard_at >= alive_at:
                alive_at = clock.now()
                channel.post(FrameKind.PONG)
            elif clock.now() - alive_at > self._context.transport_timeout_seconds:
                raise Disconnected("nothing heard within the transport timeout")


def plaintext(refusal: Rejection) -> bytes:
    """What a node that does not speak TLS understands as `refusal`."""
    body = encode(refusal)
    return header(FrameKind.HANDSHAKE, body) + body


def _message(frame: Frame, peer: str, me: str) -> Message:
    message = decode_message(frame.body)
    if message.sender != peer:
        raise Malformed(f"a message in the name of {message.sender} from {peer}")
    if message.recipient != me:
        raise Malformed(f"a message of {peer} for {message.recipient}")
    return message
