"""The files that a Reactor names: its beacons' tokens, its certificate, its webhooks' secrets.

No message quotes what is in them: errors reach the log, and the history in the replicated state.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from fnmatch import fnmatchcase
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from nefia.base.encodings import decode_text
from nefia.base.errors import InvalidConfiguration, NefiaError, TLSFailed
from nefia.base.system import why_not_secret
from nefia.config.schema.keys import values_of
from nefia.config.schema.reactor import HEADER_VALUE, MAX_HEADERS, ReactorConfig, why_no_header

if TYPE_CHECKING:
    from ssl import SSLContext

MAX_TOKENS = 10_000
MAX_HOSTS = 64
"""Patterns of one token."""
MIN_SECRET_CHARACTERS = 16
MAX_FILE_BYTES = 2 * 1024 * 1024

Hosts: TypeAlias = tuple[str, ...]
"""For which a token may speak: names, with wildcards."""
ALL_HOSTS: Hosts = ("*",)

_HOST = re.compile(r"(?:\[[^\]\s]*\]|[^\s,;])+")
"""Hosts are separated by spaces, commas or semicolons."""
_HEX_LENGTHS, _BASE64_LENGTH = (32, 64, 128), 88
"""Of 16, 32 and 64 random bytes, and of 64, which `openssl rand -base64` prints in two lines."""


def is_among(host: str, hosts: Hosts) -> bool:
    return any(fnmatchcase(host, pattern) for pattern in hosts)


def read_tokens(path: Path) -> dict[bytes, Hosts]:
    """Of lines `TOKEN [HOST ...]`, in their order. Raises InvalidConfiguration."""
    lines = _lines(path)
    if len(lines) > MAX_TOKENS:
        raise InvalidConfiguration(
            f"{path} has more than {MAX_TOKENS} tokens; is it the right file?"
        )
    if not lines:
        raise InvalidConfiguration(f"{path} has no token; write one of random characters")
    for (where, line), (_, following) in pairwise(lines):
        if _is_wrapped(line, following.split()[0]):
            raise InvalidConfiguration(
                f"{where} seems to hold the first part of a token that goes on in the next line; "
                "join the two, or write the host * behind it if it is whole"
            )
    tokens: dict[bytes, Hosts] = {}
    for where, line in lines:
        word, *rest = line.split()
        hosts = _HOST.findall(" ".join(rest))
        if rest and not hosts:
            raise InvalidConfiguration(f"{where} has a comma and no host; remove it")
        token = _secret(word, where)
        if token in tokens:
            raise InvalidConfiguration(f"{where} repeats a token; write all its hosts on one line")
        if len(hosts) > MAX_HOSTS:
            raise InvalidConfiguration(f"{where} has more than {MAX_HOSTS} hosts; use wildcards")
        if any(host.startswith("#") for host in hosts):
            raise InvalidConfiguration(f"{where} ends in a comment; give that a line of its own")
        tokens[token] = tuple(hosts) or ALL_HOSTS
    return tokens


def _is_wrapped(line: str, following: str) -> bool:
    """Whether two lines are one token of a usual length that an editor or openssl has broken."""
    whole = line + following
    if re.fullmatch("[0-9a-fA-F]+", whole):
        return len(whole) in _HEX_LENGTHS and len(line) not in _HEX_LENGTHS
    is_base64 = re.fullmatch("[A-Za-z0-9+/]+={1,2}", whole) and len(whole) == _BASE64_LENGTH
    return bool(is_base64)


def read_secret(path: Path) -> bytes:
    """The key that a webhook's requests are signed with. Raises InvalidConfiguration."""
    match _lines(path):
        case [(where, line)]:
            return _secret(line, where)
    raise InvalidConfiguration(
        f"{path} has not exactly one secret; make one with `openssl rand -hex 32`"
    )


