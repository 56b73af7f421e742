"""A guard's pledge for one tenure: the hash of a secret that it keeps until the tenure is over.

The hash is committed with `acquired`; whoever is shown the secret knows that no service of that
tenure runs any more, nor the daemon that had it (SPEC 9). It travels by UDP, as it is: it needs no
trust, as nobody else can have it, and may come late, twice, or never.
"""

from __future__ import annotations

from hashlib import sha256

SECRET_BYTES = 32
PLEDGE_CHARACTERS = 64


def pledge_of(secret: bytes) -> str:
    """64 hex digits."""
    return sha256(secret).hexdigest()
