"""Accepts and serves the connections of beacons, within limits, and closes them at the end.

A *beacon* is a program that sends events to the Reactor over a WebSocket. Its token decides for
which hosts the connection may send. It is checked in the handshake, and again at each reload.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import structlog
import trio
from attrs import field, frozen
from trio.abc import Listener as StreamListener
from trio.abc import Stream
from trio_websocket import ConnectionClosed, WebSocketConnection, wrap_server_stream
from wsproto.utilities import ProtocolError

from nefia.base.clock import LogThrottle, NodeClock, sleep
from nefia.base.errors import Permission, first_of
from nefia.base.fairness import YieldBudget
from nefia.base.open_files import is_in_reserve
from nefia.base.streams import HandshakeLimiter
from nefia.config.parsing.reactor_files import Hosts
from nefia.config.schema.reactor import ReactorConfig
from nefia.services.reactor.auth import Authenticator
from nefia.services.reactor.events import MAX_EVENT_BYTES, SERVICE_RESTART, refused
from nefia.services.reactor.rate_limit import (
    FRAME_COST_BYTES,
    FRAMES_PER_EVENT,
    RateLimitedStream,
    TokenBucket,
)

HANDSHAKE_SECONDS = 10.0
MAX_MESSAGE_CHARACTERS = 4 * MAX_EVENT_BYTES
"""A message above the limit for events gets an error. Above this, the close code is 1009."""

ROUND_BYTES = 32 << 10
"""The bytes of frames and events, from all beacons, that one round of the event loop handles."""
MAX_IN_FLIGHT = 16
"""The most uncommitted events of one connection. Reading pauses at this limit."""
PING_SECONDS = 5.0
PONG_SECONDS = 5.0
"""How long a beacon may take to answer a ping."""
SEND_SECONDS = 5.0
"""How long a beacon may take to read an answer."""
DRAIN_SECONDS = 0.1
"""How long events in flight have to be answered when leadership ends."""
CLOSE_SECONDS = 1.0
"""How long a beacon has to answer a close."""


CONNECTION_ERRORS = (
    ConnectionClosed,
    ProtocolError,
    OSError,
    trio.BrokenResourceError,
    trio.BusyResourceError,
    trio.ClosedResourceError,
)
"""All exceptions that the other end, or fencing, can cause on a connection."""

Answer = Callable[[str | bytes], Awaitable[str]]
"""Returns the answer to a message."""
AnswerFor = Callable[[Hosts, str | bytes], Awaitable[str]]
"""An `Answer` that is also given the hosts for which the beacon may send."""

_log = structlog.get_logger()


@frozen
class _Admission:
    """What a beacon has shown in its handshake, and the hosts for which that lets it send."""

    address: str
    headers: Sequence[tuple[bytes, bytes]] = field(repr=False)
    hosts: Hosts


class Listener:
    """Serves beacons on the listening `sockets`."""

    def __init__(
        self,
        config: ReactorConfig,
        authenticator: Authenticator,
        clock: NodeClock,
        answer: AnswerFor,
        sockets: Sequence[StreamListener[Stream]] = (),
    ) -> None:
        self.config = config
        self.authenticator = authenticator
        self._clock = clock
        self._answer = answer
        self._sockets = sockets
        self._streams: set[Stream] = set()
        self._handshakes = HandshakeLimiter()
        self._budget = YieldBudget(ROUND_BYTES)
        self._beacons: dict[Beacon, _Admission] = {}
        self._connected: Counter[str] = Counter()
        """The number of connections from each IP address."""
        self._close_reason: str | None = None
        """Set once the listener is shutting down."""
        self._log_throttle = LogThrottle(clock)

    @property
    def connections(self) -> int:
        return len(self._beacons)

    def configure(self, config: ReactorConfig, authenticator: Authenticator) -> None:
        """Switch to a reloaded configuration. Its limits apply only to later connections."""
        self.config = config
        self.authenticator = authenticator
        for beacon, admission in self._beacons.items():
            self._disconnect_if_outdated(beacon, admission)

    def _disconnect_if_outdated(self, beacon: Beacon, admission: _Admission) -> None:
        """Disconnect a beacon whose token is gone, or has other hosts now.

        An error would make the beacon drop its events. This way it resends them, with its next
        token if it has one.
        """
        if self.authenticator.hosts_of(admission.headers) != admission.hosts:
            self._report("beacon_lost", admission.address, "a reload has changed its rights")
            beacon.disconnect()

    async def run(self) -> None:
        """Accept connections. Raises OSError or ClosedResourceError if a listening socket fails."""
        if self._sockets:
            await trio.serve_listeners(self.handle, list(self._sockets))

    async def shut_down(self, reason: str) -> None:
        """Close all connections with the code 1012, and any later ones too."""
        self._close_reason = reason
        async with trio.open_nursery() as nursery:
            for beacon in self._beacons:
                nursery.start_soon(beacon.shut_down, reason)

    def fence(self) -> None:
        """Close every socket now. Data that the kernel has buffered may still be sent."""
        for each in self._sockets:
            if isinstance(each, trio.SocketListener):
                each.socket.close()
        for stream in self._streams:
            if isinstance(stream, trio.SocketStream):
                stream.socket.close()

    async def handle(self, stream: Stream) -> None:
        """Serve one connection until it ends. No error that the other side causes escapes."""
        address = _address_of(stream)
        if why := self._limit_reached(stream, address):
            self._report("beacon_turned_away", address, why)
            await trio.aclose_forcefully(stream)
            return
        self._streams.add(stream)
        self._connected[address] += 1
        try:
            await self._serve(self.authenticator.wrapped(stream), address)
        except* CONNECTION_ERRORS as group:
            self._report("beacon_lost", address, repr(first_of(group)))
        finally:
            self._streams.discard(stream)
            self._connected[address] -= 1
            if not self._connected[address]:
                del self._connected[address]
            await trio.aclose_forcefully(stream)

    async def _answer_within_budget(self, hosts: Hosts, message: str | bytes) -> str:
        """Yield when needed: many events may arrive at once, and a large one takes milliseconds."""
        await self._budget.spend(FRAME_COST_BYTES + len(message))
        return await self._answer(hosts, message)

    def _limit_reached(self, stream: Stream, address: str) -> str | None:
        if isinstance(stream, trio.SocketStream) and is_in_reserve(stream.socket.fileno()):
            return "the daemon is near its limit on open files; raise it (ulimit -Hn)"
        if self._connected.total() >= self.config.max_connections:
            return "max_connections is reached"
        if self._connected[address] >= self.config.max_connections_per_address:
            return "max_connections_per_address is reached"
        return None

    async def _serve(self, stream: Stream, address: str) -> None:
        async with trio.open_nursery() as nursery:
            if admitted := await self._admit(nursery, stream, address):
                socket, admission = admitted
                bucket = TokenBucket(self.config.events_per_second, self._clock.now())
                answer = partial(self._answer_within_budget, admission.hosts)
                beacon = Beacon(socket, self._clock, bucket, answer)
                self._beacons[beacon] = admission
                try:
                    # A reload may have come during the last step of the handshake.
                    self._disconnect_if_outdated(beacon, admission)
                    if self._close_reason is not None:
                        await beacon.shut_down(self._close_reason)
                    await beacon.serve()
                finally:
                    del self._beacons[beacon]
            nursery.cancel_scope.cancel()

    async def _admit(
        self, nursery: trio.Nursery, stream: Stream, address: str
    ) -> tuple[WebSocketConnection, _Admission] | None:
        """Do the handshakes. Return the WebSocket and its rights, or None on failure."""
        handshake = self._clock.deadline_scope(self._clock.now() + HANDSHAKE_SECONDS)
        with handshake, self._handshakes.entering(handshake):
            if isinstance(stream, trio.SSLStream):
                await stream.do_handshake()
            bucket = TokenBucket(
                FRAMES_PER_EVENT * self.config.events_per_second, self._clock.now()
            )
            limited = RateLimitedStream(stream, self._clock, bucket, self._budget)
            request = await wrap_server_stream(
                nursery, limited, max_message_size=MAX_MESSAGE_CHARACTERS
            )
            if hosts := self.authenticator.hosts_of(request.headers):
                return await request.accept(), _Admission(address, request.headers, hosts)
            self._report("beacon_refused", address, "the token is missing or wrong")
            error = Permission("the token is missing or wrong")
            await request.reject(401, body=refused(None, error).encode())
            return None
        self._report("beacon_lost", address, "the handshake timed out")
        return None

    def _report(self, event: str, address: str, reason: str) -> None:
        if self._log_throttle.should_log(reason):
            _log.warning(event, address=address, reason=reason)


def _address_of(stream: Stream) -> str:
    """Return the IP address at the other end, or "" if the stream is not a connected socket."""
    if not isinstance(stream, trio.SocketStream):
        return ""
    try:
        return str(stream.socket.getpeername()[0])
    except OSError:
        return ""


class Beacon:
    """One beacon's connection: reads its messages, answers each, and pings it.

    `answer` must not raise.
    """

    def __init__(
        self, socket: WebSocketConnection, clock: NodeClock, bucket: TokenBucket, answer: Answer
    ) -> None:
        self._socket = socket
        self._clock = clock
        self._bucket = bucket
        self._answer = answer
        self._in_flight = trio.Semaphore(MAX_IN_FLIGHT)
        self._is_paused = False
        """True while reading is paused by a limit. A pong may be waiting unread then."""
        self._reading = trio.CancelScope()
        self._serving = trio.CancelScope()

    async def serve(self) -> None:
        """Serve the beacon until either side ends the connection."""
        with self._serving:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._ping)
                try:
                    with self._reading:
                        await self._read(nursery)
                    await trio.sleep_forever()  # `shut_down` cancels this.
                except ConnectionClosed:
                    nursery.cancel_scope.cancel()

    async def shut_down(self, reason: str) -> None:
        """Stop reading, briefly wait for the events in flight, and close with the code 1012."""
        self._reading.cancel()
        with self._until(DRAIN_SECONDS):
            for _ in range(MAX_IN_FLIGHT):
                await self._in_flight.acquire()
        with self._until(CLOSE_SECONDS), suppress(*CONNECTION_ERRORS):
            await self._socket.aclose(SERVICE_RESTART, reason)
        self._serving.cancel()

    def disconnect(self) -> None:
        """End the connection now. Events in flight get no answer."""
        self._serving.cancel()

    async def _read(self, nursery: trio.Nursery) -> None:
        while True:
            message = await self._socket.get_message()
            self._is_paused = True
            await self._clock.sleep_until(self._bucket.reserve(self._clock.now()))
            await self._in_flight.acquire()
            self._is_paused = False
            nursery.start_soon(self._reply, message)

    async def _reply(self, message: str | bytes) -> None:
        text = await self._answer(message)
        # A beacon that has disconnected resends the event, and gets its answer then.
        with self._until(SEND_SECONDS) as sending, suppress(ConnectionClosed):
            await self._socket.send_message(text)
        if sending.cancelled_caught:
            self._serving.cancel()
        self._in_flight.release()

    async def _ping(self) -> None:
        while True:
            await sleep(self._clock, PING_SECONDS)
            pong = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._await_pong, pong)
                while not pong.is_set():
                    with self._until(PONG_SECONDS):
                        await pong.wait()
                    if not pong.is_set() and not self._is_paused:
                        self._serving.cancel()
                        break

    async def _await_pong(self, pong: trio.Event) -> None:
        with suppress(ConnectionClosed):  # The reader notices it too.
            await self._socket.ping()
        pong.set()

    def _until(self, seconds: float) -> trio.CancelScope:
        return self._clock.deadline_scope(self._clock.now() + seconds)
