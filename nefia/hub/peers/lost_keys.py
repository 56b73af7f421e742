"""The placeholder for the public key of a device whose key was revoked before it had a new one.

When a laptop is reported lost, its key is revoked at once. But the peer keeps its name and address
until its owner opens the link for a new file. Meanwhile it has a random public key, whose private
key nobody knows. So has a laptop whose key was ended when it changed hands.

The placeholder's prefix shows the cause wherever the key is shown.
"""

import secrets
from base64 import b64decode, b64encode

KEY_BYTES = 32
LOST_PREFIX = "LOST/KEY"
ENDED_PREFIX = "NEED/KEY"


def new_lost_key() -> str:
    return _placeholder(LOST_PREFIX)


def new_ended_key() -> str:
    return _placeholder(ENDED_PREFIX)


def _placeholder(text: str) -> str:
    prefix = b64decode(text)
    key = bytearray(prefix + secrets.token_bytes(KEY_BYTES - len(prefix)))
    key[-1] &= 127  # A public key has 255 bits (RFC 7748).
    return b64encode(key).decode()


def unknown_preshared_key() -> str:
    """Return the preshared key that goes with a placeholder, in place of the revoked one."""
    return b64encode(secrets.token_bytes(KEY_BYTES)).decode()


def is_lost_key(public_key: str) -> bool:
    return public_key.startswith(LOST_PREFIX)


def is_ended_key(public_key: str) -> bool:
    return public_key.startswith(ENDED_PREFIX)


def is_placeholder(public_key: str) -> bool:
    return is_lost_key(public_key) or is_ended_key(public_key)
