"""The network interface of a node, its TCP implementation, and helpers for streams.

`Network` is the only connection between a node and the outside. `TcpNetwork` is the real one,
simulations bring their own, and `tls.network.TlsNetwork` wraps the streams of another network. Only
this module looks at the concrete type of a stream.
"""

import errno
import os
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Protocol

import trio
from attrs import frozen
from trio.abc import Listener, Stream

from nefia.base.text import format_address, parse_address

_UCRED = struct.Struct("3i")
"""The pid, uid and gid of SO_PEERCRED; see unix(7)."""
KEEPALIVE_PROBES = 3
LISTEN_BACKLOG_CONNECTIONS = 128
MAX_PENDING_HANDSHAKES = 64

ASK_FOR_TLS = "; does it speak TLS?"
"""Ends the error of a dial whose TLS handshake got no answer. It is dropped where that is known."""


class Network(Protocol):
    async def dial(self, address: str) -> Stream:
        """Connect to `address` (`host:port`). There is no timeout.

        Raises ConnectionRefusedError if the host answers but nothing listens on the port. Raises
        another OSError, whose text gives the reason, if the address is invalid or unreachable.
        Raises TLSFailed, which names `address`, if one side rejects the other's certificate.
        """
        ...

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        """Listen on `bind_addr`. Raises an OSError whose text names the address."""
        ...


class TcpNetwork:
    """Resolves names at each dial, and notices a dead connection within the transport timeout."""

    def __init__(self, transport_timeout_seconds: float) -> None:
        self._timeout_seconds = transport_timeout_seconds

    async def dial(self, address: str) -> Stream:
        host, port = split_address(address)
        try:
            stream = await trio.open_tcp_stream(host, port)
        except OSError as error:
            raise _most_specific(error) from error
        except UnicodeError as error:
            raise OSError(errno.EINVAL, f"{host!r} is not a host name") from error
        self._set_options(stream.socket)
        # The kernel may have picked the portal's port as the source port. With this option on both
        # sockets, the portal can still listen there.
        stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        return stream

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        host, port = split_address(bind_addr)
        try:
            listeners = await trio.open_tcp_listeners(
                port, host=host, backlog=LISTEN_BACKLOG_CONNECTIONS
            )
        except OSError as error:
            reason = error.strerror or str(error)
            raise OSError(error.errno, f"cannot listen on {bind_addr}: {reason}") from error
        for listener in listeners:
            # Accepted connections inherit these options on Linux.
            self._set_options(listener.socket)
        return listeners

    def _set_options(self, sock: trio.socket.SocketType) -> None:
        """Make the kernel notice a peer that has vanished. trio already sets TCP_NODELAY."""
        probe_seconds = max(1, round(self._timeout_seconds / (KEEPALIVE_PROBES + 1)))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in (
            (socket.TCP_KEEPIDLE, probe_seconds),
            (socket.TCP_KEEPINTVL, probe_seconds),
            (socket.TCP_KEEPCNT, KEEPALIVE_PROBES),
            (socket.TCP_USER_TIMEOUT, round(self._timeout_seconds * 1000)),
        ):
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def socket_of(stream: Stream) -> trio.socket.SocketType | None:
    """Return the socket beneath a stream and its TLS, or None in a simulation."""
    inner = getattr(stream, "transport_stream", stream)
    return inner.socket if isinstance(inner, trio.SocketStream) else None


def remote_ip(stream: Stream) -> str:
    """Return the remote IP address, or "" in a simulation. Raises OSError after a reset."""
    connection = socket_of(stream)
    return str(connection.getpeername()[0]) if connection else ""


def remote_name(stream: Stream) -> str:
    """Return the remote `host:port` for messages, or "unknown" if the stream is not over TCP."""
    if (connection := socket_of(stream)) is None:
        return "unknown"
    try:
        host, port = connection.getpeername()[:2]
    except OSError:
        return "unknown"
    return format_address(host, port)


class DatagramPath(Protocol):
    """Sends datagrams to the address and port at which a dialled stream ends."""

    def send(self, data: bytes) -> None:
        """Send without waiting. What cannot be sent is lost."""

    def close(self) -> None: ...


class _UdpPath:
    """Opens a socket for each datagram.

    The kernel picks its source address as it does for a dial, and its port at random. A socket that
    stayed open could therefore occupy a tunnel's port, such as 51820.
    """

    def __init__(self, connection: trio.socket.SocketType) -> None:
        self._family = connection.family
        self._address: tuple[object, ...] | None = None
        with suppress(OSError):  # The connection has ended already.
            self._address = connection.getpeername()

    def send(self, data: bytes) -> None:
        if self._address is not None:
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            with suppress(OSError), socket.socket(self._family, kind) as sender:
                sender.sendto(data, self._address)

    def close(self) -> None:
        self._address = None


