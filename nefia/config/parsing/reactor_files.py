"""Reads the files that a Reactor names: beacon tokens, its certificate, and webhook secrets.

No message quotes their content, because errors reach the log and the replicated history.
"""

import re
import shlex
from collections.abc import Callable
from fnmatch import fnmatchcase
from itertools import pairwise, takewhile
from pathlib import Path
from typing import TypeAlias
lazy import ssl
lazy from ssl import SSLContext

from nefia.base.encodings import GARBLED, TYPOGRAPHIC_QUOTES, ZERO_WIDTH, invisible_character
from nefia.base.errors import InvalidConfiguration, NefiaError, Permission, TLSFailed
from nefia.base.secret_files import (
    UnusableFile,
    clean_lines,
    clean_pem,
    read_file,
    text_lines,
    why_unusable,
)
from nefia.config.schema.keys import values_of
from nefia.config.schema.portal import PortalConfig
from nefia.config.schema.reactor import MAX_HEADERS, ReactorConfig, why_no_header
from nefia.config.schema.service_base import HEADER_VALUE
from nefia.tls import keystore

MIN_SECRET_CHARACTERS = 16
MAX_TOKENS = 10_000
MAX_HOSTS = 64
"""The most host patterns for one token."""
MAX_FILE_BYTES = 2 * 1024 * 1024

Hosts: TypeAlias = tuple[str, ...]
"""The hosts for which a token may send events: names, with wildcards."""
ALL_HOSTS: Hosts = ("*",)

_GENERATED = re.compile(
    r"""
      [0-9a-fA-F]{16,}
    | [0-9a-fA-F]{8} (-[0-9a-fA-F]{4}){3} -[0-9a-fA-F]{12}
    | ([A-Za-z0-9+/]{4}){3,} [A-Za-z0-9+/]{2} [A-Za-z0-9+/=] =
    | [A-Za-z0-9] [A-Za-z0-9+/]{31,}
    """,
    re.VERBOSE,
)
"""Hex, a UUID, or base64 that is padded or long. No title and no host's name has such a form."""
_CHOSEN = re.compile(r"""[A-Za-z0-9][^.:,;|"']*""")
"""Any other token that may stand before hosts."""
_WORDS = re.compile(r"(?>[A-Za-z][a-z]+|[A-Z]{2,}|[vV]?\d+|[\W_])+")
"""A passphrase, or the first word of a title. Few random tokens have this form."""
_SURE_HOST = re.compile(r"[*?]|\[.\]|\w\.\w|\w:+\w|[A-Za-z][A-Za-z_-]+\d")
"""The part of a host that the words of a title lack: a wildcard, a dot or a number."""
_HEX_LENGTHS = (32, 64, 128)
"""The usual lengths of a token in hex: 16, 32 or 64 bytes."""
_HOST = re.compile(r"(?:\[[^\]\s]*\]|[^\s,;])+")
"""Hosts are separated by spaces, commas or semicolons."""
_MARK_HOST = (
    "If the line is right, put the first character of each host in brackets, as in [m]ail, which "
    "matches the same"
)
_CERTIFICATE = re.compile(rb"(?s)-----BEGIN [A-Z0-9 ]*CERTIFICATE-.*?CERTIFICATE-----\n")


def matches_host(host: str, hosts: Hosts) -> bool:
    return any(fnmatchcase(host, pattern) for pattern in hosts)


def how_to_make_secret(path: Path) -> str:
    """Return a command that writes a new private file with a random secret.

    It is one program, so that `sudo` or `docker exec` can stand before it.
    """
    script = f"umask 077; set -C; head -c 32 /dev/urandom | base64 > {shlex.quote(str(path))}"
    return shlex.join(["sh", "-c", script])


def read_tokens(path: Path, *, is_sender: bool = False) -> dict[bytes, Hosts]:
    """Read lines of the form `TOKEN [HOST ...]`, in order. Raises InvalidConfiguration.

    A line that may have been meant otherwise is refused. The host `*` settles that it is a token.
    A sender takes such a line as it is, since only the Reactor's file grants anything.
    """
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
                f"{where} seems to hold the first part of a token that continues on the next "
                "line; join the two lines, or add the host * if the token is complete"
            )
    tokens: dict[bytes, Hosts] = {}
    for where, line in lines:
        token, hosts = _token_and_hosts(line, where, is_sender=is_sender)
        if token in tokens:
            raise InvalidConfiguration(f"{where} repeats a token; write all its hosts on one line")
        tokens[token] = hosts
    return tokens


