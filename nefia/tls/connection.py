"""One TLS connection without I/O, and the verification of the peer's certificate.

`TlsObject` gives pyOpenSSL the interface of the standard library's `ssl`. That module will
not do: it rejects a certificate whose only extended key usage is anyExtendedKeyUsage, accepts one
with none, and has no callback to change that. With pyOpenSSL, `verify_certificate` decides.
"""

import ssl
import weakref
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Protocol, cast

from attrs import define

from nefia.base.streams import PeerCertificate
from nefia.tls.certificates import (
    CERTIFICATE_CLOCK_SKEW,
    Description,
    describe,
    untrusted,
    why_not_node_certificate,
)
from nefia.tls.openssl import SSL, crypto, x509

RECORD_BYTES = 16 * 1024
"""The most that one TLS record holds (RFC 8446, 5.1), and one OpenSSL call reads or writes."""
DRAIN_BYTES = RECORD_BYTES + 256
"""Room for one record with its header and tag."""
FIRST_BYTES = (21, 22)
"""The record types that can start a TLS connection: alert and handshake (RFC 8446, B.1)."""
RENEWAL_PROTOCOL = b"nefia-renewal/1"
"""The ALPN name of a renewal connection. Other connections between nodes name no protocol."""

_CODES = SSL.X509VerificationCodes
_DATE_ERRORS = (_CODES.ERR_CERT_HAS_EXPIRED, _CODES.ERR_CERT_NOT_YET_VALID)
_UNKNOWN = "is not signed by a CA in tls_ca_file, directly or through the chain that it presents"
_WHY_UNTRUSTED = {
    _CODES.ERR_CERT_HAS_EXPIRED: "has expired",
    _CODES.ERR_CERT_NOT_YET_VALID: "is not valid yet; are the clocks of both machines right?",
    _CODES.ERR_DEPTH_ZERO_SELF_SIGNED_CERT: "is self-signed",
    _CODES.ERR_SELF_SIGNED_CERT_IN_CHAIN: _UNKNOWN,
    _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT: _UNKNOWN,
    _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY: _UNKNOWN,
    _CODES.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE: _UNKNOWN,
    _CODES.ERR_CERT_SIGNATURE_FAILURE: "has a signature that its CA did not make",
    _CODES.ERR_INVALID_CA: "is signed by a certificate that may not sign others",
    _CODES.ERR_INVALID_PURPOSE: "may not issue certificates for both serverAuth and clientAuth",
    _CODES.ERR_PATH_LENGTH_EXCEEDED: "allows fewer intermediate CAs than the chain has",
    _CODES.ERR_UNHANDLED_CRITICAL_EXTENSION: "has an unknown critical extension",
    # pyOpenSSL has no names for these codes of <openssl/x509_vfy.h>.
    47: "has a name that its CA's name constraints do not permit",
    48: "has a name that its CA's name constraints exclude",
    66: "has a key that is too weak",
    67: "has a key that is too weak",
    68: "is signed with a hash that is too weak",
}
NO_TLS_1_3 = "it does not support TLS 1.3"
_CLOSED = "closed by the other side"
_PLAINTEXT = "it does not speak TLS: it sent plaintext"
_WHY_FAILED = {
    "peer did not return a certificate": "it presents no certificate",
    "unsupported protocol": NO_TLS_1_3,
    "wrong version number": "it does not speak TLS",
    "tlsv1 alert protocol version": NO_TLS_1_3,
}
"""Messages for OpenSSL's error reasons. Other alerts from the peer are handled separately."""


class Judge(Protocol):
    """What a node knows besides its clock. It is not asked about an ordinary, valid certificate."""

    def is_valid(self, certificate: Description) -> bool:
        """Return whether the voters' clocks overrule this machine's, which rejects the dates."""
        ...

    def is_newest_key(self, shown: PeerCertificate) -> bool:
        """Return whether it is the newest key of a member, and not revoked."""
        ...

    def is_withdrawn(self, shown: PeerCertificate) -> bool:
        """Return whether it is revoked, or its node was removed or has shown another key since."""
        ...


@define
class Verification:
    """The result of verifying the peer's certificate."""

    judge: Judge | None = None
    is_renewal: bool = False
    """True for a renewal connection, on which no dates count."""
    early: str = ""
    """The refusal of a certificate from the future, which is waived for a member's newest key."""
    certificate: Description | None = None
    """The certificate, once it is accepted."""
    refusal: str = ""
    """The reason why it was rejected."""
    chain: tuple[x509.Certificate, ...] = ()
    """The certificates that the peer presented, its own first. It is set after the handshake."""


