"""Builds a node's OpenSSL context, and tries it in a handshake with itself.

Whether other nodes would accept a certificate depends on every key, signature and extension in its
chain. No list of rules would stay equal to OpenSSL's, so `try_handshake` decides, with the context
and the verification of a real connection. Only the dates do not count.
"""

import ssl
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from attrs import field, frozen

from nefia.base.errors import TLSFailed
from nefia.base.streams import PeerCertificate
from nefia.tls.certificates import (
    Description,
    describe,
    parse_certificates,
    parse_private_key,
    untrusted,
)
from nefia.tls.connection import NO_TLS_1_3, TlsObject, select_protocol, verify_certificate
from nefia.tls.openssl import SSL, PrivateKeyTypes, crypto, x509

MAX_ROUND_TRIPS = 3
"""A TLS 1.3 handshake takes one and a half, and one more if the server asks for another hello."""
NO_CONNECTION = "would keep the node from connecting to others"
_UNUSABLE_KEY = "TLS 1.3 cannot sign with its type of key; create an ECDSA P-256 key"


@frozen(kw_only=True)
class KeyMaterial:
    """What a node's three files hold. It may be unusable."""

    certificate: x509.Certificate
    chain: tuple[x509.Certificate, ...]
    """The other certificates in the node's certificate file."""
    key: PrivateKeyTypes = field(repr=False)
    cas: tuple[x509.Certificate, ...]
    """The trusted CA certificates."""


def key_material(
    presented: Sequence[x509.Certificate], key: PrivateKeyTypes, cas: tuple[x509.Certificate, ...]
) -> KeyMaterial:
    # Tools write a chain in any order. The node's certificate is the one that issued no other.
    issuers = {each.issuer for each in presented if each.issuer != each.subject}
    own, *chain = sorted(presented, key=lambda each: each.subject in issuers)
    return KeyMaterial(certificate=own, chain=tuple(chain), key=key, cas=cas)


def tls_context(material: KeyMaterial) -> SSL.Context:
    """Return a context for clients and servers. Raises TLSFailed, as for a weak key."""
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_3_VERSION)
    # `openssl.cnf` sets the number of tickets to 0. These two also rule out resumption.
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_options(SSL.OP_NO_TICKET)
    context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, verify_certificate)
    context.set_alpn_select_callback(select_protocol)
    store = _store_of(context)
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    try:
        for ca in material.cas:
            store.add_cert(crypto.X509.from_cryptography(ca))
        context.use_certificate(material.certificate)
        for certificate in material.chain:
            context.add_extra_chain_cert(certificate)
        context.use_privatekey(material.key)  # type: ignore[arg-type]
        context.check_privatekey()
    except TypeError as error:
        raise TLSFailed(_UNUSABLE_KEY) from error
    except (SSL.Error, crypto.Error) as error:
        reasons = ", ".join(reason for *_, reason in error.args[0])
        raise TLSFailed(f"OpenSSL refuses to load it: {reasons}") from error
    return context


def _store_of(context: SSL.Context) -> crypto.X509Store:
    store = context.get_cert_store()
    assert store is not None
    return store


def try_handshake(material: KeyMaterial, at: datetime | None = None) -> tuple[Description, ...]:
    """Connect the node to itself in memory, and return the chain from its certificate to its CA.

    Of several copies of a CA, OpenSSL takes one that is valid now, or at the time `at`. Raises
    TLSFailed, whose message speaks of the node as "it".
    """
    context = tls_context(material)
    if at is not None:
        _store_of(context).set_time(at)
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = TlsObject(context)
    client.wrap_bio(to_client, to_server, server_side=False, server_hostname=None)
    server = TlsObject(context)
    server.wrap_bio(to_server, to_client, server_side=True, server_hostname=None)
    for end in (client, server) * MAX_ROUND_TRIPS:
        end.verdict.judge = _AnyDate()
        with suppress(ssl.SSLError):
            end.do_handshake()
        # The end that fails first knows why. The other would only get an alert.
        if end.failure is not None:
            why = str(end.failure.strerror)
            # A server offers TLS 1.3 only if it has a key for it.
            raise TLSFailed(_UNUSABLE_KEY if why == NO_TLS_1_3 else why)
    assert server.verdict.chain, "the server is the last to finish"
    return tuple(map(describe, client.verified_chain()))


def require_working(material: KeyMaterial, what: str, hint: str = "") -> None:
    """Like `try_handshake`, with an error for the operator that begins with `what`."""
    try:
        try_handshake(material)
    except TLSFailed as error:
        raise TLSFailed(f"{what} {NO_CONNECTION}: {error.message}", hint=hint) from None


def require_working_files(
    *, certificate: bytes, key: bytes, ca: bytes, what: str, hint: str = ""
) -> None:
    """Like `require_working`, for the contents of three files that are about to be written."""
    try:
        presented = parse_certificates(certificate)
        cas = parse_certificates(ca)
        material = untrusted(lambda: key_material(presented, parse_private_key(key), cas))
    except ValueError as error:
        raise TLSFailed(f"{what} cannot be parsed: {error}", hint=hint) from None
    require_working(material, what, hint)


class _AnyDate:
    """A `Judge` that accepts all dates. A node must start with wrong ones, so that it can heal."""

    def is_valid(self, certificate: Description) -> bool:
        return True

    def is_newest_key(self, shown: PeerCertificate) -> bool:
        return True

    def is_withdrawn(self, shown: PeerCertificate) -> bool:
        return False
