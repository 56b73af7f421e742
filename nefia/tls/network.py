"""mTLS between nodes: a `Network` that wraps the streams of another one.

Only TLS 1.3 is allowed, both sides present a certificate, and there are no session tickets and no
resumption. This module checks only that the CA signed the peer's certificate. The node handshake in
`net` checks which node it is, using `streams.certificate_of`.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence
from weakref import WeakKeyDictionary

import trio
from attrs import frozen
from trio.abc import Listener, Stream

from nefia.base.errors import NewerFormat, TLSFailed
from nefia.base.streams import ASK_FOR_TLS, Network, PeerCertificate, tls_failure
from nefia.tls.connection import Judge
from nefia.tls.context import tls_context
from nefia.tls.credentials import Credentials, trust_store
from nefia.tls.openssl import SSL, crypto
from nefia.tls.stream import TlsStream


class TlsNetwork:
    """Wraps the connections of `inner` in TLS. The credentials can be replaced at any time.

    `to_plaintext` returns the unencrypted reply for a client that connects without TLS.
    """

    def __init__(
        self, inner: Network, setup: TlsSetup, to_plaintext: Callable[[], bytes] = bytes
    ) -> None:
        self.inner = inner
        self.judge: Judge | None = None
        """Without one, only this machine's clock decides about the dates of a certificate."""
        self.serve_renewal: Callable[[TlsStream], Awaitable[None]] = trio.aclose_forcefully
        """Serves an incoming renewal connection (`provisioning.renewal_connection`)."""
        self._setup = setup
        self._to_plaintext = to_plaintext
        self._streams: WeakKeyDictionary[TlsStream, None] = WeakKeyDictionary()
        """A set that keeps its order, so that a simulation can be repeated."""

    @property
    def certificate(self) -> PeerCertificate:
        """This node's own certificate."""
        return self._setup.credentials.path[0].shown

    async def dial(self, address: str) -> Stream:
        """Connect and complete the TLS handshake. Raises TLSFailed if it fails on this side."""
        stream = self._wrap(await self.inner.dial(address), server_side=False)
        return await self._connect(address, stream)

    async def dial_for_renewal(self, address: str) -> TlsStream:
        """Like `dial`, whatever the certificates' dates. Raises NewerFormat for an older node."""
        stream = self._wrap(await self.inner.dial(address), server_side=False)
        stream.ask_for_renewal()
        await self._connect(address, stream)
        if not stream.is_renewal:
            await trio.aclose_forcefully(stream)
            raise NewerFormat(
                f"{address} runs a version of nefia that cannot renew an expired certificate"
            )
        return stream

    async def _connect(self, address: str, stream: TlsStream) -> TlsStream:
        try:
            await stream.do_handshake()
        except trio.BrokenResourceError as error:
            await trio.aclose_forcefully(stream)
            if why := tls_failure(error):
                raise TLSFailed(f"{address}: {why}") from error
            raise OSError(
                errno.ECONNRESET, f"it ended the connection before TLS began{ASK_FOR_TLS}"
            ) from error
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return stream

    async def listen(self, bind_addr: str) -> Sequence[Listener[Stream]]:
        return [_TlsListener(self, inner) for inner in await self.inner.listen(bind_addr)]

    def accepted(self, stream: Stream) -> Stream:
        """Wrap an incoming connection. The first read performs the handshake."""
        return self._wrap(stream, server_side=True)

    def _wrap(self, transport: Stream, *, server_side: bool) -> TlsStream:
        stream = TlsStream(
            transport,
            self._setup.context,
            server_side=server_side,
            to_plaintext=self._to_plaintext,
            judge=self.judge,
            serve_renewal=self.serve_renewal,
        )
        self._streams[stream] = None
        return stream

    async def replace(self, setup: TlsSetup) -> int:
        """Use `setup` for new connections, close those no longer trusted, and return their number.

        Connections that are still trusted keep their old credentials.
        """
        self._setup = setup
        cut = [s for s in self._streams if s.is_up and not s.is_trusted(setup.store)]
        for stream in cut:
            await trio.aclose_forcefully(stream)
        return len(cut)


class _TlsListener(Listener[Stream]):
    def __init__(self, network: TlsNetwork, inner: Listener[Stream]) -> None:
        self._network = network
        self._inner = inner

    async def accept(self) -> Stream:
        return self._network.accepted(await self._inner.accept())

    async def aclose(self) -> None:
        await self._inner.aclose()


@frozen
class TlsSetup:
    """Credentials prepared for OpenSSL. `prepare` is too slow to run on the event loop."""

    credentials: Credentials
    context: SSL.Context
    store: crypto.X509Store


def prepare(credentials: Credentials) -> TlsSetup:
    """Build the OpenSSL objects. Raises TLSFailed as `tls_context` does."""
    return TlsSetup(credentials, tls_context(credentials), trust_store(credentials.cas))