def verify_certificate(
    connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, _ok: int
) -> bool:
    """OpenSSL's verify callback, which it calls for each certificate and each error in the chain.

    Two of OpenSSL's checks are overridden. Our own rule for the extended key usage replaces its
    purpose check on the peer's certificate (error 26 at depth 0), and a certificate may be early by
    the allowed clock skew. `_waives_dates` has the other exceptions, and all other errors stand.
    """
    verdict: Verification = connection.get_app_data()
    try:
        described = untrusted(lambda: describe(certificate.to_cryptography()))
    except ValueError as unreadable:
        verdict.refusal = f"its certificate cannot be parsed ({unreadable})"
        return False
    verdict.refusal = _refusal(described, error, depth)
    if verdict.refusal and error in _DATE_ERRORS and _waives_dates(verdict, described, error):
        verdict.refusal = _refusal(described, _CODES.OK, depth)
    if depth == 0 and not verdict.refusal and (verdict.early or described.is_provisional):
        verdict.refusal = _refusal_by_key(verdict, described)
    accepted = not verdict.refusal
    if depth == 0:
        verdict.certificate = described if accepted else None
    return accepted


def _waives_dates(verdict: Verification, certificate: Description, error: int) -> bool:
    """Return whether to go on with a certificate whose dates this machine's clock rejects.

    That is so on a renewal connection, and if the voters' clocks accept the dates. A certificate
    from the future would become valid anyway, so it passes too, provided that `_refusal_by_key`
    then finds a member's newest key.
    """
    if verdict.is_renewal or (verdict.judge and verdict.judge.is_valid(certificate)):
        return True
    if verdict.judge and error == _CODES.ERR_CERT_NOT_YET_VALID and not certificate.is_provisional:
        verdict.early = verdict.refusal  # OpenSSL comes to the peer's own certificate last.
        return True
    return False


def _refusal_by_key(verdict: Verification, peer: Description) -> str:
    """Return why an early or provisional certificate is rejected, or ""."""
    if verdict.judge is None or verdict.is_renewal:
        return ""
    if verdict.early and not verdict.judge.is_newest_key(peer.shown):
        return verdict.early
    if peer.is_provisional and verdict.judge.is_withdrawn(peer.shown):
        return f"its certificate {peer.subject} is provisional, and its key is no longer a member's"
    return ""


def select_protocol(connection: SSL.Connection, offered: list[bytes]) -> bytes:
    """OpenSSL's ALPN callback, which it calls only for a client that names protocols."""
    if RENEWAL_PROTOCOL not in offered:
        return cast(bytes, SSL.NO_OVERLAPPING_PROTOCOLS)
    connection.get_app_data().is_renewal = True
    return RENEWAL_PROTOCOL


def _refusal(certificate: Description, error: int, depth: int) -> str:
    """Return why a certificate is rejected, or "". Depth 0 is the peer's own, and others are
    CAs.
    """
    is_within_skew = error == _CODES.ERR_CERT_NOT_YET_VALID and (
        certificate.not_before <= datetime.now(UTC) + CERTIFICATE_CLOCK_SKEW
    )
    # `why_not_node_certificate` replaces OpenSSL's check of the peer's key usage.
    is_about_usage = depth == 0 and error == _CODES.ERR_INVALID_PURPOSE
    if error != _CODES.OK and not is_within_skew and not is_about_usage:
        why = _WHY_UNTRUSTED.get(error, f"is refused by OpenSSL (verification error {error})")
        whose = "its certificate" if depth == 0 else "its CA certificate"
        return f"{whose} {certificate.subject} {why}"
    if depth == 0 and (why_not := why_not_node_certificate(certificate)):
        return f"its certificate {certificate.subject} {why_not}"
    return ""


