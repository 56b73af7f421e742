"""Reads and writes age files that have a passphrase, as age-encryption.org/v1 specifies them.

pyrage cannot do that for us. It picks the scrypt work factor by the machine's speed, whatever its
memory, aborts the process if that memory is missing, and does not stream.
"""

import hmac
import os
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from typing import TypeAlias

from attrs import frozen

from nefia.tls.openssl import HKDF, ChaCha20Poly1305, InvalidTag, Scrypt, hashes

MAGIC = b"age-encryption.org/v1\n"
BEGINNING = MAGIC + b"-> scrypt "
WORK_FACTOR = 16
"""scrypt then takes 64 MiB, which a machine with 256 MiB has to spare beside its daemon."""
MAX_WORK_FACTOR = 22
"""The most that the age command accepts."""

_HEADER = re.compile(
    rb"%s(%s{22}) ([1-9]\d?)\n(%s{43})\n--- %s{43}\n"
    % (re.escape(BEGINNING), *[rb"[A-Za-z0-9+/]"] * 3)
)
_SALT_LABEL = b"age-encryption.org/v1/scrypt"
_RANDOM_BYTES = 16
"""The size of the salt, of the file key and of the payload's nonce."""
_CHUNK_BYTES, _TAG_BYTES = 64 * 1024, 16

Read: TypeAlias = Callable[[int], bytes]
"""Returns that many bytes, or fewer only at the end."""


class Corrupt(ValueError):
    """The file is not as it was written. The text names the part."""


@frozen
class Header:
    """The lines that begin the file, with the file key under the passphrase."""

    text: bytes
    salt: bytes
    work_factor: int
    wrapped_key: bytes

    @classmethod
    def parse(cls, start: bytes) -> Header:
        """Return the header with which `start` begins. Raises Corrupt."""
        if not (found := _HEADER.match(start)) or int(found[2]) > MAX_WORK_FACTOR:
            raise Corrupt("invalid header")
        return cls(found[0], _decoded(found[1]), int(found[2]), _decoded(found[3]))

    @classmethod
    def new(cls, passphrase: bytes) -> tuple[Header, bytes]:
        """Return a header, and the new file key that it holds."""
        salt, file_key = os.urandom(_RANDOM_BYTES), os.urandom(_RANDOM_BYTES)
        wrapped = _wrapper(passphrase, salt, WORK_FACTOR).encrypt(bytes(12), file_key, None)
        lines = b"%s%s %d\n%s\n---" % (BEGINNING, _encoded(salt), WORK_FACTOR, _encoded(wrapped))
        return cls(_with_mac(lines, file_key), salt, WORK_FACTOR, wrapped), file_key

    @property
    def memory_bytes(self) -> int:
        """The memory that `file_key` needs."""
        return 1024 << self.work_factor

    def file_key(self, passphrase: bytes) -> bytes | None:
        """Return the file key, or None if the passphrase is wrong. Raises Corrupt."""
        wrapper = _wrapper(passphrase, self.salt, self.work_factor)
        try:
            key = wrapper.decrypt(bytes(12), self.wrapped_key, None)
        except InvalidTag:
            return None
        if not hmac.compare_digest(self.text, _with_mac(self.text.rpartition(b" ")[0], key)):
            raise Corrupt("wrong MAC of the header")
        return key


def encrypted(read: Read, file_key: bytes) -> Iterator[bytes]:
    """Yield the payload, which follows the header."""
    yield (nonce := os.urandom(_RANDOM_BYTES))
    cipher = ChaCha20Poly1305(_derived(file_key, nonce, b"payload"))
    for number, chunk in _chunks(read, _CHUNK_BYTES):
        yield cipher.encrypt(number, chunk, None)


def decrypted(read: Read, file_key: bytes) -> Iterator[bytes]:
    """Undo `encrypted`. Raises Corrupt, so the content is whole only once the iterator ends."""
    cipher = ChaCha20Poly1305(_derived(file_key, read(_RANDOM_BYTES), b"payload"))
    for number, chunk in _chunks(read, _CHUNK_BYTES + _TAG_BYTES):
        try:
            yield cipher.decrypt(number, chunk, None)
        except InvalidTag:
            raise Corrupt("wrong tag in the payload") from None


def _chunks(read: Read, size: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield each chunk after its nonce, which numbers it and marks the last one."""
    count, chunk = 0, read(size)
    while following := read(size):
        yield count.to_bytes(11) + b"\0", chunk
        count, chunk = count + 1, following
    yield count.to_bytes(11) + b"\1", chunk


def _wrapper(passphrase: bytes, salt: bytes, work_factor: int) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(Scrypt(_SALT_LABEL + salt, 32, 2**work_factor, 8, 1).derive(passphrase))


def _derived(file_key: bytes, salt: bytes, purpose: bytes) -> bytes:
    return HKDF(hashes.SHA256(), 32, salt, purpose).derive(file_key)


def _with_mac(lines: bytes, file_key: bytes) -> bytes:
    mac = hmac.digest(_derived(file_key, b"", b"header"), lines, "sha256")
    return b"%s %s\n" % (lines, _encoded(mac))


def _encoded(raw: bytes) -> bytes:
    return b64encode(raw).rstrip(b"=")


def _decoded(text: bytes) -> bytes:
    return b64decode(text + b"==")
