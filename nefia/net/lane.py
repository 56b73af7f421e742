"""One outgoing connection for Raft messages, called a *lane*, and its reconnection.

A lane gets a new connection in three ways:

* It has ended, and is dialled again after a backoff. A *kick* cuts the backoff short.
* `redial` is called, as when TCP stays silent after a network outage. The old connection then stays
  until its replacement is up.
* `renewal` is set, because certificates or the peer's address have changed. The lane is closed
  first, and then dialled again.
"""

import math
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Protocol

import trio

from nefia.base.clock import tick
from nefia.base.errors import NefiaError
from nefia.net.bypass import Bypass
from nefia.net.channel import TERM_BYTES, Channel, Disconnected, FrameKind, run_until_disconnected
from nefia.net.congestion import LongestQueue
from nefia.net.datagram_keys import SendingKey
from nefia.net.dialer import PeerRefused, hello_to, reach
from nefia.net.handshake import RAFT, VersionMismatch, Welcome, decode
from nefia.net.interfaces import MeshContext, PeerTarget
from nefia.net.liveness import LivenessDetector
from nefia.net.repeats import RepeatFilter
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

WELCOME_AGAIN = b"welcome 1"
"""The body of a ping that asks for the welcome, which then comes as a handshake frame."""
SILENT_PINGS = 2.5
"""A lane is closed after this many ping intervals without an answer."""
HANDOVER_SECONDS = 0.5
"""How long a connection that has ended waits for a replacement that is being dialled. The peer
closes the old connection when it accepts the new one, and that news may arrive first."""


class Lane(IntEnum):
    """The purpose of a lane. With a smaller `max_pool`, the last lane carries the rest."""

    CONTROL = 0
    """Heartbeats, votes and replies. They are small and never wait behind anything large."""
    LOG = 1
    """Log entries."""


def lane_of(message: Message) -> Lane:
    return Lane.LOG if type(message) is AppendEntries and message.entries else Lane.CONTROL


class LaneOwner(Protocol):
    """What a lane needs of its `link.Link`, which documents these."""

    peer: str
    target: PeerTarget
    reached_at: str
    leaving: bool
    liveness: LivenessDetector
    bypass: Bypass
    queue: LongestQueue

    def address(self, failures: int) -> str: ...
    def attempt_failed(self, address: str, error: NefiaError) -> None: ...
    def opened(self, connection: object, incarnation: str) -> None: ...
    def ended(self, connection: object) -> None: ...
    def lane_up(self, welcome: Welcome, lane: int, round_trip_seconds: float) -> None: ...
    def lane_down(self, lane: int, end: Disconnected | Malformed) -> None: ...
    def heard(self, instance_id: str, term: int) -> None: ...
    def refreshed(self, welcome: Welcome, round_trip_seconds: float) -> None: ...


class _Silence(Disconnected):
    """This side has closed the connection, and the peer may not know that yet."""