class TlsObject:
    """One end of a TLS connection. It acts as both the `SSLContext` and the `SSLObject` for trio.

    trio supplies two memory buffers and calls the handshake, read and write methods. Nothing here
    blocks or touches a socket.

    Errors are `ssl.SSLError` with a readable message, which trio turns into BrokenResourceError. An
    error that leaves an alert to send is raised by the next call, so that trio sends the alert
    first.
    """

    def __init__(self, context: SSL.Context, to_plaintext: Callable[[], bytes] = bytes) -> None:
        self.verdict = Verification()
        self.is_drained = False
        """True if `read` has nothing to return until more bytes are in `incoming`."""
        self._to_plaintext = to_plaintext
        self.server_side = False
        self._connection = SSL.Connection(context, None)
        self._connection.set_app_data(self.verdict)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self._failure: ssl.SSLError | None = None
        self._begun = False

    @property
    def failure(self) -> ssl.SSLError | None:
        """The error that has ended the connection, even if no call has raised it yet."""
        return self._failure

    def ask_for_renewal(self) -> None:
        self.verdict.is_renewal = True
        self._connection.set_alpn_protos([RENEWAL_PROTOCOL])

    @property
    def has_agreed(self) -> bool:
        return self._connection.get_alpn_proto_negotiated() == RENEWAL_PROTOCOL

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        *,
        server_side: bool,
        server_hostname: str | None,
    ) -> TlsObject:
        self.incoming = incoming
        self.outgoing = outgoing
        self.server_side = server_side
        if server_side:
            self._connection.set_accept_state()
        else:
            self._connection.set_connect_state()
        # trio's stream refers to itself, so only the cycle collector frees it, and the daemon runs
        # that seldom. With a weak reference, OpenSSL's buffers go as soon as our own stream does.
        return cast(TlsObject, weakref.proxy(self))

    def do_handshake(self) -> None:
        try:
            self._step(self._connection.do_handshake)
        finally:
            self._drain()
        if self.verdict.certificate is None:
            # A resumed session would skip the callback. Resumption is off; this is a safeguard.
            self._fail("the other side's certificate has not been verified")
        try:
            self.verdict.chain = untrusted(self._presented)
        except ValueError as error:
            self._fail(f"its certificate chain cannot be parsed ({error})")

    def _presented(self) -> tuple[x509.Certificate, ...]:
        """Return the peer's chain. OpenSSL includes the peer's own certificate only on a client."""
        own = self._connection.get_peer_certificate(as_cryptography=True)
        chain = self._connection.get_peer_cert_chain(as_cryptography=True) or []
        return () if own is None else (own, *(each for each in chain if each != own))

    def verified_chain(self) -> list[x509.Certificate]:
        """Return the chain from the peer's certificate to a trusted CA, after the handshake."""
        return self._connection.get_verified_chain(as_cryptography=True) or []

    def version(self) -> str:
        return self._connection.get_protocol_version_name()

    def read(self, max_bytes: int) -> bytes:
        """Return at most `max_bytes`, or no bytes if the peer has closed its side."""
        self.is_drained = False
        try:
            data = self._step(self._connection.recv, min(max_bytes, RECORD_BYTES))
        except ssl.SSLZeroReturnError:
            return b""
        try:
            while len(data) < max_bytes:
                data += self._connection.recv(min(max_bytes - len(data), RECORD_BYTES))
        except SSL.WantReadError:
            self.is_drained = True
        except SSL.ZeroReturnError:
            pass  # The next call reports the end, as it does an error.
        except SSL.Error as error:
            self._failure = self._translate(error)
            self._drain()
        return data

    def write(self, data: bytes | bytearray | memoryview) -> int:
        """Write all of `data`, since trio ignores the result."""
        for start in range(0, len(data), RECORD_BYTES):
            record = data[start : start + RECORD_BYTES]
            written = self._step(self._connection.send, record)
            assert written == len(record), "a memory buffer takes whole records"
            self._drain()
        return len(data)

    def unwrap(self) -> None:
        done = self._step(self._connection.shutdown)
        self._drain()
        if not done:
            raise ssl.SSLWantReadError

    def _step[**P, T](self, step: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Feed the received bytes to OpenSSL and make one call. `_drain` then collects its
        output.
        """
        if self._failure is not None:
            raise self._failure
        self._feed()
        try:
            return step(*args, **kwargs)
        except SSL.WantReadError:
            raise ssl.SSLWantReadError from None
        except SSL.ZeroReturnError:
            raise ssl.SSLZeroReturnError(ssl.SSL_ERROR_ZERO_RETURN, _CLOSED) from None
        except SSL.Error as error:
            self._failure = self._translate(error)
        self._drain()
        raise ssl.SSLWantReadError if self.outgoing.pending else self._failure

    def _feed(self) -> None:
        if data := self.incoming.read():
            if not self._begun and data[0] not in FIRST_BYTES:
                if self.server_side and (answer := self._to_plaintext()):
                    self.outgoing.write(answer)
                    self._failure = _error(_PLAINTEXT)
                    raise ssl.SSLWantReadError  # trio sends the reply before it calls again.
                self._fail(_PLAINTEXT)
            self._begun = True
            self._connection.bio_write(data)
        if self.incoming.eof:
            self._connection.bio_shutdown()

    def _drain(self) -> None:
        size = DRAIN_BYTES
        while size == DRAIN_BYTES:
            try:
                size = self.outgoing.write(self._connection.bio_read(DRAIN_BYTES))
            except SSL.WantReadError:
                return

    def _fail(self, sentence: str) -> None:
        self._failure = _error(sentence)
        raise self._failure

    def _translate(self, error: SSL.Error) -> ssl.SSLError:
        if self.verdict.refusal:
            return _error(self.verdict.refusal)
        if isinstance(error, SSL.SysCallError):
            return ssl.SSLEOFError(ssl.SSL_ERROR_EOF, _CLOSED)
        reasons = [reason for *_, reason in error.args[0]] if error.args else []
        reason = reasons[0] if reasons else "TLS has failed"
        if known := _WHY_FAILED.get(reason):
            return _error(known)
        _, alert, name = reason.partition(" alert ")
        if not alert:
            return _error(f"TLS has failed: {reason}")
        if "certificate" in name or name == "unknown ca":
            return _error(f'it refuses this node\'s certificate (TLS alert "{name}")')
        return _error(f'it has ended the connection with the TLS alert "{name}"')


def _error(sentence: str) -> ssl.SSLError:
    return ssl.SSLError(ssl.SSL_ERROR_SSL, sentence)
