"""Parses and formats the values that people read: "1m30s", "64MiB", times, "[::1]:9700".

Durations are seconds in the program and Go-style text outside it. Sizes are bytes. Both are parsed
with integer arithmetic, so that no rounding changes what was written. Times are RFC 3339 in UTC.
The module also makes untrusted text safe to show, and measures the nesting of JSON text.
"""

import math
import re
from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import accumulate
lazy from ipaddress import IPv4Address, IPv6Address

MAX_QUANTITY_CHARACTERS = 64
MAX_DURATION_NANOSECONDS = 2**63 - 1
"""292 years, Go's limit."""
MAX_SIZE_BYTES = 2**63 - 1

MAX_PEER_NAME_CHARACTERS = 40
"""A tunnel peer's name is shorter than a WireGuard key, so that the two cannot be confused."""
PEER_NAME_LETTERS = (
    r"A-Za-z0-9\u00c0-\u061b\u061d-\u167f\u1681-\u17ff\u1810-\u1fff\u3041-\ud7ff\uf900-\ufdcf"
    r"\U00020000-\U000323af"
)
"""Unicode's scripts, without spaces and text direction marks.

They are explicit ranges because all nodes must agree, and `str.isalpha` differs between versions of
Python.
"""
PEER_NAME = rf"[{PEER_NAME_LETTERS}][{PEER_NAME_LETTERS}._@-]{{0,{MAX_PEER_NAME_CHARACTERS - 1}}}"

_NANOSECONDS = {
    "d": 86_400_000_000_000,
    "h": 3_600_000_000_000,
    "m": 60_000_000_000,
    "s": 1_000_000_000,
    "ms": 1_000_000,
    "us": 1_000,
    "\N{MICRO SIGN}s": 1_000,
    "\N{GREEK SMALL LETTER MU}s": 1_000,
    "ns": 1,
}
_BYTES = {
    "B": 1,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
    "kB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
}
_BINARY_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")

_QUANTITY = re.compile(r"(?P<whole>[0-9]*)(?:\.(?P<fraction>[0-9]*))?(?P<unit>[^0-9.]*)")

_EPOCH = datetime(1970, 1, 1)  # In UTC. It is naive so that it is formatted without an offset.


def parse_duration(text: str) -> float:
    """Return the seconds, never negative, in Go-style text such as "500ms", "1.5h" or "1m30s".

    Unlike Go, it also takes days of 24 hours, as in "90d".

    Raises ValueError with a message that says what is wrong and what to write instead.
    """
    total = (
        0 if text == "0" else _sum_of(text, _NANOSECONDS, 'a duration such as "500ms" or "1m30s"')
    )
    if total > MAX_DURATION_NANOSECONDS:
        raise ValueError(f'"{text}" is longer than 292 years; write a shorter duration')
    return total / 10**9


def format_duration(seconds: float) -> str:
    """Return text such as "1h30m" or "250us", which `parse_duration` reads to the nanosecond."""
    assert 0 <= seconds < math.inf, seconds
    rest = round(seconds * 10**9)
    if rest < _NANOSECONDS["s"]:
        unit = next((u for u in ("ms", "us") if rest >= _NANOSECONDS[u]), "ns")
        return _decimal(rest, _NANOSECONDS[unit]) + unit if rest else "0s"
    parts = []
    for unit in ("h", "m"):
        count, rest = divmod(rest, _NANOSECONDS[unit])
        parts.append(f"{count}{unit}" if count else "")
    parts.append(_decimal(rest, _NANOSECONDS["s"]) + "s" if rest else "")
    return "".join(parts)


def format_days(seconds: float) -> str:
    """Like `format_duration`, but write whole days as "30d"."""
    days, rest = divmod(seconds, 24 * 3600)
    return format_duration(seconds) if rest else f"{days:.0f}d"


def parse_size(text: str) -> int:
    """Return the bytes in text such as "64MiB" (a binary unit), "1.5GB" (decimal) or "512B".

    Raises ValueError with a message that says what is wrong and what to write instead.
    """
    total = 0 if text == "0" else _sum_of(text, _BYTES, 'a size such as "64MiB" or "2GB"')
    if total > MAX_SIZE_BYTES:
        raise ValueError(f'"{text}" is more than {MAX_SIZE_BYTES} bytes; write a smaller size')
    return total


def format_size(size_bytes: int) -> str:
    """Return text such as "64MiB" or "1.5GiB": the largest binary unit, with one decimal."""
    assert size_bytes >= 0, size_bytes
    amount = float(size_bytes)
    for unit in _BINARY_UNITS[:-1]:
        # An amount that would round up to 1024 belongs to the next unit.
        if round(amount, 1) < 1024:
            return f"{round(amount, 1):g}{unit}"
        amount /= 1024
    return f"{round(amount, 1):.1f}".removesuffix(".0") + _BINARY_UNITS[-1]


