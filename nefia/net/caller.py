"""The calling side of a connection for calls. It is dialled for the first call, and then stays.

The calls on a connection are a *session*, which ends when either side closes it. A connection that
only falls silent is replaced instead, and the session continues: the caller repeats its unanswered
requests, and the other side performs none twice (`callee`). That happens

* after a network outage (a *cut*), when `bypass` finds the connection in TCP's back-off; and
* when it stays silent while Raft's connections to the peer (the *lanes*) answer. A few lost packets
  do that too, but if the new connection fares no better, a large message has probably met an MTU
  black hole. The large ones then fail, and only the small ones are repeated.

An idle connection carries nothing, not even pings.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterator
from functools import partial
from itertools import count
from typing import Any, Protocol

import trio
from attrs import define, field

from nefia.base.errors import NefiaError, PeerUnreachable
from nefia.net.bypass import Bypass
from nefia.net.call import MAX_ERROR_BYTES, Call, UnknownCall, decode_error
from nefia.net.call_wire import (
    ALONE,
    MAX_CALLS,
    MAX_HELD_BYTES,
    OPENINGS,
    SMALL_BYTES,
    STANDING,
    Ending,
    Opening,
    Piece,
    Wire,
)
from nefia.net.channel import Channel, FrameKind, run_until_disconnected
from nefia.net.dialer import PeerBusy, hello_to, reach
from nefia.net.handshake import CALLS
from nefia.net.interfaces import MeshContext, PeerTarget
from nefia.state.codec import Malformed

CHECK_SECONDS = 0.25
"""How often a connection with unanswered calls is checked."""
STALL_CHECKS = 4
"""The connection has stalled if this many checks found it silent while a lane answered."""
BLACK_HOLE_SECONDS = 5.0
"""A stall this soon after another is taken for an MTU black hole."""
_BLACK_HOLE = "large messages seem to be lost; suspect the MTU or the CPU"


class CallerOwner(Protocol):
    """What a caller needs of its `link.Link`, which documents these."""

    peer: str
    target: PeerTarget
    reached_at: str
    bypass: Bypass

    @property
    def heard_at(self) -> float: ...
    def ping(self) -> None: ...
    def explained(self, error: NefiaError, began: float) -> NefiaError: ...


@define(eq=False)
class Pending:
    """A call that has no result yet."""

    call: Call[Any, Any]
    request: bytes
    reply: Callable[[bytes | NefiaError], None]
    order: Hashable
    began: float
    seconds: float
    id: int = 0
    """Zero until the request is handed to a connection. From then on it may have arrived."""
    answer: bytearray = field(factory=bytearray)


class Caller:
    """Makes the calls to one peer while `run` runs. With `alone`, it is for a single call."""

    def __init__(self, link: CallerOwner, context: MeshContext, *, alone: bool = False) -> None:
        self.pinged_at: float | None = None
        """See `bypass.WatchedLane`. A dial counts as a ping."""
        self.redialled_at = -math.inf
        self._link = link
        self._context = context
        self._clock = context.clock
        self._alone = alone
        self._ids: Iterator[int] = count(1)
        self._lines: defaultdict[int, dict[Pending, None]] = defaultdict(dict)
        """The calls that wait for a connection or for their turn, as an ordered set for each
        `Call.number`."""
        self._begun: dict[int, Pending] = {}
        self._running = Counter[int]()
        self._answer_bytes = 0
        self._wire: Wire | None = None
        """None while the connection is being dialled or replaced."""
        self._connection = trio.CancelScope()
        self._wanted = trio.Event()
        self._alarm: trio.CancelScope | None = None
        self._check_at = self._expiry = math.inf
        self._sent_at = self._last_ping_at = -math.inf
        self._silent_checks = 0
        self._stalled_at = -math.inf
        self._drops_large = False
        """Whether the next `Opening` asks the peer not to resend its large answers."""
        self._has_ended = False

    @property
    def channel(self) -> Channel | None:
        return self._wire.channel if self._wire else None

    # Calls.

    def start(self, pending: Pending) -> None:
        """Make a call. Its `reply` is called once, perhaps before this returns."""
        if self._has_ended:
            pending.reply(PeerUnreachable(f"no address of {self._link.peer} is known"))
            return
        self._lines[pending.call.number][pending] = None
        self._begin_waiting(pending.call)
        self._wanted.set()
        self._set_alarm(pending.began, expiry=pending.began + pending.seconds)

    def cancel(self, pending: Pending) -> None:
        """Give a call up, without a reply. The peer hears of it at once."""
        if self._remove(pending) and self._wire and self._wire.finished:
            self._wire.flush()

    def _begin_waiting(self, call: Call[Any, Any]) -> None:
        line = self._lines[call.number]
        while line and self._wire and self._running[call.number] < call.max_running:
            pending = next(iter(line))
            del line[pending]
            pending.id = next(self._ids)
            self._begun[pending.id] = pending
            self._running[call.number] += 1
            assert len(self._begun) <= MAX_CALLS, "the declared calls exceed a session's limit"
            self._send(self._wire, pending)

    def _send(self, wire: Wire, pending: Pending) -> None:
        wire.send(pending.id, pending.call.number, pending.request, pending.order)
        self._sent_at = self._clock.now()

    def _remove(self, pending: Pending) -> bool:
        """Forget a call. Return False if it has ended already."""
        if not pending.id:
            line = self._lines[pending.call.number]
            was_waiting = pending in line
            line.pop(pending, None)
            return was_waiting
        if self._begun.pop(pending.id, None) is None:
            return False
        self._running[pending.call.number] -= 1
        self._answer_bytes -= len(pending.answer)
        if self._wire:
            self._wire.drop(pending.id, pending.order)
            self._wire.finished.append(pending.id)
            self._begin_waiting(pending.call)
        return True

    def _finish(self, pending: Pending, result: bytes | NefiaError) -> None:
        if self._remove(pending):
            pending.reply(result)

    def _lose(self, pending: Pending, why: object) -> None:
        self._finish(pending, pending.call.unanswered(self._link.peer, why))

    def _waiting(self) -> list[Pending]:
        return [pending for line in self._lines.values() for pending in line]

    @property
    def _is_idle(self) -> bool:
        return not (self._begun or any(self._lines.values()))

    def _fail_all(self, error: NefiaError) -> None:
        for pending in self._waiting():
            self._finish(pending, self._link.explained(error, pending.began))
        for pending in [*self._begun.values()]:
            self._lose(pending, error.message)

    # The connection.

    async def run(self) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch)
                while True:
                    while self._is_idle:
                        self._wanted = trio.Event()
                        await self._wanted.wait()
                    await self._run_session()
        finally:
            self._has_ended = True
            self._fail_all(PeerUnreachable(f"this node no longer connects to {self._link.peer}"))

    def redial(self) -> None:
        """Replace the connection, or close it if no call needs it. A dial starts over."""
        self.redialled_at = self._clock.now()
        self._wire = None
        self._connection.cancel()

    async def _run_session(self) -> None:
        channel = None
        session = 0
        try:
            while not self._is_idle:
                self._wire = None
                with trio.CancelScope() as self._connection:
                    # The old connection stays open so far, or the peer would end the session.
                    if (new := await self._dial()) is None:
                        continue
                    old = channel
                    channel = new
                    serial = next(self._context.serials)
                    if not self._begun:
                        session = serial
                    end = await self._serve(self._open(channel, serial, session), old)
                    self._wire = None
                    for pending in [*self._begun.values()]:
                        self._lose(pending, end)
                    return
        except NefiaError as error:
            self._fail_all(error)
        finally:
            self._wire = None
            self._silent_checks = 0
            self._set_pinged_at(None)
            if channel is not None:
                await channel.close()

    async def _dial(self) -> Channel | None:
        """Connect, or return None if nothing answers in time. Raises like `reach`."""
        link = self._link
        context = self._context
        lane = ALONE if self._alone else STANDING
        hello = hello_to(context.local(), CALLS, link.peer, link.target.instance, lane)
        self._set_pinged_at(self._clock.now())
        with self._clock.deadline_scope(self._clock.now() + context.attempt_seconds):
            return (await reach(context, link.reached_at, hello, math.inf))[0]
        return None

    def _open(self, channel: Channel, serial: int, session: int) -> Wire:
        self._wire = wire = Wire(channel)
        opening = Opening(serial, session, [*self._begun], self._drops_large)
        wire.post(FrameKind.REQUEST, OPENINGS.encode(opening))
        self._silent_checks = self._answer_bytes = 0
        self._drops_large = False
        self._set_pinged_at(None)
        self._set_alarm(self._clock.now())
        # The rare calls go first, since a burst of small ones can fill a large packet too.
        for pending in sorted(self._begun.values(), key=lambda each: each.call.max_running):
            pending.answer.clear()
            self._send(wire, pending)
        for line in [*self._lines.values()]:
            if line:
                self._begin_waiting(next(iter(line)).call)
        return wire

    async def _serve(self, wire: Wire, old: Channel | None) -> Exception:
        """Read answers until the connection ends, and return why it has."""

        async def close_old() -> None:
            if old is not None:
                try:
                    await self._clock.sleep_until(self._clock.now() + self._context.attempt_seconds)
                finally:
                    await old.close()

        read = partial(self._read, wire)
        return await run_until_disconnected(
            wire.channel.write_loop, wire.until_failed, read, close_old
        )

    async def _read(self, wire: Wire) -> None:
        while True:
            frames = await wire.channel.receive()
            for frame in frames:
                if wire is not self._wire:
                    return
                if frame.kind is not FrameKind.PONG:
                    self._take(wire.take(frame))
            self._silent_checks = 0
            self._set_pinged_at(None)
            del frames

    def _take(self, piece: Piece) -> None:
        if (pending := self._begun.get(piece.id)) is None:
            return
        most_bytes = MAX_ERROR_BYTES if piece.tag else pending.call.max_answer_bytes
        if len(pending.answer) + len(piece.data) + piece.left_bytes > most_bytes:
            raise Malformed(f"an answer of more than {most_bytes} bytes")
        data = piece.data
        if piece.left_bytes or pending.answer:
            pending.answer += data
            self._answer_bytes += len(data)
            if self._answer_bytes > MAX_HELD_BYTES:
                raise Malformed(f"more than {MAX_HELD_BYTES} bytes of unfinished answers")
            if piece.left_bytes:
                return
            data = bytes(pending.answer)
        match piece.tag:
            case Ending.ANSWER:
                self._finish(pending, data)
            case Ending.ERROR:
                self._finish(pending, decode_error(data))
            case Ending.UNKNOWN_CALL:
                self._finish(pending, UnknownCall(self._link.peer))
            case Ending.BLACK_HOLE:
                self._lose(pending, _BLACK_HOLE)
            case _:
                self._lose(pending, "it had no room for the answer")

    # Timeouts and silence.

    def ping(self) -> None:
        if self._wire:
            self._wire.post(FrameKind.PING)
            self._last_ping_at = self._clock.now()
            if self.pinged_at is None:
                self._set_pinged_at(self._last_ping_at)

    def _set_pinged_at(self, when: float | None) -> None:
        if when != self.pinged_at:
            self.pinged_at = when
            self._link.bypass.set_alarm()

    def _set_alarm(self, now: float, expiry: float = math.inf) -> None:
        if self._check_at == math.inf or expiry < self._expiry:
            self._check_at = min(self._check_at, now + CHECK_SECONDS)
            self._expiry = min(self._expiry, expiry)
            if self._alarm is not None:
                self._clock.move_deadline(self._alarm, min(self._check_at, self._expiry))

    async def _watch(self) -> None:
        while True:
            with self._clock.deadline_scope(min(self._check_at, self._expiry)) as self._alarm:
                await trio.sleep_forever()
            self._alarm = None
            now = self._clock.now()
            if self._expiry <= now:
                self._expire(now)
            if self._check_at <= now:
                self._check_at = math.inf if self._is_idle else now + CHECK_SECONDS
                self._check(now)

    def _expire(self, now: float) -> None:
        link = self._link
        # Waiting calls expire first, so that the end of an earlier call does not begin them.
        for pending in [*self._waiting(), *self._begun.values()]:
            if pending.began + pending.seconds > now:
                continue
            if pending.id:
                self._lose(pending, f"no answer within {pending.seconds:g} s")
            elif self._wire:
                self._finish(pending, PeerBusy(link.peer))
            else:
                why = f"{link.reached_at} did not answer within {pending.seconds:.1f} s"
                self._finish(pending, link.explained(PeerUnreachable(why), pending.began))
        left = (*self._waiting(), *self._begun.values())
        self._expiry = min((each.began + each.seconds for each in left), default=math.inf)
        if self._wire and self._wire.finished:
            self._wire.flush()

    def _check(self, now: float) -> None:
        if (wire := self._wire) is None:
            return
        if wire.finished:
            wire.flush()
        if self._is_idle:
            # A connection that is not known to work would leave the next call's outcome open.
            if not self._context.keeps_calls_open or self.pinged_at is not None:
                self.redial()
        elif self.pinged_at is not None and not self._alone:
            self._count_silence(now)
        elif (
            self._sent_at >= wire.channel.heard_at
            or now - self._last_ping_at >= self._context.ping_seconds
        ):
            self.ping()

    def _count_silence(self, now: float) -> None:
        assert self.pinged_at is not None
        self._link.ping()
        if self._link.heard_at >= max(self.pinged_at, now - CHECK_SECONDS):
            self._silent_checks += 1
        if self._silent_checks >= STALL_CHECKS:
            self._drops_large = now - self._stalled_at < BLACK_HOLE_SECONDS
            self._stalled_at = now
            self.redial()
            self._context.events.on_connect_failed()
            for pending in [*self._begun.values()]:
                if self._drops_large and len(pending.request) > SMALL_BYTES:
                    self._lose(pending, _BLACK_HOLE)
