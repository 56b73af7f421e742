"""Authentication of beacons: the Reactor's TLS certificate and its bearer tokens."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from hashlib import sha256
from ssl import SSLContext

import trio
from attrs import field, frozen
from trio.abc import Stream

from nefia.config.parsing.reactor_files import ALL_HOSTS, Hosts, read_tokens, server_context
from nefia.config.schema.reactor import ReactorConfig

AUTHORIZATION = b"authorization"
BEARER = b"Bearer "


@frozen
class Authenticator:
    """Who may come in: TLS and tokens, as the files had them when they were last read.

    Without tokens everybody may send; without a context there is no TLS. `tokens` are known by the
    digest of their header, so that the time of a look-up tells nothing of any of them.
    """

    tokens: Mapping[bytes, Hosts] = field(factory=dict, repr=False)
    context: SSLContext | None = None

    @classmethod
    def of(cls, tokens: Mapping[bytes, Hosts], context: SSLContext | None = None) -> Authenticator:
        return cls({sha256(BEARER + each).digest(): tokens[each] for each in tokens}, context)

    def wrapped(self, stream: Stream) -> Stream:
        if self.context is None:
            return stream
        return trio.SSLStream(stream, self.context, server_side=True, https_compatible=True)

    def hosts_of(self, headers: Iterable[tuple[bytes, bytes]]) -> Hosts:
        """By the token among the headers of a handshake (RFC 6750, 2.1); none for a wrong one."""
        if not self.tokens:
            return ALL_HOSTS
        given = next((value for name, value in headers if name.lower() == AUTHORIZATION), b"")
        return self.tokens.get(sha256(given).digest(), ())


async def load_authenticator(config: ReactorConfig) -> Authenticator:
    """Reads the files. Raises InvalidConfiguration and TLSFailed, which name them."""
    if config.token_file is None and config.tls_cert_file is None:
        return Authenticator()
    # A disk that hangs must not stop the loop, and with it the lease.
    return await trio.to_thread.run_sync(_read, config, abandon_on_cancel=True)


def _read(config: ReactorConfig) -> Authenticator:
    tokens = {} if config.token_file is None else read_tokens(config.token_file)
    return Authenticator.of(tokens, server_context(config))