def tokens_in(content: bytes) -> set[str]:
    """Return the word in the token's place on each line, also of a file that has mistakes."""
    return {line.split()[0] for line in clean_lines(content) if not _is_comment(line)}


def _is_wrapped(line: str, following: str) -> bool:
    """Return whether two lines are one token of a usual length."""
    whole = line + following
    if re.fullmatch("[0-9a-fA-F]+", whole):
        return len(whole) in _HEX_LENGTHS and len(line) not in _HEX_LENGTHS
    return bool(re.fullmatch("[A-Za-z0-9+/]{86}==", whole))  # As `openssl rand -base64 64`.


def _token_and_hosts(line: str, where: str, *, is_sender: bool) -> tuple[bytes, Hosts]:
    word, *rest = line.split()
    if stray := invisible_character("".join([word, *rest])):
        raise InvalidConfiguration(f"{where} has {stray}; retype the line")
    hosts = _HOST.findall(" ".join(rest))
    if rest and not hosts:
        raise InvalidConfiguration(f"{where} has a comma and no host; remove the comma")
    # In `TOKEN web-1 // old`, the comment's words must not become hosts. `TOKEN // web-1` is
    # refused, because a token without hosts may send for all hosts.
    hosts = [*takewhile(lambda host: not host.startswith(("//", "/*", "--", "<!--")), hosts)]
    if (rest and not hosts) or any(host.startswith("#") for host in hosts):
        raise InvalidConfiguration(
            f"{where} ends in a comment; put the comment on a line of its own"
        )
    if not is_sender and (why := _why_no_token(word, hosts)):
        raise InvalidConfiguration(f"{where} {why}")
    token = _secret(word, where)
    if len(hosts) > MAX_HOSTS:
        raise InvalidConfiguration(f"{where} has more than {MAX_HOSTS} hosts; use wildcards")
    if any(host.startswith(("'", '"', *TYPOGRAPHIC_QUOTES)) for host in hosts):
        raise InvalidConfiguration(f"{where} has a host in quotes; remove the quotes")
    _require_text("".join(hosts), where)
    return token, tuple(hosts) or ALL_HOSTS


def _why_no_token(word: str, hosts: list[str]) -> str:
    """Return why a line may be something else than a token and its hosts, or ""."""
    if any(map(_GENERATED.fullmatch, hosts)):
        if _GENERATED.fullmatch(word):
            return f"seems to have two tokens; write each on a line of its own. {_MARK_HOST}"
        return f"seems to have the host before the token; write `TOKEN HOST`. {_MARK_HOST}"
    if _GENERATED.fullmatch(word) or hosts == ["*"]:
        return ""
    if len(word) < MIN_SECRET_CHARACTERS or not word.isascii():
        return ""  # `_secret` refuses it.
    if not hosts:
        return (
            "would be one token for every host, but is not hex, base64 or a UUID; add the host * "
            "if that is intended, write `TOKEN HOST` with a space, or begin a comment with #"
        )
    if not _CHOSEN.fullmatch(word):
        return (
            "does not begin with a token; write `TOKEN HOST` with a token of `openssl rand -hex "
            "32`, or begin a comment with #"
        )
    if _WORDS.fullmatch(word) and not all(map(_SURE_HOST.search, hosts)):
        return f"reads like a title; begin a comment with #. {_MARK_HOST}"
    return ""


def read_secret(path: Path) -> bytes:
    """Read the key that signs a webhook's requests. Raises InvalidConfiguration."""
    match _lines(path):
        case [(where, line)]:
            return _secret(line, where)
    raise InvalidConfiguration(
        f"{path} must hold exactly one secret, and a comment begins with #; create a secret with "
        "`openssl rand -hex 32`"
    )


def read_headers(path: Path) -> dict[str, str]:
    """Read lines of the form `Name: value`. Raises InvalidConfiguration."""
    headers = {}
    for where, line in _lines(path):
        name, _, value = (part.strip() for part in line.partition(":"))
        _require_text(f"{name}{value}".replace("\t", ""), where)
        if not HEADER_VALUE.fullmatch(value):
            raise InvalidConfiguration(f"{where} is not a header; write `Name: value`, in ASCII")
        if why := why_no_header(name):
            raise InvalidConfiguration(f"{where} {why}")
        headers[name] = value
    if len(headers) > MAX_HEADERS:
        raise InvalidConfiguration(f"{path} has more than {MAX_HEADERS} headers; write fewer")
    return headers


