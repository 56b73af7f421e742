"""Authentication of beacons: the Reactor's TLS certificate and its bearer tokens."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha256
from ssl import SSLContext

import trio
from attrs import evolve, field, frozen
from trio.abc import Stream

from nefia.api.remarks.reactor import ReactorCertificateExpires
from nefia.base.errors import NefiaError
from nefia.base.text import format_second
from nefia.config.parsing.portal_files import Certificate, read_certificate
from nefia.config.parsing.reactor_files import ALL_HOSTS, Hosts, read_tokens, server_context
from nefia.config.schema.reactor import ReactorConfig
from nefia.services.certificate_expiry import ends_soon

AUTHORIZATION = b"authorization"
BEARER = b"bearer"


@frozen
class Authenticator:
    """The TLS context and the tokens, as their files were last read."""

    tokens: Mapping[bytes, Hosts] = field(factory=dict, repr=False)
    """The hosts for which each token may send. If there are no tokens, anybody may send.

    The key is the digest of the token, so a lookup's timing reveals no token.
    """
    context: SSLContext | None = None
    """None without TLS."""
    certificate: Certificate | None = None
    """The certificate of `context`, if its dates could be read."""

    @classmethod
    def of(cls, tokens: Mapping[bytes, Hosts], context: SSLContext | None = None) -> Authenticator:
        return cls({sha256(each).digest(): tokens[each] for each in tokens}, context)

    def wrapped(self, stream: Stream) -> Stream:
        if self.context is None:
            return stream
        return trio.SSLStream(stream, self.context, server_side=True, https_compatible=True)

    def hosts_of(self, headers: Iterable[tuple[bytes, bytes]]) -> Hosts:
        """Return the hosts of the request's bearer token (RFC 6750, 2.1), or none if it is
        wrong.
        """
        if not self.tokens:
            return ALL_HOSTS
        given = next((value for name, value in headers if name.lower() == AUTHORIZATION), b"")
        scheme, _, token = given.partition(b" ")
        if scheme.lower() != BEARER:
            return ()
        return self.tokens.get(sha256(token).digest(), ())

    def expiry_warning(self, config: ReactorConfig) -> ReactorCertificateExpires | None:
        if self.certificate is None:
            return None
        end = self.certificate.not_after.timestamp()
        if not ends_soon(self.certificate.not_before.timestamp(), end):
            return None
        return ReactorCertificateExpires(config.name, str(config.tls_cert_file), format_second(end))


async def load_authenticator(config: ReactorConfig) -> Authenticator:
    """Read the files. Raises InvalidConfiguration and TLSFailed, which name the file."""
    if config.token_file is None and config.tls_cert_file is None:
        return Authenticator()
    # A disk that hangs must not block the event loop, which renews the lease.
    return await trio.to_thread.run_sync(_read, config, abandon_on_cancel=True)


def _read(config: ReactorConfig) -> Authenticator:
    tokens = {} if config.token_file is None else read_tokens(config.token_file)
    authenticator = Authenticator.of(tokens, server_context(config))
    if config.tls_cert_file is not None:
        with suppress(NefiaError):  # OpenSSL serves some certificates that this parser refuses.
            return evolve(authenticator, certificate=read_certificate(config.tls_cert_file))
    return authenticator
