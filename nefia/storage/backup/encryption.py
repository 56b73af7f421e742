"""Encrypts and decrypts backups as streams, in the age format (age-encryption.org/v1)."""

import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO, TypeAlias

from nefia.base.errors import DataDamaged, NefiaError, OutOfResources, Permission, TooLarge
from nefia.base.memory import spare_bytes
from nefia.base.text import format_size, printable
from nefia.storage.backup import passphrase_mode
from nefia.storage.backup.archive import MAX_BYTES
from nefia.storage.backup.passphrase_mode import MAGIC, Corrupt, Header, Read
from nefia.storage.backup.recipients import pyrage

MAX_HEADER_BYTES = 1024 * 1024
"""That is enough for a thousand recipients."""

Write: TypeAlias = Callable[[bytes], object]
Encrypt: TypeAlias = Callable[[Read, Write], None]


def with_passphrase(passphrase: bytes) -> Encrypt:
    """Derive the key now, so that scrypt's memory is free again before the content is loaded."""
    require_memory(1024 << passphrase_mode.WORK_FACTOR, "a passphrase", "or use --recipient")
    header, file_key = Header.new(passphrase)

    def encrypt(read: Read, write: Write) -> None:
        write(header.text)
        for part in passphrase_mode.encrypted(read, file_key):
            write(part)

    return encrypt


def for_recipients(recipients: Sequence[Any]) -> Encrypt:
    def encrypt(read: Read, write: Write) -> None:
        # pyrage ignores an error of its last write, so it only ever writes to this buffer.
        buffer, errors = BytesIO(), []

        def drain_and_read(size: int) -> bytes:
            try:
                write(buffer.getvalue())
            except BaseException as error:
                errors.append(error)  # pyrage would keep only its text.
                raise
            buffer.seek(0)
            buffer.truncate()
            return read(size)

        try:
            pyrage.encrypt_io(SimpleNamespace(read=drain_and_read), buffer, recipients)
        except pyrage.EncryptError as error:
            raise (errors[0] if errors else error) from None
        write(buffer.getvalue())

    return encrypt


def require_memory(size_bytes: int, what: str, otherwise: str) -> None:
    """Raise OutOfResources before the kernel would kill this process, or the daemon beside it."""
    if size_bytes > (spare := spare_bytes()):
        raise OutOfResources(
            f"{what} needs {format_size(size_bytes)} of memory, and this process can get only "
            f"{format_size(spare)} more",
            hint=f"give it more memory, {otherwise}",
            full=False,
            changed=False,
        )


class SealedFile:
    """A backup that is read only once, so that its digest is that of what was decrypted."""

    def __init__(self, file: BinaryIO, path: Path) -> None:
        """Look at the size and the first bytes. Raises DataDamaged and TooLarge."""
        self._file, self._path = file, path
        self._hasher, self._read_bytes = hashlib.sha256(), 0
        self._size_bytes = os.fstat(file.fileno()).st_size
        start = self._more(len(MAGIC))
        if start != MAGIC:
            raise _foreign(start, path)
        self._require_small(self._size_bytes)
        start += self._more(MAX_HEADER_BYTES)
        if b"\n--- " not in start:
            raise self._corrupt("no end of the header")
        self.has_passphrase = start.startswith(passphrase_mode.BEGINNING)
        self._start = BytesIO(start)

    def header(self) -> Header:
        """Return the header of a file with a passphrase. Raises DataDamaged and OutOfResources."""
        try:
            header = Header.parse(self._start.getvalue())
        except Corrupt as error:
            raise self._corrupt(error) from None
        require_memory(
            header.memory_bytes,
            f"the passphrase of {self._path}",
            f"or encrypt it again on a larger machine: age -d {self._path} | age -r KEY > NEW",
        )
        return header

    def with_passphrase(self, header: Header, spellings: Iterable[bytes]) -> tuple[BytesIO, bytes]:
        """Return the content, and the spelling that opened it. Raises like `with_identities`."""
        try:
            for passphrase in spellings:
                if file_key := header.file_key(passphrase):
                    self._start.seek(len(header.text))
                    plain = self._new_buffer()
                    plain.writelines(passphrase_mode.decrypted(self._read, file_key))
                    return plain, passphrase
        except Corrupt as error:
            raise self._corrupt(error) from None
        raise self._not_opened("passphrase")

    def with_identities(self, identities: Sequence[Any]) -> BytesIO:
        """Return the content. Raises Permission, DataDamaged, TooLarge and OutOfResources."""
        plain = self._new_buffer()
        try:
            pyrage.decrypt_io(SimpleNamespace(read=self._read), plain, identities)
        except (pyrage.DecryptError, OSError) as error:
            if getattr(error, "errno", None):  # pyrage's own OSError has no number.
                raise
            if str(error).startswith("No matching keys"):
                raise self._not_opened("key") from None
            raise self._corrupt(error) from None
        return plain

    def digest(self) -> str:
        """Read the rest, and return the file's SHA-256."""
        while self._more(MAX_HEADER_BYTES):
            pass
        return self._hasher.hexdigest()

    def _new_buffer(self) -> BytesIO:
        require_memory(self._size_bytes, str(self._path), "or use a larger machine")
        return BytesIO()

    def _read(self, size: int) -> bytes:
        part = self._start.read(size)
        return part + self._more(size - len(part))

    def _more(self, size: int) -> bytes:
        part = self._file.read(size)
        self._hasher.update(part)
        self._read_bytes += len(part)
        self._require_small(self._read_bytes)  # A pipe has no size to look at.
        return part

    def _require_small(self, size_bytes: int) -> None:
        if size_bytes > MAX_BYTES:
            raise TooLarge(
                f"{self._path} is larger than {format_size(MAX_BYTES)}, so it is not a file of "
                "nefia backup"
            )

    def _not_opened(self, secret: str) -> NefiaError:
        return Permission(
            f"the {secret} does not open {self._path}",
            hint="check it; if it is right, the first lines of the file are corrupt: use another "
            "copy",
        )

    def _corrupt(self, reason: object) -> NefiaError:
        detail = printable(str(reason).partition("\n")[0])
        return DataDamaged(
            f"{self._path} is corrupt or incomplete ({detail})", hint="use another copy"
        )


def _foreign(start: bytes, path: Path) -> DataDamaged:
    if not start:
        return DataDamaged(
            f"{path} is empty",
            hint="use another copy; if it comes through docker exec or docker run, add -i there",
        )
    if start == MAGIC.replace(b"\n", b"\r") or start.startswith(
        (b"\xff\xfea\0", b"\xef\xbb\xbfage")
    ):
        return DataDamaged(
            f"{path} is corrupt, because it was copied or saved as text",
            hint="copy the original again, as a binary file",
        )
    if start.startswith(b"-----BEGIN AGE"):
        return DataDamaged(
            f"{path} is an age file in ASCII armor, which nefia backup does not write",
            hint=f"remove the armor: sed /^-----/d {path} | base64 -di > NEW",
        )
    return DataDamaged(
        f"{path} is not a file of nefia backup, or its beginning is corrupt",
        hint="for a file of nefia snapshot save, use nefia snapshot restore",
    )
