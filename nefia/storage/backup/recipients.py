"""The public keys that a backup is encrypted for, and the private keys that open it."""

import codecs
import re
from collections.abc import Iterable
from typing import Any

from nefia.base.errors import InvalidArgument, NotFound
from nefia.base.secret_files import clean_lines, clean_pem

try:
    import pyrage as pyrage
except ImportError:
    raise NotFound(
        "nefia was installed without support for encrypted backups",
        hint="reinstall it as nefia[backup]: in its checkout, run pipx install --force "
        "'.[backup]' or uv tool install '.[backup]'",
    ) from None

_PUBLIC_KEY = re.compile(r"age1[0-9a-z]{58}|ssh-(?:ed25519|rsa) AAAA[A-Za-z0-9+/]+=*")
_PART_OF_KEY = re.compile(r"age1[0-9a-z]{20}|AAAA[A-Za-z0-9+/]{20}|AGE-SECRET-KEY")
_AGE_KEY = re.compile(r"(?i)AGE-SECRET-KEY-1[0-9A-Z]*")
_PEM_KEY = re.compile(rb"(?s)-----BEGIN ([A-Z ]*PRIVATE KEY)-----\n.*?-----END \1-----\n")


def parse_recipients(values: Iterable[str]) -> list[Any]:
    """Return a recipient for every age or SSH public key in `values`. Raises InvalidArgument."""
    keys: list[str] = []
    for value in values:
        # Of a file in UTF-16, "$(cat FILE)" drops the zero bytes and keeps the byte order mark.
        raw = value.encode(errors="surrogateescape")
        lines = clean_lines(raw.removeprefix(codecs.BOM_UTF16_LE).removeprefix(codecs.BOM_UTF16_BE))
        for line in [each for each in lines if each and each[0] != "#"] or [""]:
            # An SSH key's comment may follow it, but nothing that could be another key.
            if not _PUBLIC_KEY.match(line) or _PART_OF_KEY.search(_PUBLIC_KEY.sub("", line)):
                raise _no_recipient(len(keys) + 1, len(_PUBLIC_KEY.findall(line)))
            keys += _PUBLIC_KEY.findall(line)
    recipients = {}
    for number, key in enumerate(keys, 1):
        kind = pyrage.ssh if key.startswith("ssh-") else pyrage.x25519
        try:
            recipients[key] = kind.Recipient.from_str(key)
        except pyrage.RecipientError:
            raise _no_recipient(number) from None
    return [*recipients.values()]


def _no_recipient(number: int, in_line: int = 0) -> InvalidArgument:
    # The text is not repeated, because it may be a private key.
    return InvalidArgument(
        f"recipient {number}{', or one in its line,' if in_line else ''} is not a supported "
        "public key",
        hint="give whole keys, one a line, which begin with age1, ssh-ed25519 or ssh-rsa",
    )


def parse_identities(content: bytes, where: str) -> list[Any]:
    """Return all age and SSH private keys in a file that can be used. Raises InvalidArgument."""
    lines = [line for line in clean_lines(content) if line and line[0] != "#"]
    text, identities = "\n".join(lines), []
    keys = [(pyrage.x25519.Identity.from_str, key.upper()) for key in _AGE_KEY.findall(text)]
    blocks = _PEM_KEY.finditer(clean_pem(text.encode()))
    for parse, key in keys + [(pyrage.ssh.Identity.from_buffer, each[0]) for each in blocks]:
        try:
            identities.append(parse(key))
        except pyrage.IdentityError:
            continue  # Another of the keys may be the one that is needed.
    if identities:
        return identities
    if keys:
        raise InvalidArgument(
            f"the age key in {where} is incomplete or mistyped",
            hint="it has 74 characters on one line; copy it again",
        )
    if _PUBLIC_KEY.match(text):
        raise InvalidArgument(f"{where} holds a public key", hint="give its private key")
    if text.startswith("PuTTY-User-Key-File"):
        raise InvalidArgument(
            f"{where} holds a key in PuTTY's format",
            hint="convert it with puttygen FILE -O private-openssh -o NEW",
        )
    if text.startswith(("age-encryption.org/", "-----BEGIN AGE ENCRYPTED")):
        raise InvalidArgument(
            f"{where} is itself encrypted with age", hint="give --identity <(age --decrypt FILE)"
        )
    raise InvalidArgument(
        f"{where} holds no age key, and no whole Ed25519 or RSA key for SSH without a passphrase",
        hint="give the private key. To remove a passphrase, run ssh-keygen -p -f on a copy",
    )
