"""The TLS stream between two nodes: a `trio.SSLStream`, with shortcuts for the usual message.

trio's stream takes several rounds of the event loop for each call, which would double the CPU time
of a write. So a message that the socket takes at once, and one that arrives in good order, go
directly through the `TlsObject`. The handshake, long writes, errors and closing are left to trio.
"""

import ssl
from collections.abc import Awaitable, Callable
from typing import cast

import trio
from trio.abc import SendStream, Stream

from nefia.base.streams import PeerCertificate, receive, send_now
from nefia.tls.certificates import Description
from nefia.tls.connection import Judge, TlsObject
from nefia.tls.credentials import verify_chain
from nefia.tls.openssl import SSL, crypto, x509

RECEIVE_BYTES = 64 * 1024


class _Sender(SendStream):
    """Sends the encrypted bytes in order. A task that reads may send too: the alert of an error."""

    def __init__(self, transport: Stream) -> None:
        self.unsent = b""
        """What the socket did not take of `TlsStream.send_now`. It precedes the next bytes."""
        self._transport = transport
        self._turns = trio.StrictFIFOLock()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        async with self._turns:
            data = self.unsent + data
            self.unsent = b""
            await self._transport.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        async with self._turns:
            await self._transport.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._transport.aclose()


class TlsStream(Stream):
    """A `trio.SSLStream` that also knows the peer's verified certificate.

    On a *renewal connection*, a member asks to have its expired certificate replaced. Raft must
    never see such a connection. So a server's first read hands it to `serve_renewal`, and then
    raises ClosedResourceError.
    """

    def __init__(
        self,
        transport: Stream,
        context: SSL.Context,
        *,
        server_side: bool,
        to_plaintext: Callable[[], bytes] = bytes,
        judge: Judge | None = None,
        serve_renewal: Callable[[TlsStream], Awaitable[None]] = trio.aclose_forcefully,
    ) -> None:
        self.transport_stream = transport
        self._tls = TlsObject(context, to_plaintext)
        self._tls.verdict.judge = judge
        self._serve_renewal = serve_renewal if server_side else None
        """It is cleared once the handshake has shown what the connection is for."""
        self._sender = _Sender(transport)
        self._stream = trio.SSLStream(
            trio.StapledStream(self._sender, transport),
            cast(ssl.SSLContext, self._tls),
            server_side=server_side,
        )
        self._is_closed = False
        self._may_send_now = False
        """True if trio's stream has completed a send, and has not been used for another since."""

    @property
    def peer(self) -> Description:
        """The peer's certificate."""
        certificate = self._tls.verdict.certificate
        assert certificate is not None, "asked before the handshake"
        return certificate

    @property
    def certificate(self) -> PeerCertificate:
        return self.peer.shown

    @property
    def chain(self) -> tuple[x509.Certificate, ...]:
        """The certificates that the peer has presented, its own first."""
        return self._tls.verdict.chain

    def is_trusted(self, store: crypto.X509Store) -> bool:
        """Return whether the peer's certificate chains to a CA in `store`."""
        certificate, *chain = self.chain
        try:
            verify_chain(certificate, chain, store)
        except crypto.X509StoreContextError:
            return False
        return True

    @property
    def is_up(self) -> bool:
        return bool(self._tls.verdict.chain) and not self._is_closed

    def ask_for_renewal(self) -> None:
        """Make this client's connection a renewal connection, if the server agrees."""
        self._tls.ask_for_renewal()

    @property
    def is_renewal(self) -> bool:
        """True if both sides have agreed on a renewal connection in the handshake."""
        return self._tls.has_agreed

    async def do_handshake(self) -> None:
        """Perform the handshake. Raises trio.BrokenResourceError, whose cause gives the reason."""
        await self._stream.do_handshake()

    def send_now(self, data: bytes) -> bytes | None:
        """See `streams.send_now`. The result is empty if `send_all` has only to finish the work."""
        if not self._may_send_now:
            return data
        try:
            self._tls.write(data)
        except ssl.SSLError:
            return data  # `send_all` raises the error again.
        rest = send_now(self.transport_stream, self._tls.outgoing.read())
        if rest is None:
            return None
        self._may_send_now = False
        self._sender.unsent = rest
        return b""

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        self._may_send_now = False
        if self._sender.unsent:
            await self._sender.send_all(b"")
        await self._stream.send_all(data)
        self._may_send_now = True

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        """Only a caller that has emptied the stream and names `max_bytes` takes the shortcut."""
        tls = self._tls
        if max_bytes and tls.is_drained:
            tls.incoming.write(await receive(self.transport_stream, RECEIVE_BYTES))
            try:
                return tls.read(max_bytes)
            except ssl.SSLError:
                # trio waits for the rest of a record, or meets the error or the end again.
                if alert := tls.outgoing.read():
                    await self._sender.send_all(alert)
        if self._serve_renewal is not None:
            await self._stream.do_handshake()
            serve = self._serve_renewal
            self._serve_renewal = None
            if tls.verdict.is_renewal:
                try:
                    await serve(self)
                finally:
                    await trio.aclose_forcefully(self)
                raise trio.ClosedResourceError("it was a renewal connection")
        return await self._stream.receive_some(max_bytes)

    async def aclose(self) -> None:
        self._may_send_now = False
        self._is_closed = True
        await self._stream.aclose()
