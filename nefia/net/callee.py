"""The answering side of calls: the handlers, the limits for each member, and the sessions.

All calls from one member share a *standing* connection. Their *session* outlives that connection if
the caller replaces it. The session remembers each call until its caller has finished with it. So a
request that is repeated on a new connection (`caller`) is not performed again, and an answer that
was lost is sent again.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextvars import copy_context
from functools import partial
from typing import Any, TypeAlias

import trio
from attrs import define, field

from nefia.base.errors import NefiaError, NotMember, Overloaded, Permission
from nefia.base.fairness import YieldBudget
from nefia.net.call import Call, Reply, UnknownCall, encode_error
from nefia.net.call_wire import (
    MAX_CALLS,
    MAX_HELD_BYTES,
    OPENINGS,
    SMALL_BYTES,
    STANDING,
    Ending,
    Piece,
    Wire,
)
from nefia.net.channel import Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.handshake import Hello
from nefia.net.interfaces import MeshContext
from nefia.net.link import Link
from nefia.state.codec import Malformed

ROUND_BYTES = 32 * 1024
"""The bytes of requests that are processed in one tick of the event loop."""
FRAME_COST_BYTES = 1024
"""The size charged for a frame against `ROUND_BYTES`, besides its body."""
BUSY_SECONDS = 0.1
"""While requests wait for their turn, a pong this often shows that they are not lost."""
MAX_STRANGER_CALLS = 64
"""The most refusals that a session keeps for a node that is no member."""
SLACK = 4 / 3
"""A member may exceed `Call.max_running` by this factor, since calls that it gave up may run on."""

Handler: TypeAlias = Callable[[str, Any, Reply[Any]], Callable[[], Awaitable[None]] | None]
"""Performs a request and calls the reply: at once, later, or in the task that it returns."""


@define(eq=False)
class _Asked:
    """A call in a session."""

    call: Call[Any, Any] | None = None
    """Set while the call counts as running."""
    request: bytearray | None = None
    """Set while its pieces arrive."""
    held_bytes: int = 0
    answer: tuple[Ending, bytes] | None = None
    scope: trio.CancelScope | None = None


@define(eq=False)
class _Session:
    peer: str
    name: tuple[str, int]
    """The random id of the caller's process (its incarnation), and `Opening.session`."""
    serial: int
    wire: Wire
    calls: dict[int, _Asked] = field(factory=dict)


