"""Encrypts and decrypts backups in the age format (age-encryption.org/v1), with pyrage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from nefia.base.errors import DataDamaged, InvalidArgument, NefiaError, NotFound, Permission
from nefia.base.text import printable

try:
    import pyrage
except ImportError:
    raise NotFound(
        "nefia was installed without support for encrypted backups",
        hint="reinstall it as nefia[backup]: in its checkout, run pipx install --force "
        "'.[backup]' or uv tool install '.[backup]'",
    ) from None

MAGIC = b"age-encryption.org/v1\n"
_WITH_PASSPHRASE = MAGIC + b"-> scrypt "


def parse_recipient(key: str) -> Any:
    """Return the recipient for an age or SSH public key. Raises InvalidArgument."""
    key = key.strip()
    kind = pyrage.ssh if key.startswith("ssh-") else pyrage.x25519
    try:
        return kind.Recipient.from_str(key)
    except pyrage.RecipientError:
        # The text is not repeated, because it may be a private key.
        raise InvalidArgument(
            "a recipient is not a supported public key",
            hint="give the key itself, which begins with age1, ssh-ed25519 or ssh-rsa",
        ) from None


def parse_identities(content: bytes, where: str) -> list[Any]:
    """Return the keys in a file of age-keygen, or an SSH private key. Raises InvalidArgument."""
    lines = map(str.strip, content.decode(errors="replace").splitlines())
    try:
        keys = [line for line in lines if line.startswith("AGE-SECRET-KEY-")]
        return [*map(pyrage.x25519.Identity.from_str, keys)] or [
            pyrage.ssh.Identity.from_buffer(content)
        ]
    except pyrage.IdentityError:
        raise InvalidArgument(
            f"{where} holds no age key, and no Ed25519 or RSA key for SSH without a passphrase",
            hint="give the private key. To remove a passphrase, run ssh-keygen -p -f on a copy",
        ) from None


def encrypt(plain: bytes, secret: str | Sequence[Any]) -> bytes:
    """Encrypt with a passphrase, or for recipients."""
    if isinstance(secret, str):
        return bytes(pyrage.passphrase.encrypt(plain, secret))
    return bytes(pyrage.encrypt(plain, secret))


def has_passphrase(sealed: bytes) -> bool:
    """Return whether the file opens with a passphrase, rather than with a key."""
    return sealed.startswith(_WITH_PASSPHRASE)


def decrypt(sealed: bytes, secret: str | Sequence[Any], where: str) -> bytes:
    """Decrypt with a passphrase, or with identities. Raises Permission and DataDamaged."""
    try:
        if isinstance(secret, str):
            return bytes(pyrage.passphrase.decrypt(sealed, secret))
        return bytes(pyrage.decrypt(sealed, secret))
    except pyrage.DecryptError as error:
        raise _explained(str(error), where) from None


def _explained(reason: str, where: str) -> NefiaError:
    """Tell the causes apart by the library's message, since it has one exception for all."""
    otherwise = "if it is right, the first lines of the file are corrupt: use another copy"
    if reason.startswith("Decryption failed"):
        return Permission(f"the passphrase does not open {where}", hint=f"check it; {otherwise}")
    if reason.startswith("No matching keys"):
        return Permission(f"the key does not open {where}", hint=f"check it; {otherwise}")
    if reason.startswith("Excessive work"):
        return DataDamaged(
            f"{where} is corrupt, or was encrypted on a much faster machine",
            hint="retry while this machine is idle, or use another copy",
        )
    detail = printable(reason.partition("\n")[0])
    return DataDamaged(f"{where} is corrupt or incomplete ({detail})", hint="use another copy")
