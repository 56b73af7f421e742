"""Generates WireGuard keys, and encrypts ("seals") secrets for the Raft log.

All keys are in base64. A secret is sealed with AES-SIV (RFC 5297), under a key that HKDF (RFC 5869)
derives from the tunnel's private key. Every hub has that private key, but no log or snapshot does.
The result is bound to a name, which for a preshared key is its peer's public key. It is
deterministic, so that a retried request equals the first.
"""

import secrets
from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress

from nefia.tls.openssl import AESSIV, HKDF, InvalidTag, hashes, x25519

KEY_BYTES = 32
SECRETS = b"nefia: sealed secrets, 1"
PRESHARED_KEYS = b"nefia: preshared keys of a tunnel's peers, 1"


def new_private_key() -> str:
    return b64encode(x25519.X25519PrivateKey.generate().private_bytes_raw()).decode()


def new_preshared_key() -> str:
    return b64encode(secrets.token_bytes(KEY_BYTES)).decode()


def public_key_of(private_key: str) -> str:
    key = x25519.X25519PrivateKey.from_private_bytes(b64decode(private_key))
    return b64encode(key.public_key().public_bytes_raw()).decode()


def seal(preshared_key: str, *, hub_key: str, peer_key: str) -> bytes:
    """Encrypt a preshared key. `hub_key` is the tunnel's private key, `peer_key` a public key."""
    return Seal(hub_key, PRESHARED_KEYS).encrypt(b64decode(preshared_key), peer_key)


def unseal(
    sealed: bytes, *, hub_key: str, peer_key: str, former_keys: Iterable[str] = ()
) -> str | None:
    """Decrypt a preshared key. Return None if it was sealed with other keys."""
    key = Seal(hub_key, PRESHARED_KEYS, former_keys).decrypt(sealed, peer_key)
    return None if key is None else b64encode(key).decode()


class Seal:
    """The cipher of one tunnel for one purpose. The tunnel's `former_keys` only decrypt."""

    def __init__(self, hub_key: str, purpose: bytes, former_keys: Iterable[str] = ()) -> None:
        self._ciphers = [
            AESSIV(HKDF(hashes.SHA256(), 2 * KEY_BYTES, None, purpose).derive(b64decode(key)))
            for key in (hub_key, *former_keys)
        ]

    def encrypt(self, secret: bytes, name: str) -> bytes:
        return self._ciphers[0].encrypt(secret, [name.encode()])

    def decrypt(self, sealed: bytes, name: str) -> bytes | None:
        """Return None if it was sealed with another key, or under another name."""
        for cipher in self._ciphers:
            with suppress(InvalidTag):
                return cipher.decrypt(sealed, [name.encode()])
        return None
