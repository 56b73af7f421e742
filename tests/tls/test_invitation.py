"""Invitation tokens and their proofs."""

from datetime import UTC, datetime
from typing import Any

import pytest

from nefia.base.errors import InvalidArgument, TLSFailed
from nefia.tls.certificates import (
    CA_LIFETIME,
    NODE_LIFETIME,
    KeyPair,
    make_ca,
    make_node,
    parse_certificates,
)
from nefia.tls.invitation import (
    JOIN,
    SECRET_BYTES,
    WELCOME,
    Token,
    ask_for_certificate,
    is_proved,
    is_vouched,
    prove,
    requested_key,
    require_ca,
    vouch_for,
)
from nefia.tls.openssl import ec, serialization, x509

NOW = datetime(2026, 12, 17, tzinfo=UTC)
CA = make_ca("ours", CA_LIFETIME, NOW)
OTHER = make_ca("theirs", CA_LIFETIME, NOW)


def certificate(pair: KeyPair) -> x509.Certificate:
    return parse_certificates(pair.certificate)[0]


def leaf(cluster_ca: KeyPair) -> bytes:
    pair = make_node(cluster_ca, "node-1", NODE_LIFETIME, NOW)
    return certificate(pair).public_bytes(serialization.Encoding.DER)


def test_a_token_is_one_word_with_a_secret_and_the_ca() -> None:
    token = Token.make(certificate(CA))
    assert SECRET_BYTES * 8 >= 128
    assert Token.parse(f" {token}\n") == token
    assert "=" not in str(token), "a shell and a mouse take it whole"
    assert token.secret != Token.make(certificate(CA)).secret
    assert str(token.secret) not in repr(token)


@pytest.mark.parametrize("text", ["", "x", "ä" * 64, "A" * 63, "A" * 68])
def test_an_invalid_token_is_not_quoted(text: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Token.parse(text)
    assert not text or text not in refused.value.message + refused.value.hint


def test_a_proof_holds_for_one_purpose_one_connection_and_one_text() -> None:
    secret = b"s" * SECRET_BYTES
    proof = prove(secret, JOIN, b"leaf", b"request")
    assert is_proved(proof, secret, JOIN, b"leaf", b"request")
    for other in (
        (b"t" * SECRET_BYTES, JOIN, b"leaf", b"request"),
        (secret, WELCOME, b"leaf", b"request"),
        (secret, JOIN, b"other leaf", b"request"),
        (secret, JOIN, b"leaf", b"other"),
        (secret, JOIN, b"leafr", b"equest"),
    ):
        assert not is_proved(proof, *other)
    for no_proof in ("", "é", None, 5, [proof]):
        assert not is_proved(no_proof, secret, JOIN, b"leaf", b"request")


def test_only_members_of_the_inviting_cluster_are_shown_a_proof() -> None:
    token = Token.make(certificate(CA))
    ours, theirs = CA.certificate, OTHER.certificate
    require_ca(token, leaf(CA), [ours])
    require_ca(token, leaf(CA), [theirs, ours])
    for shown, presented in (
        (leaf(OTHER), [theirs]),
        (leaf(OTHER), [ours]),
        (leaf(OTHER), [theirs, ours]),
        (leaf(CA), [theirs]),
        (leaf(CA), []),
        (leaf(CA), [b"garbage"]),
        (b"garbage", [ours]),
        (certificate(CA).public_bytes(serialization.Encoding.DER), [ours]),
    ):
        with pytest.raises(
            TLSFailed, match="not a member of the cluster that issued the invitation"
        ):
            require_ca(token, shown, presented)


def test_a_certificate_is_made_for_the_holder_of_the_key() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    request = ask_for_certificate(key)
    assert requested_key(request) == key.public_key()
    der = bytearray(x509.load_pem_x509_csr(request).public_bytes(serialization.Encoding.DER))
    der[-1] ^= 1
    forged = x509.load_der_x509_csr(bytes(der)).public_bytes(serialization.Encoding.PEM)
    for wrong in (forged, b"", b"garbage"):
        with pytest.raises(ValueError, match=r"\w"):
            requested_key(wrong)


def test_only_the_ca_vouches_for_an_invited_node() -> None:
    said: dict[str, Any] = {
        "cluster_id": "c1",
        "node_id": "node-4",
        "address": "h:1",
        "first_second": 7,
    }
    cas = [certificate(OTHER), certificate(CA)]
    text = vouch_for(CA, until=100.0, **said)
    assert is_vouched(text, cas, now=99.0, **said)
    assert not is_vouched(text, cas, now=100.0, **said), "it was long ago"
    assert not is_vouched(text, cas[:1], now=99.0, **said)
    for key in said:
        assert not is_vouched(text, cas, now=99.0, **{**said, key: "other"})
    member = make_node(CA, "node-2", NODE_LIFETIME, NOW)
    assert not is_vouched(vouch_for(member, until=100.0, **said), cas, now=99.0, **said)
    for garbage in ("", "é", "AAAA", "W10="):
        assert not is_vouched(garbage, cas, now=99.0, **said)