class DialledLane:
    """One connection to the peer, redialled whenever it ends. `channel` is set while it is up."""

    def __init__(self, link: LaneOwner, context: MeshContext, number: int) -> None:
        self.channel: Channel | None = None
        self.kick = trio.Event()
        self.renewal = trio.Event()
        self.pinged_at: float | None = None
        """See `bypass.WatchedLane`."""
        self.redialled_at = -math.inf
        self._link = link
        self._context = context
        self._number = number
        self._failures = 0
        self._incarnation = ""
        self._asked_at: float | None = None
        """When this connection was asked for a welcome that has not come yet."""
        self._repeats = RepeatFilter(lambda: 0, context.clock)
        self._key: SendingKey | None = None
        """The key that `channel` has sent, until an answer shows that the peer has it."""
        self._dialling = trio.CancelScope()
        self._replacement_wanted = trio.Event()
        self._replacement_failed: trio.Event | None = None
        """The outcome of the latest dial for a replacement of `channel`, if there was one."""

    def send(self, message: Message) -> bool:
        """Queue `message`. Return False if the lane is down or full."""
        if self.channel is None:
            return False
        if not (type(message) is AppendEntries and message.entries):
            return self.channel.post(FrameKind.MESSAGE, MESSAGES.encode(message))
        if (needed := self._repeats.needed_part(message)) is None:
            return True
        if is_posted := self.channel.post(FrameKind.MESSAGE, MESSAGES.encode(needed)):
            self._repeats.note_sent(needed)
        return is_posted

    def ping(self) -> None:
        if self.channel and self.channel.post(FrameKind.PING) and self.pinged_at is None:
            self._set_pinged_at(self._context.clock.now())

    def _set_pinged_at(self, when: float | None) -> None:
        self.pinged_at = when
        self._link.bypass.set_alarm()

    def redial(self) -> None:
        """Redial at once. A connection that is up stays until its replacement is up too."""
        self.redialled_at = self._context.clock.now()
        self._dialling.cancel()  # Its SYN may be lost, which the kernel repeats after a second.
        self._replacement_wanted.set()
        self.kick.set()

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

    async def _dial(self, address: str) -> tuple[Channel, Welcome]:
        """Connect, and start over at each `redial`. Raises like `reach`."""
        link = self._link
        context = self._context
        hello = hello_to(context.local(), RAFT, link.peer, link.target.instance, lane=self._number)
        while True:
            deadline = context.clock.now() + context.attempt_seconds
            with trio.CancelScope() as self._dialling:
                return await reach(context, address, hello, deadline)

    async def _attempt(self) -> float | None:
        """Dial, and serve the lane. Return how long it was up, or None if the dial failed."""
        link = self._link
        context = self._context
        began = context.clock.now()
        address = link.address(self._failures)
        try:
            channel, welcome = await self._dial(address)
        except NefiaError as error:
            link.attempt_failed(address, error)
            if isinstance(error, PeerRefused) and not link.liveness.connected:
                self._failures = max(self._failures, GONE_DOUBLINGS)
            return None
        up_at = context.clock.now()
        link.reached_at = address
        if welcome.incarnation != self._incarnation:
            # The failures of the peer's last process must not delay noticing this one's end.
            self._incarnation = welcome.incarnation
            self._failures = 0
        # Set both at once, since `disconnect_untrusted` may run at the next checkpoint.
        self.renewal = trio.Event()
        try:
            self._take(channel, welcome)
            link.lane_up(welcome, self._number, up_at - began)
            while (end := await self._serve(channel, welcome)) is None:
                await channel.close()
                link.ended(channel)
                assert self.channel is not None
                channel = self.channel
        finally:
            newest = self.channel or channel
            self.channel = None
            try:
                await channel.close()
            finally:
                if newest is not channel:
                    await newest.close()
        if not isinstance(end, _Silence):
            self._set_pinged_at(None)
            if self._number == Lane.CONTROL:
                link.bypass.drop_key()
        link.lane_down(self._number, end)
        link.ended(channel)
        return context.clock.now() - up_at

    def _take(self, channel: Channel, welcome: Welcome) -> None:
        """Send on `channel` from now on."""
        me = self._context.local()
        self.channel = channel
        self._replacement_wanted = trio.Event()
        self._asked_at = self._key = None
        self._repeats = RepeatFilter(channel.undelivered_bytes, self._context.clock)
        if self._number == self._context.lane_count - 1:  # The last lane carries the entries.
            channel.prepare_for_bulk()
        self._set_pinged_at(None)
        if self._number == Lane.CONTROL:
            self._key = SendingKey(me.node_id)
            channel.post(FrameKind.KEY, self._key.secret)
        if self._link.leaving:
            channel.post(FrameKind.GOODBYE)
        self._link.opened(channel, welcome.incarnation)

    async def _serve(self, channel: Channel, welcome: Welcome) -> Disconnected | Malformed | None:
        """Serve one connection. Return why it has ended, or None if it was replaced."""
        clock = self._context.clock
        end = None
        self._replacement_failed = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._replace, nursery.cancel_scope)
            end = await run_until_disconnected(
                channel.write_loop,
                partial(self._read, channel, welcome),
                partial(self._ping, channel),
                self._until_renewal,
            )
            if self._replacement_failed is not None:
                with clock.deadline_scope(clock.now() + HANDOVER_SECONDS):
                    await self._replacement_failed.wait()
            nursery.cancel_scope.cancel()
        return end if self.channel is channel else None

    async def _replace(self, old: trio.CancelScope) -> None:
        """Dial a replacement when one is wanted, and then cancel the `old` connection."""
        link = self._link
        events = self._context.events
        while True:
            await self._replacement_wanted.wait()
            self._replacement_failed = trio.Event()
            with suppress(NefiaError):  # The old connection stays, and reports its own end.
                channel, welcome = await self._dial(link.reached_at)
                if welcome.incarnation == self._incarnation:
                    self._take(channel, welcome)
                    old.cancel()
                    events.report("info", "peer_redialled", peer=link.peer, lane=self._number)
                    return events.on_lane_replaced(link.peer)
                await channel.close()
            self._replacement_wanted = trio.Event()
            self._replacement_failed.set()

    async def _until_renewal(self) -> None:
        await self.renewal.wait()
        raise Disconnected("reconnecting, because certificates have changed or the peer has moved")

    async def _read(self, channel: Channel, welcome: Welcome) -> None:
        """Read the peer's few frames. Reading also detects the end of the connection."""
        while True:
            frames = await channel.receive()
            if channel is self.channel and frames[0].kind is not FrameKind.GOODBYE:
                self._answered(channel)
            for frame in frames:
                match frame.kind:
                    case FrameKind.PONG if len(frame.body) == TERM_BYTES:
                        self._link.heard(welcome.instance_id, int.from_bytes(frame.body))
                    case FrameKind.PONG:
                        pass
                    case FrameKind.GOODBYE:
                        self._link.liveness.goodbye(channel)
                    case FrameKind.HANDSHAKE if self._asked_at is not None:
                        seconds = self._context.clock.now() - self._asked_at
                        self._asked_at = None
                        self._link.refreshed(_welcome_in(frame.body, self._link.peer), seconds)
                    case _:
                        raise Malformed(f"a {frame.kind.name} frame on a lane that we dialled")

    def _answered(self, channel: Channel) -> None:
        """Note a sign of life. The first answer also shows that the peer has our datagram key."""
        bypass = self._link.bypass
        if self._key is not None:
            if path := channel.datagram_path():
                bypass.use(self._key, path)
            self._key = None
        if self._number == Lane.CONTROL and self.pinged_at is not None:
            bypass.measured(channel.heard_at - self.pinged_at)
            self._link.queue.note(channel.queue_seconds())
        self._set_pinged_at(None)

    async def _ping(self, channel: Channel) -> None:
        clock = self._context.clock
        period_seconds = self._context.ping_seconds
        while True:
            self.ping()
            await tick(clock, period_seconds)
            silent_seconds = clock.now() - channel.heard_at
            if silent_seconds > SILENT_PINGS * period_seconds:
                raise _Silence("it stopped answering")


def _welcome_in(body: bytes, peer: str) -> Welcome:
    """Decode a welcome that `peer` has repeated on a lane. Raises Malformed."""
    with suppress(VersionMismatch):
        if isinstance(welcome := decode(body), Welcome) and welcome.node_id == peer:
            return welcome
    raise Malformed(f"{peer} has sent an invalid handshake reply")
