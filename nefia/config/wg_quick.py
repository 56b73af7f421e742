"""What nefia has to know of a tunnel's file (wg-quick(8), wg(8))."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from functools import cached_property, lru_cache
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import TypeAlias

from attrs import field, frozen

from nefia.base.text import PEER_NAME

MAX_FILE_BYTES = 4 * 1024 * 1024
MAX_PEERS = 10_000
MAX_PARSED_FILES = 8
"""That are kept: a new hub then has its many peers from the check of the configuration."""

Interface: TypeAlias = IPv4Interface | IPv6Interface

FILE_NAME = re.compile(r"(?P<interface>[a-zA-Z0-9_=+.-]{1,15})\.conf")
"""Fifteen is the kernel's limit for the name of an interface."""

_OWN = (
    *("privatekey", "listenport", "fwmark", "address", "dns", "mtu", "table", "saveconfig"),
    *("preup", "postup", "predown", "postdown"),
)
_PEER = ("publickey", "presharedkey", "allowedips", "endpoint", "persistentkeepalive")
_KNOWN = {"[interface]": _OWN, "[peer]": _PEER}
_SECRETS = ("privatekey", "presharedkey")
_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
"""Base64 of 32 bytes."""
_NAMING = re.compile(
    rf"#+\s*(?:(?:(?:friendly_)?name|client|begin|begin_peer)[\s=:]+)?({PEER_NAME})[\s#]*",
    re.IGNORECASE | re.ASCII,
)
"""A comment that names a peer, as people and the common set-up scripts write it."""
_WORD = re.compile("[a-z]{1,20}")
"""What is none may be a key that stands alone."""


@frozen(kw_only=True)
class HubPeer:
    """One [Peer]. Keys are base64; `endpoint` and `keepalive` as wg takes them. "" is none."""

    public_key: str
    name: str
    allowed_ips: tuple[Interface, ...] = ()
    preshared_key: str = field(default="", repr=False)
    endpoint: str = ""
    keepalive: str = ""

    @cached_property
    def networks(self) -> frozenset[str]:
        """`allowed_ips`, as wg and ip show them."""
        return frozenset(map(network_text, self.allowed_ips))

    @property
    def mistake(self) -> str:
        """For which wg would refuse it and all that come with it; "" if it has none."""
        if not _KEY.fullmatch(self.public_key):
            return "no PublicKey of 44 characters of base64"
        if not re.fullmatch("[0-9]{0,5}", self.keepalive) or int(self.keepalive or 0) > 65535:
            return "a PersistentKeepalive that is not from 0 to 65535"
        return ""


def network_text(ip: Interface) -> str:
    """By libc, which writes IPv4 within IPv6 otherwise than Python."""
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    return f"{socket.inet_ntop(family, ip.network.network_address.packed)}/{ip.network.prefixlen}"


@frozen(kw_only=True)
class Hub:
    """The file of a tunnel. Hooks are lines of bash in which `%i` is the interface."""

    private_key: str = field(default="", repr=False)
    listen_port: int | None = None
    addresses: tuple[Interface, ...] = ()
    table: str = "auto"
    has_dns: bool = False
    saves_config: bool = False
    pre_down: tuple[str, ...] = ()
    post_down: tuple[str, ...] = ()
    peers: tuple[HubPeer, ...] = ()

    def faulty_peers(self) -> Iterator[str]:
        """A sentence about the file for each."""
        return (f"has a peer, {p.name}, with {p.mistake}" for p in self.peers if p.mistake)


def read_hub(path: Path) -> Hub:
    """Raises OSError, and ValueError with a sentence."""
    with path.open("rb") as file:
        content = file.read(MAX_FILE_BYTES + 1)
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"is longer than {MAX_FILE_BYTES} bytes")
    return parse_hub(content.decode("utf-8", "replace"))


