"""The protocol by which a new machine and an inviting member authenticate each other.

An invitation token holds a secret and the fingerprint of the cluster's CA. The exchange runs over
TLS 1.3, with one JSON object a line:

1. The member sends its CA certificate. That must have the token's fingerprint, and the connection's
   certificate must chain to it. This exposes a server without a certificate of the cluster.
2. The new machine requests a certificate for its own key. An HMAC with the secret binds the request
   to the connection's certificate, so a man in the middle cannot relay it, even with another
   certificate from the same CA. The secret itself is never sent.
3. The answer carries an HMAC too. Otherwise any holder of a certificate from that CA, such as a web
   server, could make the new machine run commands of its choice.
4. If the services' `files:` are large, the answer has only their digests. The new machine then asks
   for their body, which follows as plain bytes.

The operator key travels encrypted (`seal_key`). `nefia cluster invite` reads it as root, and itself
appends the passphrase to the token. So neither the daemon nor a user of its socket can obtain it.

The module uses no sockets, files or clocks.
"""

import hmac
import json
import secrets
from base64 import b64decode, b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, NotRequired, TypedDict

from attrs import field, frozen

from nefia.base.errors import InvalidArgument, NewerFormat, TLSFailed
from nefia.tls.certificates import (
    KeyPair,
    describe,
    parse_certificates,
    private_key,
    untrusted,
    why_not_node_certificate,
)
from nefia.tls.credentials import trust_store, verify_chain
from nefia.tls.openssl import crypto, ec, ed25519, hashes, serialization, x509

SECRET_BYTES = 16
FINGERPRINT_BYTES = 32
PASSPHRASE_BYTES = 18
MAX_QUESTION_BYTES = 16 * 1024
MAX_GREETING_BYTES = 256 * 1024
MAX_ANSWER_BYTES = 16 * 1024 * 1024
EXCHANGE_SECONDS = 15.0
"""The time limit for the exchange, up to a valid request."""
ANSWER_SECONDS = 120.0
"""The further time in which the member reads the services' files, and answers."""
BODY_SECONDS = 600.0
"""The further time for their body."""
EXCHANGE_VERSION = 1
"""The version in the member's greeting."""

JOIN = b"join"
WELCOME = b"welcome"
"""The purposes of the two HMACs: the request and the answer."""


@frozen
class Token:
    """The token that `nefia cluster invite` prints."""

    secret: bytes = field(repr=False)
    ca_fingerprint: bytes
    """The SHA-256 of the CA certificate."""
    passphrase: bytes = field(default=b"", repr=False)
    """Decrypts the operator key, if the invitation brings it. No daemon knows it."""

    @classmethod
    def make(cls, ca: x509.Certificate) -> Token:
        return cls(secrets.token_bytes(SECRET_BYTES), ca.fingerprint(hashes.SHA256()))

    @classmethod
    def parse(cls, text: str) -> Token:
        """Read a token, or the whole line that `invite` printed, even if it was wrapped or quoted.

        Raises InvalidArgument, whose message does not repeat the token.
        """
        try:  # The decoder skips characters outside its alphabet.
            decoded = urlsafe_b64decode(text.rpartition("--token")[2].encode("ascii", "ignore"))
        except ValueError:
            decoded = b""
        end = SECRET_BYTES + FINGERPRINT_BYTES
        if len(decoded) not in (end, end + PASSPHRASE_BYTES):
            raise _garbled()
        return cls(decoded[:SECRET_BYTES], decoded[SECRET_BYTES:end], decoded[end:])

    def __str__(self) -> str:
        return urlsafe_b64encode(self.secret + self.ca_fingerprint + self.passphrase).decode()


def _garbled() -> InvalidArgument:
    return InvalidArgument(
        "the token is incomplete or garbled",
        hint="copy the whole line that `nefia cluster invite` printed",
    )


def seal_key(key: ed25519.Ed25519PrivateKey) -> tuple[str, bytes]:
    """Return the operator key as encrypted PEM, and its random passphrase."""
    passphrase = secrets.token_bytes(PASSPHRASE_BYTES)
    encryption = serialization.BestAvailableEncryption(passphrase.hex().encode())
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )
    return pem.decode(), passphrase


def unseal_key(sealed: str, token: Token) -> ed25519.Ed25519PrivateKey:
    """Undo `seal_key`. Raises InvalidArgument if the token lacks the right passphrase."""
    password = token.passphrase.hex().encode()
    try:
        key = untrusted(partial(serialization.load_pem_private_key, sealed.encode(), password))
    except ValueError:
        raise _garbled() from None
    if not isinstance(key, ed25519.Ed25519PrivateKey):
        raise _garbled()
    return key


