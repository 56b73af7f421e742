"""An HTTP server: hypercorn's protocol on the caller's sockets, with limits on clients.

This needs hypercorn's private names, so its version is pinned. Its public `serve` can neither limit
connections nor close one. A server on h11 alone is no shorter, since it has to implement ASGI and
notice clients that leave, and it lacks the HTTP/2 that the daemon's listener speaks.
"""

import math
import select
import socket
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from ipaddress import ip_network
from typing import Any, TypeAlias, cast

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Event, Updated
from hypercorn.protocol.h11 import H2CProtocolRequiredError, H2ProtocolAssumedError
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState, LifespanState
from starlette.types import ASGIApp, Message, Receive, Scope, Send

MAX_HEADER_BYTES = 16 << 10
MAX_QUEUED_CHUNKS = 2
"""How many pieces of a body, of up to 64 KiB, may wait for the application."""
STALLED_SECONDS = 10.0
"""Listeners should have the kernel close a connection whose client reads nothing for this long."""
IPV6_CLIENT_BITS = 64
"""One client usually has a whole network of this size."""

Listeners: TypeAlias = Sequence[trio.abc.Listener[Any]]

_log = structlog.get_logger("nefia.http")


class HttpServer:
    """Serves `app`. Neither a client nor a bug in a response can end more than one connection.

    At `max_connections`, or at `max_for_client` from one address, a new connection replaces another
    (`_make_room`). A connection that completes no request is closed after `idle_seconds`.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        max_connections: int,
        idle_seconds: float,
        max_for_client: int | None = None,
        tls: ssl.SSLContext | None = None,
        allows_http2: bool = True,
    ) -> None:
        self._max_connections = max_connections
        self._max_for_client = max_for_client
        self._tls = tls
        self._allows_http2 = allows_http2
        self._config = Config()
        self._config.loglevel = "WARNING"
        self._config.include_server_header = False
        self._config.h11_max_incomplete_size = MAX_HEADER_BYTES
        self._config.max_app_queue_size = MAX_QUEUED_CHUNKS
        self._config.keep_alive_timeout = self._config.ssl_handshake_timeout = idle_seconds
        self._config.read_timeout = int(idle_seconds)
        self._app = app
        self._context = WorkerContext(None)
        self._connections: list[_Connection] = []
        self.overloaded_at = -math.inf
        """When `max_connections` last cost somebody a connection that was not idle."""

    async def run(self, listeners: Listeners) -> None:
        """Serve until cancelled."""
        async with trio.open_nursery() as nursery:
            try:
                await trio.serve_listeners(self._serve, [*listeners], handler_nursery=nursery)
            finally:
                # hypercorn shields its sends from cancellation, so a client that does not read
                # would delay the exit.
                for connection in self._connections:
                    connection.abort()

    async def _serve(self, stream: trio.SocketStream) -> None:
        client = _client_of(stream)
        if not self._make_room(client):
            return
        # hypercorn expects a TLS stream, and detects a plain one by an AttributeError.
        outer = cast("trio.SSLStream[trio.SocketStream]", stream)
        if self._tls is not None:
            outer = trio.SSLStream(stream, self._tls, server_side=True, https_compatible=True)
        connection = _Connection(self._app, self._config, self._context, outer)
        connection.client = client
        connection.socket = stream.socket
        connection.allows_http2 = self._allows_http2
        connection.scope = trio.CancelScope()
        self._connections.append(connection)
        try:
            with connection.scope:
                await connection
        except Exception:
            if not connection.scope.cancel_called:
                _log.exception("http_connection_failed")
        finally:
            if connection in self._connections:
                self._connections.remove(connection)

    def _make_room(self, client: str) -> bool:
        """Return whether another connection of `client` fits, after closing one if need be.

        The client with the most connections loses one, so a flood displaces itself. It loses the
        oldest connection on which the server is waiting for it. A busy connection is closed only if
        that makes the clients' shares more equal.
        """
        held = Counter(each.client for each in self._connections)
        is_at_own_limit = held[client] == self._max_for_client
        if not is_at_own_limit and len(self._connections) < self._max_connections:
            return True

        def may_close(connection: _Connection) -> bool:
            if is_at_own_limit and connection.client != client:
                return False
            surplus = held[connection.client] - held[client]
            if surplus < 0:
                return False
            return connection.waits_for_client or surplus > 1

        candidates = filter(may_close, self._connections)
        loser = max(candidates, key=lambda it: (held[it.client], it.waits_for_client), default=None)
        if not is_at_own_limit and not (loser and loser.is_idle):
            self.overloaded_at = trio.current_time()
        if loser is not None:
            self._connections.remove(loser)
            loser.abort()
        return loser is not None


def _client_of(stream: trio.SocketStream) -> str:
    if stream.socket.family == socket.AF_UNIX:
        return ""
    try:
        ip: str = stream.socket.getpeername()[0].partition("%")[0]
    except OSError:  # It has left already.
        return ""
    return str(ip_network((ip, IPV6_CLIENT_BITS), strict=False)) if ":" in ip else ip


async def _discarding_unread(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Run `app`, and discard the part of the request that it has not read when it answers.

    hypercorn ends a response by adding to the request's queue, and would wait forever for room.
    """

    async def discard() -> None:
        while True:
            await receive()

    async def send_and_discard(message: Message) -> None:
        if message["type"] != "http.response.body" or message.get("more_body"):
            await send(message)
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(discard)
            await send(message)
            nursery.cancel_scope.cancel()

    await app(scope, receive, send_and_discard)


class _Connection(TCPServer):
    """One connection. `is_idle` is true while no request is being answered."""

    client: str
    socket: trio.socket.SocketType
    allows_http2: bool
    scope: trio.CancelScope
    is_idle = True
    _is_reading = True
    _awaits_body = False

    def __init__(
        self,
        app: ASGIApp,
        config: Config,
        context: WorkerContext,
        stream: trio.SSLStream[trio.SocketStream],
    ) -> None:
        wrapped = ASGIWrapper(cast(Any, partial(self._run_app, app)))
        super().__init__(wrapped, config, context, ConnectionState(LifespanState()), stream)

    @property
    def waits_for_client(self) -> bool:
        """Whether the client has to send a request or the rest of one, or to read an answer."""
        if self.is_idle or self._awaits_body or self.socket.fileno() < 0:
            return True
        if not self.send_lock.locked():
            return False
        writable = select.poll()
        writable.register(self.socket, select.POLLOUT)
        return not writable.poll(0)

    async def _run_app(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        has_more = True

        async def receive_watched() -> Message:
            nonlocal has_more
            self._awaits_body = has_more
            try:
                message = await receive()
            finally:
                self._awaits_body = False
            has_more = message.get("more_body", False)
            return message

        await _discarding_unread(app, scope, receive_watched, send)

    def abort(self) -> None:
        """Close the socket, and cancel the connection's tasks, which no limit counts any more."""
        self.scope.cancel()
        self.socket.close()

    async def protocol_send(self, event: Event) -> None:
        if isinstance(event, Updated):
            self.is_idle = event.idle
            if not self._is_reading:
                return  # It would start the idle timer again.
        await super().protocol_send(event)

    async def _read_data(self) -> None:
        """Also stop the idle timer, which would hold the slot of a client that has left."""
        if not self.allows_http2:
            handle: Callable[[Event], Awaitable[None]] = self.protocol.protocol.handle
            self.protocol.handle = handle  # type: ignore[method-assign, assignment]
        try:
            await super()._read_data()
        except H2CProtocolRequiredError, H2ProtocolAssumedError:
            self.abort()
        self._is_reading = False
        await self.idle_task.stop()