@lru_cache(maxsize=MAX_PARSED_FILES)
def parse_hub(text: str) -> Hub:
    """Raises ValueError with a sentence."""
    sections = list(_sections(text))
    for name, pairs in sections:
        _check(name, pairs)
    own = [pair for name, pairs in sections if name == "[interface]" for pair in pairs]
    peers = tuple(map(_peer, (pairs for name, pairs in sections if name == "[peer]"), _names(text)))
    if len(peers) > MAX_PEERS:
        raise ValueError(f"has {len(peers)} peers; {MAX_PEERS} are the most")
    return Hub(
        private_key=_last(own, "privatekey"),
        listen_port=next((_port(value) for value in reversed(_all(own, "listenport"))), None),
        addresses=_networks(own, "address"),
        table=_last(own, "table") or "auto",
        has_dns=bool(_all(own, "dns")),
        saves_config="true" in _all(own, "saveconfig")[-1:],
        pre_down=tuple(_all(own, "predown")),
        post_down=tuple(_all(own, "postdown")),
        peers=peers,
    )


Pairs: TypeAlias = list[tuple[str, str]]


def _sections(text: str) -> Iterator[tuple[str, Pairs]]:
    """By wg-quick's own rules: `#` begins a comment anywhere, keys are case-insensitive."""
    name, pairs = "", Pairs()
    for line in text.splitlines():
        stripped = line.partition("#")[0].strip()
        if stripped.startswith("["):
            yield name, pairs
            name, pairs = stripped.lower(), []
        elif stripped:
            key, _, value = stripped.partition("=")
            pairs.append((key.strip().lower(), value.strip()))
    yield name, pairs


def _check(section: str, pairs: Pairs) -> None:
    """wg would show the line, or the key, that it does not understand, which may be a secret."""
    for name, value in pairs:
        if name not in _KNOWN.get(section, ()):
            what = f'"{name}"' if _WORD.fullmatch(name) else "a line"
            where = f"in {section[:20]}" if section else "before any section"
            raise ValueError(f"has {what} {where}, which neither wg nor wg-quick knows")
        if name in _SECRETS and not _KEY.fullmatch(value):
            raise ValueError(f"has a {name} that is no key: 44 characters of base64")


def _names(text: str) -> Iterator[str]:
    """Of each [Peer], by a comment behind, below or above that line; "" without one."""
    lines = ["", *map(str.strip, text.splitlines()), ""]
    for above, line, below in zip(lines, lines[1:], lines[2:], strict=False):
        title, sign, comment = line.partition("#")
        if title.strip().lower() == "[peer]":
            found = filter(None, map(_NAMING.fullmatch, (sign + comment, below, above)))
            yield next((each[1] for each in found), "")


def name_for(public_key: str, allowed_ips: tuple[Interface, ...] = ()) -> str:
    """Of a peer that nobody has named: by its first address, or else its key."""
    mark = str(allowed_ips[0].ip)[-32:] if allowed_ips else public_key[:8]
    return "peer-" + re.sub("[^A-Za-z0-9.]+", "-", mark)


def _peer(pairs: Pairs, name: str) -> HubPeer:
    public_key, allowed_ips = _last(pairs, "publickey"), _networks(pairs, "allowedips")
    keepalive = _last(pairs, "persistentkeepalive")
    return HubPeer(
        public_key=public_key,
        name=name or name_for(public_key, allowed_ips),
        allowed_ips=allowed_ips,
        preshared_key=_last(pairs, "presharedkey"),
        endpoint=_last(pairs, "endpoint"),
        keepalive="" if keepalive.lower() in ("off", "0") else keepalive,
    )


def _last(pairs: Pairs, key: str) -> str:
    """As wg reads it: the last one counts, and spaces do not."""
    return "".join(next(reversed(_all(pairs, key)), "").split())


def _all(pairs: Pairs, key: str) -> list[str]:
    return [value for name, value in pairs if name == key]


def _networks(pairs: Pairs, key: str) -> tuple[Interface, ...]:
    words = " ".join(_all(pairs, key)).replace(",", " ").split()
    return tuple(ip_interface(word) for word in words)


def _port(value: str) -> int:
    if not value.isdecimal() or not 1 <= int(value) <= 65535:
        raise ValueError(f'has "{value[:20]}" for a ListenPort; write one from 1 to 65535')
    return int(value)
