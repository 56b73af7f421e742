"""How a new machine and a member prove to each other that they mean one another (SPEC 2).

The token of an invitation is a secret and the fingerprint of the cluster's authority. The exchange,
in TLS 1.3, one JSON object a line:

1. The member shows its authority, to which the certificate of the connection has to lead, and which
   has to have the fingerprint. Whoever has no certificate of the cluster is found out here.
2. The new machine asks for a certificate for a key of its own. What it sends is proved with the
   secret and bound to the certificate of the connection: whoever stands in the middle, with another
   certificate of the same authority even, can pass nothing on. The secret itself is never sent.
3. The answer is proved with the secret too, so that no other certificate of that authority, such as
   a web server's, can have the new machine run what it likes.

Pure: no socket, file or clock.
"""

from __future__ import annotations

import hmac
import json
import secrets
from base64 import b64decode, b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from attrs import field, frozen

from nefia.base.errors import InvalidArgument, NewerFormat, TLSFailed
from nefia.tls.certificates import KeyPair, describe, in_pem, private_key, untrusted, why_no_node
from nefia.tls.credentials import path_to_authority, trust_store
from nefia.tls.openssl import crypto, ec, hashes, serialization, x509

SECRET_BYTES = 16
FINGERPRINT_BYTES = 32
MAX_QUESTION_BYTES = 16 * 1024
MAX_GREETING_BYTES = 256 * 1024
MAX_ANSWER_BYTES = 16 * 1024 * 1024
EXCHANGE_SECONDS = 15.0
"""From the first byte to the last."""
EXCHANGE_VERSION = 1
"""The member's greeting names it. A greeting of nefia 0.1.0 names none, and has version 1."""

JOIN, WELCOME = b"join", b"welcome"
"""What is proved: a question and its answer."""


@frozen
class Token:
    """What a new machine is given. `authority`: the SHA-256 of its certificate."""

    secret: bytes = field(repr=False)
    authority: bytes

    @classmethod
    def make(cls, authority: x509.Certificate) -> Token:
        return cls(secrets.token_bytes(SECRET_BYTES), authority.fingerprint(hashes.SHA256()))

    @classmethod
    def parse(cls, text: str) -> Token:
        """Raises InvalidArgument, whose message does not repeat the token."""
        try:
            decoded = urlsafe_b64decode(text.strip())
        except ValueError:
            decoded = b""
        if len(decoded) != SECRET_BYTES + FINGERPRINT_BYTES:
            raise InvalidArgument(
                "this is not a whole token", hint="copy the line of nefia cluster invite anew"
            )
        return cls(decoded[:SECRET_BYTES], decoded[SECRET_BYTES:])

    def __str__(self) -> str:
        return urlsafe_b64encode(self.secret + self.authority).decode()


def prove(secret: bytes, purpose: bytes, *parts: bytes) -> str:
    """That whoever says `parts` on this connection knows the secret; HMAC-SHA-256, hexadecimal.

    The first part is the certificate of the connection, DER, so that it holds for no other.
    """
    framed = b"".join(len(part).to_bytes(8, "big") + part for part in (purpose, *parts))
    return hmac.digest(secret, framed, "sha256").hex()


def is_proved(proof: object, secret: bytes, purpose: bytes, *parts: bytes) -> bool:
    expected = prove(secret, purpose, *parts)
    return isinstance(proof, str) and hmac.compare_digest(proof.encode(), expected.encode())


# The new machine's side.


def require_authority(token: Token, leaf: bytes, presented: Sequence[bytes]) -> None:
    """Raises TLSFailed unless `leaf`, DER, leads to the authority of the token among `presented`.

    PEM each; time is left out, since a new machine's clock may be anywhere.
    """
    try:
        chain = [certificate for pem in presented for certificate in in_pem(pem)]
        certificate = untrusted(partial(x509.load_der_x509_certificate, leaf))
        why_not = why_no_node(untrusted(partial(describe, certificate)))
        named = [c for c in chain if c.fingerprint(hashes.SHA256()) == token.authority]
        path_to_authority(certificate, chain, trust_store(tuple(named[:1])))
    except (ValueError, crypto.X509StoreContextError):
        why_not = "does not lead to the authority that the token names"
    if why_not:
        raise TLSFailed(
            f"who answers there is no member of the cluster that has invited this machine: its "
            f"certificate {why_not}",
            hint="the token was not shown to it. Is the address right, and is anybody in between?",
        )


def require_version(greeting: dict[str, Any]) -> None:
    """Raise NewerFormat if the member speaks a later version of the exchange."""
    if (version := int(greeting.get("version", 1))) > EXCHANGE_VERSION:
        raise NewerFormat(
            f"the inviting member speaks version {version} of the join exchange, and this nefia "
            f"knows up to {EXCHANGE_VERSION}",
            hint="install the version of nefia that the member runs, and run the line again",
        )


def ask_for_certificate(key: ec.EllipticCurvePrivateKey) -> bytes:
    """A signing request, PEM. It names nobody: the invitation does."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


# The member's side.


def requested_key(request: bytes) -> ec.EllipticCurvePublicKey:
    """Raises ValueError for what is no request that its own key has signed."""
    asked = untrusted(partial(x509.load_pem_x509_csr, request))
    key = untrusted(asked.public_key)
    if not (isinstance(key, ec.EllipticCurvePublicKey) and asked.is_signature_valid):
        raise ValueError("it is not signed by an elliptic-curve key of its own")
    return key


def fingerprint_of(key: ec.EllipticCurvePublicKey) -> str:
    """SHA-256 of the key (SubjectPublicKeyInfo), hexadecimal."""
    digest = hashes.Hash(hashes.SHA256())
    digest.update(
        key.public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
    )
    return digest.finalize().hex()


# To the leader: that a member passes on the addition of somebody who was invited.


def vouch_for(
    authority: KeyPair,
    *,
    cluster_id: str,
    node_id: str,
    address: str,
    first_second: int,
    until: float,
) -> str:
    """Signed with the authority's key, which other members do not have; `until` in UTC seconds.

    `first_second`: see `Membership.add`.
    """
    said = [cluster_id, node_id, address, first_second, until]
    signature = private_key(authority.key).sign(_vouched(said), ec.ECDSA(hashes.SHA256()))
    return b64encode(json.dumps([until, b64encode(signature).decode()]).encode()).decode()


def is_vouched(
    text: str,
    authorities: Iterable[x509.Certificate],
    *,
    cluster_id: str,
    node_id: str,
    address: str,
    first_second: int,
    now: float,
) -> bool:
    """Whether one of `authorities` has signed `text` for this node, and it still holds."""

    def check() -> bool:
        until, signature = json.loads(b64decode(text, validate=True))
        said = _vouched([cluster_id, node_id, address, first_second, until])
        return now < until and any(
            _has_signed(each, b64decode(signature), said) for each in authorities
        )

    try:
        return untrusted(check)
    except ValueError:
        return False


def _vouched(said: list[Any]) -> bytes:
    return json.dumps(["nefia: invited", *said]).encode()


def _has_signed(authority: x509.Certificate, signature: bytes, said: bytes) -> bool:
    key = authority.public_key()
    if not isinstance(key, ec.EllipticCurvePublicKey):
        return False
    try:
        untrusted(partial(key.verify, signature, said, ec.ECDSA(hashes.SHA256())))
    except ValueError:
        return False
    return True