def datagram_path(stream: Stream) -> DatagramPath | None:
    """Return a path beside `stream`, or None if its network has no datagrams.

    A stream that is not over TCP may have this function as a method.
    """
    inner = getattr(stream, "transport_stream", stream)
    if isinstance(inner, trio.SocketStream):
        return _UdpPath(inner.socket)
    method: Callable[[], DatagramPath] | None = getattr(inner, "datagram_path", None)
    return method() if method else None


@frozen
class PeerCertificate:
    """The identity that one end of a connection has proved in the TLS handshake."""

    node_ids: frozenset[str]
    """The node ids that the certificate names, if any."""
    key: str
    """The fingerprint of the public key."""
    began_s: int = 0
    """The start of the certificate's validity, in Unix seconds."""
    is_witness: bool = False
    """The CA has issued it to a witness, which gets no services' files whatever it claims."""
    is_provisional: bool = False
    """It replaces an expired one, and no leader has confirmed yet that its node is a member."""

    @property
    def gets_files(self) -> bool:
        return not (self.is_witness or self.is_provisional)


def certificate_of(end: Stream | Network) -> PeerCertificate | None:
    """Return the peer's certificate for a stream, our own for a network, or None without TLS."""
    return getattr(end, "certificate", None)


def without_tls(network: Network) -> Network:
    """Return the network beneath TLS, for messages that are neither secret nor trusted."""
    inner: Network = getattr(network, "inner", network)
    return inner


def tls_failure(error: BaseException) -> str | None:
    """Return the message of the TLS error that caused `error`. A closed stream gives None."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, ssl.SSLError):
            ended = isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError)
            return None if ended else str(cause)
        cause = cause.__cause__
    return None


def split_address(address: str) -> tuple[str, int]:
    """Like `parse_address`, but raise the OSError that a `Network` does."""
    try:
        return parse_address(address)
    except ValueError as error:
        raise OSError(errno.EINVAL, str(error)) from error


def _most_specific(error: OSError) -> OSError:
    """Choose one error from the attempts on all addresses of a name.

    The result is "connection refused" only if every address refused, and otherwise the first other
    error. trio reports the attempts as an exception group in `__cause__`, but raises a failed name
    lookup directly.
    """
    group = error.__cause__
    causes = group.exceptions if isinstance(group, BaseExceptionGroup) else (error,)
    others = [cause for cause in causes if not isinstance(cause, ConnectionRefusedError)]
    if not others:
        return ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
    # trio's wrapper adds nothing to the cause. A failed lookup is its own cause.
    cause = next((cause for cause in others if isinstance(cause, OSError)), error)
    if cause.errno and (cause.strerror or "").startswith("Error connecting to"):
        return OSError(cause.errno, os.strerror(cause.errno))  # trio's text repeats the address.
    return cause


class HandshakeLimiter:
    """Limits the connections whose handshake is still in progress, each known by its cancel scope.

    Beyond `MAX_PENDING_HANDSHAKES`, the oldest is cancelled. If the newest were refused instead,
    that many silent connections could lock everybody out.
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


# Fast paths.


def send_now(stream: Stream, data: bytes) -> bytes | None:
    """Send without waiting. Return None if all was sent, or else what to give to `send_all`.

    Waking a task to send would cost a round of trio's loop, about 50 us, which adds to the latency
    of a write. The caller must know that no other task is sending. Nothing is sent on a memory
    stream, a full socket, or a broken one, whose error `send_all` raises. A stream that wraps
    another may have this function as a method, and its result may be empty.
    """
    if type(stream) is not trio.SocketStream:
        method: Callable[[bytes], bytes | None] | None = getattr(stream, "send_now", None)
        return method(data) if method else data
    try:
        return data[os.write(stream.socket.fileno(), data) :] or None
    except OSError:
        return data


async def receive(stream: Stream, most_bytes: int) -> bytes | bytearray:
    """Like `stream.receive_some`, but wait for data before the first read.

    trio tries to read first, which wastes a system call for a caller that has just drained the
    socket. Raises BrokenResourceError and ClosedResourceError.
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


def peer_uid(connection: trio.socket.SocketType) -> int:
    """Return the user that a Unix socket's peer was when it connected."""
    credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
    return int(_UCRED.unpack(credentials)[1])