def read_headers(path: Path) -> dict[str, str]:
    """Of lines `Name: value`. Raises InvalidConfiguration."""
    headers = {}
    for where, line in _lines(path):
        name, _, value = (part.strip() for part in line.partition(":"))
        if not HEADER_VALUE.fullmatch(value):
            raise InvalidConfiguration(f"{where} is no header; write `Name: value`, in ASCII")
        if why := why_no_header(name):
            raise InvalidConfiguration(f"{where} {why}")
        headers[name] = value
    if len(headers) > MAX_HEADERS:
        raise InvalidConfiguration(f"{path} has more than {MAX_HEADERS} headers; write fewer")
    return headers


def _lines(path: Path) -> list[tuple[str, str]]:
    """Of a file that nobody else may read, but for empty ones and comments: where, and what."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
            found = os.fstat(file.fileno())
    except OSError as error:
        raise InvalidConfiguration(f"{path} cannot be read: {error.strerror}") from error
    if why := why_not_secret(path, found):
        raise InvalidConfiguration(f"{path} {why}")
    if len(content) > MAX_FILE_BYTES:
        raise InvalidConfiguration(
            f"{path} has more than {MAX_FILE_BYTES} bytes; is it the right file?"
        )
    lines = enumerate(map(str.strip, decode_text(content, "replace").splitlines()), 1)
    return [(f"line {n} of {path}", line) for n, line in lines if line and line[0] != "#"]


def _secret(text: str, where: str) -> bytes:
    if len(text) < MIN_SECRET_CHARACTERS or not text.isascii():
        raise InvalidConfiguration(
            f"{where} has no secret of {MIN_SECRET_CHARACTERS} or more ASCII characters; "
            "make one with `openssl rand -hex 32`"
        )
    return text.encode()


def server_context(config: ReactorConfig) -> SSLContext | None:
    """What beacons are met with, TLS 1.2 or newer; None without `tls_cert_file`.

    Beacons are no nodes, so the rules of SPEC 7 for certificates are not theirs: here the TLS of
    the standard library does.

    Raises TLSFailed, whose detail `key` says which file it is about.
    """
    if config.tls_cert_file is None or config.tls_key_file is None:
        return None
    import ssl

    key_file = config.tls_key_file
    try:
        if why := why_not_secret(key_file, key_file.stat()):
            raise TLSFailed(f"{key_file} {why}", key="tls_key_file")
        with key_file.open("rb") as file:
            if re.search(rb"BEGIN ENCRYPTED|Proc-Type: 4,ENCRYPTED", file.read(MAX_FILE_BYTES)):
                why = "is protected by a passphrase; remove that with `openssl pkey`"
                raise TLSFailed(f"{key_file} {why}", key="tls_key_file")
    except OSError as error:
        raise TLSFailed(
            f"{key_file} cannot be read: {error.strerror}", key="tls_key_file"
        ) from error
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        # A passphrase would be asked for on a terminal that a daemon does not have.
        context.load_cert_chain(config.tls_cert_file, key_file, password=b"")
    except (OSError, ValueError) as error:
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or str(error)
        if reason == "KEY_VALUES_MISMATCH":
            reason = (
                "the key is not that of the first certificate; a chain begins with the server's"
            )
        raise TLSFailed(
            f"{config.tls_cert_file} and {key_file} are not a certificate and its key in PEM "
            f"form: {reason}",
            key="tls_cert_file",
        ) from error
    return context


_READERS: dict[str, Callable[[Path], object]] = {
    "token_file": read_tokens,
    "secret_file": read_secret,
    "headers_file": read_headers,
}


def mistakes_of(config: ReactorConfig) -> list[tuple[str, str]]:
    """Keys and sentences, of all files that cannot be used."""
    found: list[tuple[str, str]] = []
    for key, value in values_of(config):
        if isinstance(value, Path) and (read := _READERS.get(key.rpartition(".")[2])):
            try:
                read(value)
            except NefiaError as error:
                found.append((key, error.message))
    if (config.tls_cert_file is None) != (config.tls_key_file is None):
        missing = "tls_key_file" if config.tls_key_file is None else "tls_cert_file"
        found.append((missing, "is missing; TLS needs a certificate and its key"))
    try:
        server_context(config)
    except NefiaError as error:
        found.append((str(error.details["key"]), error.message))
    return found