class Callee:
    """Serves the calls of all members. `links` is the mesh's own mapping."""

    def __init__(self, context: MeshContext, links: Mapping[str, Link]) -> None:
        self.handlers: dict[int, tuple[Call[Any, Any], Handler]] = {}
        self.nursery: trio.Nursery
        """Runs the handlers, which outlive a connection. The mesh sets it."""
        self._budget = YieldBudget(ROUND_BYTES)
        self._context = context
        self._links = links
        self._standing: dict[str, _Session] = {}
        self._running = Counter[tuple[str, int]]()
        self._held_bytes = Counter[str]()

    def _is_member(self, peer: str) -> bool:
        return peer in self._links and not self._links[peer].target.is_guest

    def _admitted(self, peer: str, number: int, size_bytes: int) -> Call[Any, Any]:
        """Return the call if `peer` may make it now. Raises NefiaError and Malformed.

        A certificate outlives its node's membership, so it must not be enough to make a call.
        """
        me = self._context.local
        if not self._is_member(peer):
            raise NotMember(f"{peer} is not a member of this cluster, so its request is refused")
        if number not in self.handlers:
            raise UnknownCall(me().node_id)
        call, _ = self.handlers[number]
        if size_bytes > call.max_bytes:
            raise Malformed(f"a request of {size_bytes} bytes; {call.max_bytes} are allowed")
        if not (call.witness_may_ask or self._links[peer].gets_files):
            raise Permission(
                f"{peer} is not known to run services, and a witness may not send this request"
            )
        running = self._running[peer, number]
        is_full = size_bytes > SMALL_BYTES and self._held_bytes[peer] + size_bytes > MAX_HELD_BYTES
        if is_full or running >= math.ceil(SLACK * call.max_running):
            raise Overloaded(f"{me().node_id} is already answering {running} requests of {peer}")
        return call

    def _perform(
        self, peer: str, number: int, request: bytes, reply: Reply[bytes]
    ) -> Callable[[], Awaitable[None]] | None:
        """Act as a `Handler` for an admitted request, on encoded values. Raises Malformed."""
        call, handler = self.handlers[number]

        def encoded(result: Any) -> None:
            if not isinstance(result, NefiaError):
                result = call.answer.encode(result)
                if len(result) > call.max_answer_bytes:
                    why = (
                        f"it has {len(result)} bytes, more than the {call.max_answer_bytes} allowed"
                    )
                    result = call.unanswered(self._context.local().node_id, why)
            reply(result)

        # A handler may set the caller, which must not last until the next request.
        return copy_context().run(handler, peer, call.request.decode(request), encoded)

    # Connections.

    async def serve(self, hello: Hello, channel: Channel, evicted: trio.CancelScope) -> None:
        """Serve a connection until it ends. Raises Disconnected and Malformed.

        Cancelling `evicted` also cancels the calls that would otherwise run on.
        """
        wire = Wire(channel)
        session = await self._open(hello, wire)
        try:
            end = await run_until_disconnected(
                channel.write_loop,
                wire.until_failed,
                partial(self._read, session, wire),
                partial(self._watch, session, wire),
            )
        finally:
            if session.wire is wire:
                self._end(session, cancels_all=evicted.cancel_called)
        if isinstance(end, Malformed):
            raise Malformed(str(end))  # Raising `end` itself would make a reference cycle.

    async def _first_request(self, channel: Channel) -> bytes:
        clock = self._context.clock
        with clock.deadline_scope(clock.now() + self._context.transport_timeout_seconds) as scope:
            frame = await channel.receive_one()
        if scope.cancelled_caught:
            raise Disconnected("no request came")
        if frame.kind is not FrameKind.REQUEST:
            raise Malformed(f"a {frame.kind.name} frame in place of a request")
        return frame.body

    async def _open(self, hello: Hello, wire: Wire) -> _Session:
        """Read the caller's opening, and return the session that it begins or continues."""
        peer = hello.node_id
        opening = OPENINGS.decode(await self._first_request(wire.channel))
        new = _Session(peer, (hello.incarnation, opening.session), opening.serial, wire)
        if hello.lane != STANDING:
            return new
        old = self._standing.get(peer)
        if old and old.name[0] == hello.incarnation and old.serial >= opening.serial:
            raise Disconnected("a newer connection has replaced this one")
        if old:
            old.wire.fail("replaced")
            if old.name == new.name:
                old.serial = opening.serial
                old.wire = wire
                self._resume(old, {*opening.begun}, drops_large=opening.drops_large)
                return old
            self._end(old)
        if opening.session != opening.serial:  # Its requests may have been performed.
            raise Disconnected("it continues calls that have ended")
        self._standing[peer] = new
        return new

    def _resume(self, session: _Session, begun: set[int], *, drops_large: bool) -> None:
        """Resend the answers that the caller still awaits. Forget partly received requests."""
        for call_id, asked in [*session.calls.items()]:
            if call_id not in begun or asked.request is not None:
                self._forget(session, call_id)
            elif asked.answer is not None:
                if drops_large and len(asked.answer[1]) > SMALL_BYTES:
                    asked.answer = Ending.BLACK_HOLE, b""
                session.wire.send(call_id, *asked.answer, order=call_id)

    def _end(self, session: _Session, *, cancels_all: bool = False) -> None:
        if self._standing.get(session.peer) is session:
            del self._standing[session.peer]
        for call_id, asked in [*session.calls.items()]:
            if cancels_all and asked.scope:
                asked.scope.cancel()
            self._forget(session, call_id)

    async def _watch(self, session: _Session, wire: Wire) -> None:
        """Close a silent connection, unless it is a member's idle standing one."""
        clock = self._context.clock
        seconds = self._context.transport_timeout_seconds
        while True:
            due = wire.channel.heard_at + seconds
            await clock.sleep_until(due if due > clock.now() else clock.now() + seconds)
            is_standing = self._standing.get(session.peer) is session
            may_rest = is_standing and self._is_member(session.peer) and not session.calls
            if not may_rest and clock.now() >= wire.channel.heard_at + seconds:
                raise Disconnected("nothing heard within the transport timeout")

    async def _read(self, session: _Session, wire: Wire) -> None:
        clock = self._context.clock
        while True:
            frames = await wire.channel.receive()
            needs_pong = False
            shown_at = wire.channel.heard_at
            for frame in frames:
                if not self._budget.covers(FRAME_COST_BYTES + len(frame.body)):
                    await self._budget.renewed()
                    if clock.now() - shown_at > BUSY_SECONDS:
                        shown_at = clock.now()
                        wire.post(FrameKind.PONG)
                if wire.has_failed:
                    return
                if frame.kind is FrameKind.PING:
                    needs_pong = True
                else:
                    self._take(session, wire.take(frame))
            if needs_pong:
                wire.post(FrameKind.PONG)
            del frames

    # Calls.

    def _take(self, session: _Session, piece: Piece) -> None:
        for call_id in piece.finished:
            self._forget(session, call_id)
        if not piece.id:
            return
        asked = session.calls.get(piece.id) or self._admit(session, piece)
        if asked.request is None or asked.call is None:
            return  # It is refused, or repeated.
        asked.request += piece.data
        if len(asked.request) + piece.left_bytes != asked.held_bytes:
            raise Malformed("the pieces of a request do not add up")
        if piece.left_bytes:
            return
        request = bytes(asked.request)
        reply = partial(self._answer, session, piece.id, asked)
        if not self._is_member(session.peer):
            raise Disconnected("it has left the cluster while it sent a request")
        asked.request = None
        try:
            rest = self._perform(session.peer, asked.call.number, request, reply)
        except Malformed:
            self._release(session.peer, asked)
            raise
        if rest is not None:
            asked.scope = trio.CancelScope()
            self.nursery.start_soon(self._run, session.peer, asked, asked.scope, rest)

    def _admit(self, session: _Session, piece: Piece) -> _Asked:
        if len(session.calls) >= MAX_CALLS:
            raise Malformed(f"more than {MAX_CALLS} calls at a time")
        peer = session.peer
        size_bytes = len(piece.data) + piece.left_bytes
        asked = _Asked()
        session.calls[piece.id] = asked
        try:
            asked.call = self._admitted(peer, piece.tag, size_bytes)
        except NefiaError as error:
            self._answer(session, piece.id, asked, error)
            if isinstance(error, NotMember) and len(session.calls) > MAX_STRANGER_CALLS:
                raise Disconnected(error.message) from None
        else:
            asked.request = bytearray()
            self._running[peer, piece.tag] += 1
            self._hold(peer, asked, size_bytes)
        return asked

    async def _run(
        self, peer: str, asked: _Asked, scope: trio.CancelScope, rest: Callable[[], Awaitable[None]]
    ) -> None:
        with scope:
            await rest()
        if scope.cancelled_caught:
            self._release(peer, asked)

    def _answer(
        self, session: _Session, call_id: int, asked: _Asked, result: bytes | NefiaError
    ) -> None:
        self._release(session.peer, asked)
        if session.calls.get(call_id) is not asked:
            return
        if isinstance(result, UnknownCall):
            ending = Ending.UNKNOWN_CALL
            data = b""
        elif isinstance(result, NefiaError):
            ending = Ending.ERROR
            data = encode_error(result)
        else:
            ending = Ending.ANSWER
            data = result
        if len(data) > SMALL_BYTES and self._held_bytes[session.peer] + len(data) > MAX_HELD_BYTES:
            ending = Ending.UNREAD
            data = b""
        asked.answer = ending, data
        self._hold(session.peer, asked, len(data))
        session.wire.send(call_id, ending, data, order=call_id)

    def _forget(self, session: _Session, call_id: int) -> None:
        """Drop a call that its caller no longer waits for. Only a long poll is cancelled."""
        if (asked := session.calls.pop(call_id, None)) is None:
            return
        session.wire.drop(call_id, order=call_id)
        if asked.request is not None or asked.answer is not None:
            self._release(session.peer, asked)
        elif asked.scope and asked.call and asked.call.waits:
            asked.scope.cancel()

    def _release(self, peer: str, asked: _Asked) -> None:
        """Stop counting a call against the limits."""
        if asked.call is not None:
            self._running[peer, asked.call.number] -= 1
            asked.call = None
        self._hold(peer, asked, 0)

    def _hold(self, peer: str, asked: _Asked, size_bytes: int) -> None:
        """Set how many bytes a call counts against its member's `MAX_HELD_BYTES`."""
        self._held_bytes[peer] += size_bytes - asked.held_bytes
        asked.held_bytes = size_bytes
        if not self._held_bytes[peer]:  # Strangers have any number of names.
            del self._held_bytes[peer]