def prove(secret: bytes, purpose: bytes, *parts: bytes) -> str:
    """Return the hex HMAC-SHA-256 that proves that the sender of `parts` knows the secret.

    The first part is the connection's certificate in DER, so the proof is valid for no other.
    """
    framed = b"".join(len(part).to_bytes(8, "big") + part for part in (purpose, *parts))
    return hmac.digest(secret, framed, "sha256").hex()


def is_proved(proof: object, secret: bytes, purpose: bytes, *parts: bytes) -> bool:
    expected = prove(secret, purpose, *parts)
    return isinstance(proof, str) and hmac.compare_digest(proof.encode(), expected.encode())


# The new machine's side.


def require_ca(token: Token, leaf: bytes, presented: Sequence[bytes]) -> None:
    """Raise TLSFailed unless `leaf` (DER) chains to the token's CA among `presented` (PEM).

    Validity in time is ignored, since a new machine's clock may be wrong.
    """
    try:
        chain = [certificate for pem in presented for certificate in parse_certificates(pem)]
        certificate = untrusted(partial(x509.load_der_x509_certificate, leaf))
        why_not = why_not_node_certificate(untrusted(partial(describe, certificate)))
        named = [c for c in chain if c.fingerprint(hashes.SHA256()) == token.ca_fingerprint]
        verify_chain(certificate, chain, trust_store(tuple(named[:1])))
    except ValueError, crypto.X509StoreContextError:
        why_not = "is not signed by the CA that the token names"
    if why_not:
        raise TLSFailed(
            "the server is not a member of the cluster that issued the invitation: its "
            f"certificate {why_not}",
            hint="the token was not sent to it. Check the address, and look for a proxy in "
            "between. If the CA was replaced since, run nefia cluster invite again",
        )


class Greeting(TypedDict):
    """What the inviting member says first."""

    version: NotRequired[int]
    presented: Sequence[str]
    """The certificates in PEM with which the new machine verifies the member's."""
    port: int
    sends_body: NotRequired[bool]
    """The member knows step 4, and a request may say that the new machine does too."""


def require_version(greeting: Greeting) -> None:
    """Raise NewerFormat if the member speaks a later version of the exchange."""
    if (version := int(greeting.get("version", 1))) > EXCHANGE_VERSION:
        raise NewerFormat(
            f"the inviting member speaks version {version} of the join exchange, and this nefia "
            f"knows up to {EXCHANGE_VERSION}",
            hint="install the version of nefia that the member runs, and run the line again",
        )


def ask_for_certificate(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a certificate signing request in PEM. It has no name: the invitation sets that."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


# The member's side.


def requested_key(request: bytes) -> ec.EllipticCurvePublicKey:
    """Return the key of a signing request. Raises ValueError unless that key signed it."""
    asked = untrusted(partial(x509.load_pem_x509_csr, request))
    key = untrusted(asked.public_key)
    if not (isinstance(key, ec.EllipticCurvePublicKey) and asked.is_signature_valid):
        raise ValueError("it is not signed by an elliptic-curve key of its own")
    return key


def fingerprint_of(key: ec.EllipticCurvePublicKey) -> str:
    """Return the SHA-256 of the key (SubjectPublicKeyInfo) in hex."""
    digest = hashes.Hash(hashes.SHA256())
    digest.update(
        key.public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
    )
    return digest.finalize().hex()


# The inviting member's proof to the leader that the node to be added was invited.


def vouch_for(
    ca: KeyPair,
    *,
    cluster_id: str,
    node_id: str,
    address: str,
    first_second: int,
    until: float,
) -> str:
    """Return a voucher that is signed with the CA key, which other members do not have.

    It expires at `until`, in Unix seconds. `Membership.add` explains `first_second`.
    """
    claims = [cluster_id, node_id, address, first_second, until]
    signature = private_key(ca.key).sign(_signed_bytes(claims), ec.ECDSA(hashes.SHA256()))
    return b64encode(json.dumps([until, b64encode(signature).decode()]).encode()).decode()


def is_vouched(
    text: str,
    cas: Iterable[x509.Certificate],
    *,
    cluster_id: str,
    node_id: str,
    address: str,
    first_second: int,
    now: float,
) -> bool:
    """Return whether one of the CAs signed the voucher `text` for this node, and it is current."""

    def check() -> bool:
        until, signature = json.loads(b64decode(text, validate=True))
        claims = _signed_bytes([cluster_id, node_id, address, first_second, until])
        return now < until and any(_has_signed(each, b64decode(signature), claims) for each in cas)

    try:
        return untrusted(check)
    except ValueError:
        return False


def _signed_bytes(claims: list[Any]) -> bytes:
    return json.dumps(["nefia: invited", *claims]).encode()


def _has_signed(ca: x509.Certificate, signature: bytes, claims: bytes) -> bool:
    key = ca.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        return False
    try:
        untrusted(partial(key.verify, signature, claims, ec.ECDSA(hashes.SHA256())))
    except ValueError:
        return False
    return True