def _lines(path: Path) -> list[tuple[str, str]]:
    """Return each line of a private file as its location for messages, and its text.

    Blank lines and comments are left out.
    """
    try:
        content = read_file(path, MAX_FILE_BYTES, is_private=True)
    except (OSError, UnusableFile) as error:
        if isinstance(error, FileNotFoundError) and _may_be_secret(path):
            raise InvalidConfiguration(
                "names no file, and may be the secret itself; write the path of a file that has it"
            ) from None
        raise InvalidConfiguration(f"{path} {why_unusable(error)}") from error
    return [
        (f"line {number} of {path}", line)
        for number, line in enumerate(text_lines(content), 1)
        if not _is_comment(ZERO_WIDTH.sub("", line))
    ]


def _may_be_secret(path: Path) -> bool:
    """Return whether a path ends in a token or a header. Base64 may have slashes."""
    tails = ("/".join(path.parts[start:]) for start in range(len(path.parts)))
    is_token = any(_GENERATED.fullmatch(it) and not _WORDS.fullmatch(it) for it in tails)
    return is_token or ": " in str(path)


def _is_comment(line: str) -> bool:
    """A comment begins with `#`, or with a word of signs alone, such as `//` or `-----`."""
    first_word = "".join(line.split()[:1])
    return line.startswith("#") or not any(map(str.isalnum, first_word))


def _require_text(text: str, where: str) -> None:
    if GARBLED in text:
        raise InvalidConfiguration(f"{where} is not UTF-8 text; save the file as UTF-8")
    if stray := invisible_character(text):
        raise InvalidConfiguration(f"{where} has {stray}; retype the line")


def _secret(text: str, where: str) -> bytes:
    if not text.isascii():
        _require_text(text, where)
    if len(text) < MIN_SECRET_CHARACTERS or not text.isascii():
        raise InvalidConfiguration(
            f"{where} has no secret of {MIN_SECRET_CHARACTERS} or more ASCII characters; "
            "make one with `openssl rand -hex 32`"
        )
    return text.encode()


def server_context(config: ReactorConfig | PortalConfig) -> SSLContext | None:
    """Return the TLS context for beacons or browsers, or None without `tls_cert_file`.

    They are not nodes, so the rules for node certificates do not apply, and the standard
    library's TLS, 1.2 or newer, is enough. Raises TLSFailed, whose detail `key` is the
    configuration key of the file.
    """
    if config.tls_cert_file is None or config.tls_key_file is None:
        return None

    certificates = _read_pem(config.tls_cert_file, "tls_cert_file", "certificate")
    key = _read_pem(config.tls_key_file, "tls_key_file", "private key")
    if re.search(rb"BEGIN ENCRYPTED|Proc-Type: 4,ENCRYPTED", key):
        why = "is protected by a passphrase; remove it with `openssl pkey`"
        raise TLSFailed(f"{config.tls_key_file} {why}", key="tls_key_file")
    # OpenSSL wants the server's own certificate first, but some tools write the CA first.
    blocks = _CERTIFICATE.findall(certificates)
    reason = ""
    for chain in (certificates, b"".join(reversed(blocks))):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            with keystore.pem_in_memory(chain) as chain_path, keystore.pem_in_memory(key) as path:
                # Without a password, OpenSSL could prompt on a terminal that a daemon lacks.
                context.load_cert_chain(chain_path, path, password=b"")
        except (OSError, ValueError) as error:
            reason = getattr(error, "reason", None) or str(error)
        else:
            return context
    if reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        reason = "the key belongs to neither the first nor the last certificate"
    raise TLSFailed(
        f"{config.tls_cert_file} and {config.tls_key_file} are not a certificate and its key in "
        f"PEM form: {reason}",
        key="tls_cert_file",
    )


def _read_pem(path: Path, key: str, wanted: str) -> bytes:
    """Return the cleaned file, which must hold a `wanted`. Raises TLSFailed about `key`."""
    read = keystore.read_secret if key == "tls_key_file" else keystore.read_file
    try:
        content = read(path)
    except (Permission, TLSFailed) as error:
        raise TLSFailed(error.message, key=key) from error
    pem = clean_pem(content)
    if f"{wanted.upper()}-----".encode() not in pem:
        raise TLSFailed(f"{path} {keystore.why_not_pem(content, wanted)}", key=key)
    return pem


_READERS: dict[str, Callable[[Path], object]] = {
    "token_file": read_tokens,
    "secret_file": read_secret,
    "headers_file": read_headers,
}


def file_errors(config: ReactorConfig) -> list[tuple[str, str]]:
    """Return a key and a message for each file that cannot be used."""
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