def _sum_of(text: str, units: dict[str, int], wanted: str) -> int:
    """Return the sum of the quantities in `text`, each rounded down to the smallest unit."""
    if len(text) > MAX_QUANTITY_CHARACTERS:
        raise ValueError(f'"{text[:16]}..." is too long; write {wanted}')
    if not text:
        raise ValueError(f'"" is empty; write {wanted}')
    if text.startswith("-"):
        raise ValueError(f'"{text}" is negative; write {wanted}')
    total = 0
    position = 0
    while position < len(text):
        match = _QUANTITY.match(text, position)
        assert match is not None, "every part of the pattern may be empty"
        whole, fraction, unit = match["whole"], match["fraction"] or "", match["unit"]
        if not whole and not fraction:
            raise ValueError(f'"{text}" cannot be read; write {wanted}')
        if not unit:
            raise ValueError(f'"{text}" has a number without a unit; write {wanted}')
        if unit not in units:
            known = ", ".join(filter(str.isascii, units))
            raise ValueError(f'"{text}" has the unknown unit "{unit}"; use {known}')
        scale = units[unit]
        total += int(whole or "0") * scale + int(fraction or "0") * scale // 10 ** len(fraction)
        position = match.end()
    return total


def _decimal(amount: int, scale: int) -> str:
    """Return `amount / scale` as an exact decimal. `scale` must be a power of ten."""
    whole, rest = divmod(amount, scale)
    digits = str(rest).zfill(len(str(scale)) - 1).rstrip("0") if rest else ""
    return f"{whole}.{digits}" if digits else str(whole)


# Times.


def format_instant(utc_ms: int) -> str:
    """Format Unix milliseconds as "2026-12-17T18:09:51.250Z"."""
    seconds, ms = divmod(utc_ms, 1000)
    return f"{_second(seconds)}.{ms:03}Z"


def format_second(utc_seconds: float) -> str:
    """Format Unix seconds, rounded down, as "2026-12-17T18:09:51Z"."""
    return f"{_second(math.floor(utc_seconds))}Z"


@lru_cache(maxsize=1024)
def _second(seconds: int) -> str:
    """Format a second. It is cached because the times in one response are usually close."""
    return (_EPOCH + timedelta(seconds=seconds)).isoformat()


# Names.

MAX_SHOWN_CHARACTERS = 80
MAX_LISTED_KEYS = 5
MAX_HOST_NAME_CHARACTERS = 253
WILDCARDS = ("0.0.0.0", "::")
"""The hosts that stand for all addresses of a machine."""

_NODE_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_HOST_LABEL = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")
_HOST_AND_PORT = re.compile(r"(?P<host>\[[^\]]*\]|[^\[\]:]*):(?P<port>[0-9]{1,5})", re.ASCII)


class InvalidValue(ValueError):
    """An error whose message says what is wrong with a value, then what to write instead."""


def listed(keys: Sequence[str]) -> str:
    """Join the keys for a message, and abbreviate a long list."""
    more = len(keys) - MAX_LISTED_KEYS
    return ", ".join(keys[:MAX_LISTED_KEYS]) + (f" and {more} more" if more > 0 else "")


def parse_node_id(text: str) -> str:
    """Return `text` if it is a valid node id. Raises ValueError."""
    if not _NODE_ID.fullmatch(text):
        raise InvalidValue(
            f"{quoted(text)} is not a node id; write 1 to 63 letters, digits, dots, hyphens and "
            "underscores that begin with a letter or digit"
        )
    return text


def parse_address(text: str) -> tuple[str, int]:
    """Split `host:port`, `1.2.3.4:port` or `[IPv6]:port` into host, without brackets, and port.

    Raises ValueError with a message that says what is wrong and what to write instead.
    """
    match = _HOST_AND_PORT.fullmatch(text)
    if match is None:
        raise InvalidValue(_why_no_address(text))
    host, port = match["host"], int(match["port"])
    if not 1 <= port <= 65535:
        raise InvalidValue(f"{quoted(text)} has an invalid port; write a port from 1 to 65535")
    if not (_is_ip(host[1:-1], 6) if host.startswith("[") else _is_host(host)):
        raise InvalidValue(
            f"{quoted(text)} has an invalid host; write a host name, an IPv4 address or [IPv6] "
            "before the port"
        )
    return host.strip("[]"), port


