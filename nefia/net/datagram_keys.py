"""Authenticates datagrams between members (pure).

A member sends heartbeats on a TCP connection, its *control lane*, and some frames by UDP as well.
Such a datagram is trusted like that lane. The dialling side makes a random key and sends it as the
lane's first frame. So a key has one sender and one recipient, and a datagram that is reflected or
diverted fits no key.

    magic (4) | sender's length (1) | sender | number (8) | kind (1) | body | HMAC-SHA256 (32)

The numbers count from 1 for each key, and each is accepted once. Nothing is encrypted. The same UDP
port receives the secrets and hashes of `base.commitment`. No version can mistake a datagram for
either, since it is longer than a secret and is not hex text.
"""

import hmac
import math
import secrets
import struct

from attrs import frozen

from nefia.net.channel import FrameKind
from nefia.state.codec import Malformed

KEY_BYTES = 32
MAX_DATAGRAM_BYTES = 512
"""Any message that travels as a datagram fits, and so does the datagram into any link's MTU."""
WINDOW = 64
"""A datagram is refused once this many later ones may have overtaken it."""

_MAGIC = b"nef\x01"
_SENDER_AT = len(_MAGIC) + 1
_HEADER = struct.Struct(">QB")
_TAG_BYTES = 32


@frozen
class Datagram:
    """An authentic datagram."""

    kind: int
    """A `FrameKind`, unless the sender is faulty."""
    body: bytes
    skipped: int
    """How many datagrams directly before this one have not arrived."""


def _tag(secret: bytes, signed: bytes) -> bytes:
    return hmac.digest(secret, signed, "sha256")


def claimed_sender(data: bytes) -> str:
    """Return the node from which `data` claims to come, or "" if it is no datagram of a lane."""
    if len(data) < _SENDER_AT or not data.startswith(_MAGIC):
        return ""
    return data[_SENDER_AT : _SENDER_AT + data[len(_MAGIC)]].decode("latin-1")


class SendingKey:
    """A new random key, with which `sender` signs its datagrams to one peer."""

    def __init__(self, sender: str) -> None:
        self.secret = secrets.token_bytes(KEY_BYTES)
        self._prefix = _MAGIC + bytes([len(sender)]) + sender.encode()
        self._number = 0

    def sign(self, kind: FrameKind, body: bytes) -> bytes:
        """Return the next datagram."""
        self._number += 1
        signed = self._prefix + _HEADER.pack(self._number, kind) + body
        return signed + _tag(self.secret, signed)


class ReceivingKey:
    """A peer's key, and the numbers that it has used. Raises Malformed if it is no key."""

    def __init__(self, secret: bytes) -> None:
        if len(secret) != KEY_BYTES:
            raise Malformed(f"a key of {len(secret)} bytes")
        self.expires_at = math.inf
        self._secret = secret
        self._newest = 0
        self._seen = 1
        """Bit n is set if the number `_newest - n` was used."""

    def verify(self, data: bytes, now: float) -> Datagram | None:
        """Return the content of `data`, or None if it is forged, replayed or too late."""
        signed = data[:-_TAG_BYTES]
        tag = data[-_TAG_BYTES:]
        if now >= self.expires_at or not hmac.compare_digest(tag, _tag(self._secret, signed)):
            return None
        content = signed[_SENDER_AT + len(claimed_sender(signed)) :]
        if len(content) < _HEADER.size:
            return None
        number, kind = _HEADER.unpack_from(content)
        skipped = max(0, number - self._newest - 1)
        return Datagram(kind, content[_HEADER.size :], skipped) if self._use(number) else None

    def _use(self, number: int) -> bool:
        """Record `number`. Return False if it was used before, or is too old to tell."""
        if number > self._newest:
            self._seen = (self._seen << min(number - self._newest, WINDOW)) % (1 << WINDOW)
            self._newest = number
        age = self._newest - number
        if age >= WINDOW or self._seen >> age & 1:
            return False
        self._seen |= 1 << age
        return True
