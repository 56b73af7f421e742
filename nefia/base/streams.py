"""Where streams come from, what is known of their other end, and shorter ways through a socket.

`Network` is the one seam between nodes and the world: `TcpNetwork` is the real one, simulations
bring their own, and `tls.network.TlsNetwork` wraps the streams of another. Nobody else asks what
kind of stream there is.
"""

from __future__ import annotations

import errno
import os
import socket
import ssl
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import trio
from attrs import frozen
from trio.abc import Listener, Stream

from nefia.base.text import format_address, parse_address

KEEPALIVE_PROBES = 3
LISTEN_BACKLOG_CONNECTIONS = 128
MAX_PENDING_HANDSHAKES = 64


class Network(Protocol):
    async def dial(self, address: str) -> Stream:
        """A new connection to `address` (`host:port`).

        Raises ConnectionRefusedError if the host answers and nothing listens there, another
        OSError, whose text says why, if it cannot be reached or understood, and TLSFailed, which
        names `address`, if one side does not accept the other's certificate. Waits without end.
        """
        ...

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        """Raises OSError whose text names `bind_addr`."""
        ...


class TcpNetwork:
    """Names are resolved at each dial. Dead connections are noticed in `transport_timeout`."""

    def __init__(self, transport_timeout_seconds: float) -> None:
        self._timeout_seconds = transport_timeout_seconds

    async def dial(self, address: str) -> Stream:
        host, port = _split(address)
        try:
            stream = await trio.open_tcp_stream(host, port)
        except OSError as error:
            raise _clearest(error) from error
        except UnicodeError as error:
            raise OSError(errno.EINVAL, f"{host!r} is not a host name") from error
        self._set_options(stream.socket)
        return stream

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        host, port = _split(bind_addr)
        try:
            listeners = await trio.open_tcp_listeners(
                port, host=host, backlog=LISTEN_BACKLOG_CONNECTIONS
            )
        except OSError as error:
            reason = error.strerror or str(error)
            raise OSError(error.errno, f"cannot listen on {bind_addr}: {reason}") from error
        for listener in listeners:
            # Linux hands these options on to every connection that is accepted.
            self._set_options(listener.socket)
        return listeners

    def _set_options(self, sock: trio.socket.SocketType) -> None:
        """TCP_NODELAY is set by trio; the rest makes the kernel notice a peer that vanished."""
        probe_seconds = max(1, round(self._timeout_seconds / (KEEPALIVE_PROBES + 1)))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_KEEPIDLE, probe_seconds),
            (socket.TCP_KEEPINTVL, probe_seconds),
            (socket.TCP_KEEPCNT, KEEPALIVE_PROBES),
            (socket.TCP_USER_TIMEOUT, round(self._timeout_seconds * 1000)),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def remote_name(stream: Stream) -> str:
    """Who is at the other end, for people; "unknown" for what is not TCP underneath."""
    inner = getattr(stream, "transport_stream", stream)
    if not isinstance(inner, trio.SocketStream):
        return "unknown"
    try:
        host, port = inner.socket.getpeername()[:2]
    except OSError:
        return "unknown"
    return format_address(host, port)


@frozen
class PeerCertificate:
    """What one end of a connection has proved in TLS: the node ids that its certificate names (none
    if it names none), that it has the key with this fingerprint, and since when the certificate is
    valid (UTC, seconds)."""

    node_ids: frozenset[str]
    key: str
    began_s: int = 0


def certificate_of(end: Stream | Network) -> PeerCertificate | None:
    """That of the other end of a stream, or our own in a network; None without TLS."""
    return getattr(end, "certificate", None)


def without_tls(network: Network) -> Network:
    """The one beneath TLS, for what may be told to anybody and is believed of nobody."""
    inner: Network = getattr(network, "inner", network)
    return inner


def tls_failure(error: BaseException) -> str | None:
    """The sentence of the TLS error that `error` comes from, if it is one and not a mere end."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLError):
            ended = isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError)
            return None if ended else str(cause)
        cause = cause.__cause__
    return None


def _split(address: str) -> tuple[str, int]:
    try:
        return parse_address(address)
    except ValueError as error:
        raise OSError(errno.EINVAL, str(error)) from error


def _clearest(error: OSError) -> OSError:
    """Of the errors of all addresses that a name has: refused if all refused, else the first other.

    trio gathers them in a group as the cause; a name that does not resolve comes as it is.
    """
    group = error.__cause__
    causes = group.exceptions if isinstance(group, BaseExceptionGroup) else (error,)
    others = [cause for cause in causes if not isinstance(cause, ConnectionRefusedError)]
    if not others:
        return ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
    # trio's comment on a lone cause adds nothing; a name that does not resolve is its own cause.
    return next((cause for cause in others if isinstance(cause, OSError)), error)


class HandshakeLimiter:
    """Connections that have not introduced themselves, by the scopes in which they do so.

    One more than `MAX_PENDING_HANDSHAKES` ends the oldest. Refusing the newest instead would let as
    many silent strangers keep everybody out.
    """

    def __init__(self) -> None:
        self._pending: deque[trio.CancelScope] = deque()

    @contextmanager
    def entering(self, scope: trio.CancelScope) -> Iterator[None]:
        if len(self._pending) >= MAX_PENDING_HANDSHAKES:
            self._pending.popleft().cancel()
        self._pending.append(scope)
        try:
            yield
        finally:
            if scope in self._pending:
                self._pending.remove(scope)


# Where a stream is a plain socket.


def send_now(stream: Stream, parts: Sequence[bytes | bytearray]) -> int:
    """Give the kernel `parts`, one behind the other; returns how many bytes it took.

    To have a task send instead costs a turn of trio's loop, some 50 us, which matters where a
    change waits for it. Only for who knows that nobody else is sending. 0 where this cannot be
    done: TLS and memory streams, a full socket, and a broken one, which the next `send_all` meets.
    """
    if type(stream) is not trio.SocketStream:
        return 0
    try:
        return os.writev(stream.socket.fileno(), parts)
    except OSError:
        return 0


async def receive(stream: Stream, most_bytes: int) -> bytes | bytearray:
    """As `stream.receive_some`, which first tries in vain: whoever reads all has to wait for more.

    Raises BrokenResourceError and ClosedResourceError.
    """
    if type(stream) is not trio.SocketStream:
        return await stream.receive_some(most_bytes)
    descriptor = stream.socket.fileno()
    if descriptor < 0:
        raise trio.ClosedResourceError("this socket was already closed")
    try:
        while True:
            await trio.lowlevel.wait_readable(descriptor)
            try:
                return os.read(descriptor, most_bytes)
            except BlockingIOError:
                pass
    except OSError as error:
        raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
