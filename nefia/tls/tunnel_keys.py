"""WireGuard's keys, all in base64: made, and sealed for the log.

A preshared key is sealed by AES-SIV (RFC 5297) under a key that HKDF (RFC 5869) makes of the
tunnel's private key, which every hub has and no log, snapshot or backup. It opens for one peer
only, and the same key is sealed to the same bytes, so that a repeated request is the same request.
"""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode

from nefia.tls.openssl import AESSIV, HKDF, InvalidTag, hashes, x25519

KEY_BYTES = 32
_PURPOSE = b"nefia: preshared keys of a tunnel's peers, 1"


def new_private_key() -> str:
    return b64encode(x25519.X25519PrivateKey.generate().private_bytes_raw()).decode()


def new_preshared_key() -> str:
    return b64encode(secrets.token_bytes(KEY_BYTES)).decode()


def public_key_of(private_key: str) -> str:
    key = x25519.X25519PrivateKey.from_private_bytes(b64decode(private_key))
    return b64encode(key.public_key().public_bytes_raw()).decode()


def seal(preshared_key: str, *, hub_key: str, peer_key: str) -> bytes:
    """`hub_key` is the tunnel's private key, `peer_key` the peer's public one."""
    return _cipher(hub_key).encrypt(b64decode(preshared_key), [peer_key.encode()])


def unseal(sealed: bytes, *, hub_key: str, peer_key: str) -> str | None:
    """None if it was sealed with other keys."""
    try:
        return b64encode(_cipher(hub_key).decrypt(sealed, [peer_key.encode()])).decode()
    except InvalidTag:
        return None


def _cipher(hub_key: str) -> AESSIV:
    return AESSIV(HKDF(hashes.SHA256(), 2 * KEY_BYTES, None, _PURPOSE).derive(b64decode(hub_key)))