def format_address(host: str, port: int) -> str:
    """Join a host and a port. This is the inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _why_no_address(text: str) -> str:
    if _is_ip(text, 6) or _is_ip(text.rpartition(":")[0], 6):
        return f'{quoted(text)} is ambiguous; write IPv6 addresses in brackets: "[fe80::1]:9700"'
    if ":" not in text.rpartition("]")[2]:
        return f'{quoted(text)} has no port; write host:port, such as "10.99.0.1:9700"'
    return f'{quoted(text)} is not an address; write host:port, such as "10.99.0.1:9700"'


def _is_host(host: str) -> bool:
    labels = host.removesuffix(".").split(".")
    if labels[-1].isdigit():
        return _is_ip(host, 4)
    return len(host) <= MAX_HOST_NAME_CHARACTERS and all(map(_HOST_LABEL.fullmatch, labels))


def ip_of(host: str) -> IPv4Address | IPv6Address | None:
    import ipaddress

    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return True if what is sent to this host never leaves the machine. It looks no name up."""
    ip = ip_of(host)
    return host == "localhost" if ip is None else ip.is_loopback


@lru_cache(256)  # It is asked for each datagram.
def is_public(host: str) -> bool:
    """Return True for an IP address of the internet. It looks no name up."""
    ip = ip_of(host)
    mapped: IPv4Address | None = getattr(ip, "ipv4_mapped", None)
    return ip is not None and (mapped or ip).is_global


def _is_ip(host: str, version: int) -> bool:
    ip = ip_of(host)
    return ip is not None and ip.version == version


# Untrusted text.

_NOT_PRINTABLE = re.compile(
    "["
    r"\x00-\x1f\x7f-\x9f"  # Control characters.
    r"\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"  # Separators other than the space.
    r"\xad\u0600-\u0605\u061c\u06dd\u070f\u0890\u0891\u08e2\u180e"  # Invisible format characters.
    r"\u200b-\u200f\u202a-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\U000110bd\U000110cd"
    r"\U00013430-\U0001343f\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e007f"
    r"\ud800-\udfff"  # Surrogates.
    r"\ue000-\uf8ff\U000f0000-\U0010ffff"  # Private use.
    r"\ufdd0-\ufdef\ufffe\uffff"  # Noncharacters.
    "]"
)
"""Replicas refuse entries by this set, so it must never change."""


def is_printable(text: str) -> bool:
    """Like `str.isprintable`, but the same on every version of Python.

    `str.isprintable` also refuses the characters that its Python's Unicode has not assigned yet,
    such as a new emoji. So use this function for all text that members store or exchange.
    """
    return text.isprintable() if text.isascii() else not _NOT_PRINTABLE.search(text)


def printable(text: str, most: int = MAX_SHOWN_CHARACTERS) -> str:
    """Replace the characters that could control a terminal, and truncate long text."""
    visible = "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in text)
    return visible if len(visible) <= most else visible[:most] + "..."


CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u206f]")
"""Matches control characters other than line feed and tab, and text direction marks."""


def without_controls(text: str) -> str:
    """Replace control characters, so that remote text cannot control a terminal."""
    if text.replace("\n", "").isprintable():  # This takes a third of the time of a search.
        return text
    return CONTROLS.sub("\N{REPLACEMENT CHARACTER}", text)


def quoted(text: str) -> str:
    """Return `text` in quotes, safe to show in a message."""
    return f'"{printable(text)}"'


# The structure of JSON text.

_NO_STRUCTURE = bytes(set(range(256)) - set(b'[{}]"'))
_UP, _DOWN = b"\x01", b"\xff"
"""The steps +1 and -1, as signed bytes."""
_STEPS = bytes.maketrans(b"[{}]", 2 * _UP + 2 * _DOWN)


def nesting(text: bytes) -> int:
    """Return the depth of valid JSON: 0 for a scalar, 1 for an array of scalars."""
    return max(accumulate(memoryview(_steps(text)).cast("b")), default=0)


def containers(text: bytes) -> int:
    """Return the number of arrays and objects in valid JSON."""
    return _steps(text).count(_UP)


def _steps(text: bytes) -> bytes:
    """Return one step for each bracket outside strings.

    There is no Python loop, so that half a million small arrays do not block other requests.
    """
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    return b"".join(text.translate(_STEPS, _NO_STRUCTURE).split(b'"')[::2])


def capitalized(text: str) -> str:
    """Return it with a capital. Unlike `str.capitalize`, leave the rest as it is."""
    return text[:1].upper() + text[1:]


def first_sentence(text: str) -> str:
    """Return it with a capital and a period, unless it begins with a command."""
    said = re.split(r"(?<=\S)\. (?=[A-Z]|nefia )", text)[0].removesuffix(".")
    if not said.startswith("nefia "):
        said = capitalized(said)
    return said and f"{said}."


def names_node(text: str, node_id: str) -> bool:
    return node_id in re.split(r"[\s,;:'()]", text)
