"""Remembers which browser has asked for a new device's key, in case the answer is lost.

Nobody keeps the private key, so that browser has to get another, perhaps from the next leader. A
receipt is therefore committed before its key is added. It is stored as a used invitation, which
every member of feature level 4 accepts, and which expires by itself.
"""

from hashlib import blake2b

import msgspec
from attrs import field, frozen

from nefia.state.commands import AddGrant
from nefia.state.records import Grant, GrantKind
from nefia.state.tunnels.grants import Grants

VALID_MS = 30 * 60_000
MAX_REPLACEMENTS = 5
"""Each revoked key is stored forever, so one invitation must not make thousands."""


@frozen
class Receipts:
    """The receipts for the peer `name`, which the holder of a grant adds with one browser."""

    holder: Grant
    name: str
    retry_secret: str = field(repr=False)

    def first(self, key: str) -> AddGrant:
        return AddGrant(self._receipt(key, 0), VALID_MS)

    def following(self, old_key: str, key: str, known: Grants, now: int) -> AddGrant | None:
        """Return the receipt for `key`, or None if this browser may not replace `old_key`."""
        for number in range(MAX_REPLACEMENTS):
            wanted = self._receipt(old_key, number)
            if found := known.get(wanted.hash, now, wanted.kind):
                return AddGrant(self._receipt(key, number + 1), found.expires_ms - now)
        return None

    def _receipt(self, key: str, number: int) -> Grant:
        """Return the receipt for a key. `number` counts the keys that were replaced before it.

        The portal's secrets are looked up by SHA-256. A receipt has another hash, so that no secret
        finds it.
        """
        subject = msgspec.json.encode((self.holder.hash, self.name, self.retry_secret, key, number))
        hashed = blake2b(subject, digest_size=32).hexdigest()
        return Grant(hashed, GrantKind.USED_INVITATION, self.holder.service, self.name)
