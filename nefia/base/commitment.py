"""The guard's commitment for one tenure: the hash of a secret that it reveals afterwards.

A *tenure* is one period in which a node may run the services. The hash is replicated with the
`acquired` command. The guard reveals the secret only when the tenure's services and its daemon have
ended, so the secret proves to the other nodes that they may take over. It is sent by plain UDP:
nobody else can know it, so it needs no authentication, and it may arrive late, twice or never. See
docs/design/fencing.md.
"""

from hashlib import sha256

SECRET_BYTES = 32
COMMITMENT_CHARACTERS = 64


def commitment_of(secret: bytes) -> str:
    """Return the SHA-256 of `secret` as 64 hex digits."""
    return sha256(secret).hexdigest()
