"""The placeholder for the public key of a lost device.

When a laptop is reported lost, its key is revoked at once. But the peer keeps its name and address
until its owner opens the link for a new file. Meanwhile it has a random public key, whose private
key nobody knows.
"""

from __future__ import annotations

import secrets
from base64 import b64decode, b64encode

KEY_BYTES = 32
PREFIX = "LOST/KEY"
"""It shows the loss wherever the key is shown, and after the link has expired too."""


def new_lost_key() -> str:
    prefix = b64decode(PREFIX)
    key = bytearray(prefix + secrets.token_bytes(KEY_BYTES - len(prefix)))
    key[-1] &= 127  # A public key has 255 bits (RFC 7748).
    return b64encode(key).decode()


def is_lost_key(public_key: str) -> bool:
    return public_key.startswith(PREFIX)
