"""Generates WireGuard keys, and encrypts ("seals") preshared keys for the Raft log.

All keys are in base64. A preshared key is sealed with AES-SIV (RFC 5297), under a key that HKDF
(RFC 5869) derives from the tunnel's private key. Every hub has that private key, but no log,
snapshot or backup does. The result is bound to one peer. It is deterministic, so that a retried
request equals the first.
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
    """Encrypt a preshared key. `hub_key` is the tunnel's private key, `peer_key` a public key."""
    return _cipher(hub_key).encrypt(b64decode(preshared_key), [peer_key.encode()])


def unseal(sealed: bytes, *, hub_key: str, peer_key: str) -> str | None:
    """Decrypt a preshared key. Return None if it was sealed with other keys."""
    try:
        return b64encode(_cipher(hub_key).decrypt(sealed, [peer_key.encode()])).decode()
    except InvalidTag:
        return None


def _cipher(hub_key: str) -> AESSIV:
    return AESSIV(HKDF(hashes.SHA256(), 2 * KEY_BYTES, None, _PURPOSE).derive(b64decode(hub_key)))
