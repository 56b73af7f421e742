"""Checks and limits for the values of tunnel peers, in commands and in records.

These values reach wg and ip, as root, on every later leader. So each has a strict form, in which it
cannot be taken for an option or begin a new line.
"""

import re
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Protocol, TypeAlias

from nefia.api.hub import access
from nefia.api.hub.grants import MAX_PERSON_CHARACTERS
from nefia.api.hub.tunnels import MAX_ALLOWED_IPS as MAX_ALLOWED_IPS
from nefia.api.hub.tunnels import MAX_DNS, MAX_MTU, MAX_OWNER_CHARACTERS, MAX_ROUTES, MIN_MTU
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import PEER_NAME
from nefia.state.validation import between, not_empty, text_bytes

MAX_RESERVED = 16_384
"""The most networks that a tunnel's file may reserve within the tunnel's own."""
MAX_16_BITS = 65_535
"""The largest port, and the longest keepalive in seconds."""
SEALED_BYTES = 48
MAX_NETWORKS = 10_000
"""Below feature level 3, the most networks of all peers of all tunnels, removed ones too."""
MAX_NETWORKS_TO_REMOVE = 2 * MAX_NETWORKS
"""The same limit for removals, so that a file's peers can be removed from a full state."""
MAX_LIVE_NETWORKS = 40_000
"""From feature level 3 on, the most networks of all peers that are not removed."""
MAX_KEYS = 50_000
"""From feature level 3 on, the most peers of all tunnels, removed ones too."""
MAX_ALL_KEYS = 70_000
"""The most keys that can be removed, disabled or seen. Files have peers too, so it is higher."""
MAX_KEPT_ADDRESSES = 2
"""A removed peer reserves at most this many single addresses, and no network."""
MAX_CLIENT_TEXTS = 200_000
"""The most routes, name servers and search domains that all peers remember together."""
MAX_DEFAULTS = 1_000
"""The most tunnels that have defaults."""
MAX_DEVICES = 100
"""The most devices that one person can be allowed to make."""
MAX_CLAIMS = 300
"""The most claim values that a sign-in keeps. A portal's configuration names no more."""
MAX_RESTRICTED_TUNNELS = 100
"""The most tunnels that can be given access rules."""

Span: TypeAlias = tuple[int, int]
"""The first and last address of a network as numbers. IPv6 is offset to lie above IPv4."""

_FIRST_OF_IPV6 = 1 << 128
_KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
_HASH = re.compile(r"[0-9a-f]{64}")
_NAME = re.compile(PEER_NAME)
_NETWORK = re.compile(r"[0-9a-f:.]{2,39}/[0-9]{1,3}")
_ENDPOINT = re.compile(r"(?:([0-9.]+)|\[([0-9a-f:.]+)\]):([0-9]{1,5})")
_DNS = re.compile(r"[A-Za-z0-9_.:~-]{1,255}")
_NOT_IN_OWNER = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, marks of text direction, and surrogates. Unlike `str.isprintable`, this is
the same in every version of Python."""
_UNROUTABLE = (
    *("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4"),
    *("::/64", "fe80::/10", "ff00::/8"),
)
"""Unspecified, loopback, link-local and multicast addresses (RFC 6890)."""


@lru_cache(maxsize=MAX_LIVE_NETWORKS + MAX_RESERVED)
def span_of(text: str) -> Span:
    """Parse a network. Raises InvalidArgument."""
    try:
        network = ip_network(text if _NETWORK.fullmatch(text) else "")
    except ValueError:
        raise InvalidArgument('A network is written as "10.1.0.0/16" or "fd00::7/128".') from None
    first = int(network.network_address) + (_FIRST_OF_IPV6 if network.version == 6 else 0)
    return first, first + network.num_addresses - 1


def host_at(number: int) -> str:
    """Return the single address that has this number in a `Span`, written as a network."""
    is_ipv4 = number < _FIRST_OF_IPV6
    return str(IPv4Network(number) if is_ipv4 else IPv6Network(number - _FIRST_OF_IPV6))


def overlap(one: str, other: str) -> bool:
    first, last = span_of(one)
    others_first, others_last = span_of(other)
    return first <= others_last and others_first <= last


def is_key(text: str) -> bool:
    return bool(_KEY.fullmatch(text))


def is_endpoint(text: str) -> bool:
    """Accept an IP address with a port. An unknown host name would keep a hub from starting."""
    found = _ENDPOINT.fullmatch(text)
    if found is None:
        return False
    try:
        ip_address(found[1] or found[2])
    except ValueError:
        return False
    return int(found[3]) <= MAX_16_BITS


def check_networks(label: str, texts: tuple[str, ...], most: int = MAX_ALLOWED_IPS) -> None:
    if len(texts) > most:
        raise TooLarge(f'"{label}" has {len(texts)} networks; at most {most} are allowed.')
    for text in texts:
        span_of(text)


def is_host(network: str) -> bool:
    return network.endswith("/128" if ":" in network else "/32")


def is_routable(network: str) -> bool:
    first, last = span_of(network)
    return not any(first <= end and start <= last for start, end in map(span_of, _UNROUTABLE))


def check_routable(texts: tuple[str, ...]) -> None:
    for text in texts:
        if not is_routable(text):
            raise InvalidArgument(
                f"{text} has loopback, link-local or multicast addresses. A peer's allowed IPs are "
                "its own addresses and the networks behind it."
            )


class PeerFields(Protocol):
    @property
    def service(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def public_key(self) -> str: ...
    @property
    def allowed_ips(self) -> tuple[str, ...]: ...


def check_public_key(text: str) -> None:
    if not is_key(text):
        raise InvalidArgument("A public key is 44 characters of base64, as wg pubkey prints it.")


def check_name(name: str, level: int = 3) -> None:
    if not _NAME.fullmatch(name) or (level < 3 and not name.isascii()):
        raise InvalidArgument(
            "A peer's name is 1 to 40 letters, digits and the characters ._@- that begin with a "
            "letter or digit."
        )


def check_peer(peer: PeerFields, level: int) -> None:
    """Check a peer's name, key and networks. Names are ASCII below feature level 3."""
    not_empty("service", peer.service)
    check_name(peer.name, level)
    check_public_key(peer.public_key)
    check_networks("allowed_ips", peer.allowed_ips)
    check_routable(peer.allowed_ips)


def check_link(sealed_key: bytes, endpoint: str, keepalive_seconds: int, level: int) -> None:
    """Check how a peer is reached. A keepalive needs an endpoint below feature level 3."""
    if len(sealed_key) not in (0, SEALED_BYTES):
        raise InvalidArgument("This is no sealed preshared key.")
    if endpoint and not is_endpoint(endpoint):
        raise InvalidArgument('The endpoint of a peer is an IP address and port: "192.0.2.7:4711".')
    between("keepalive", keepalive_seconds, 0, MAX_16_BITS if endpoint or level >= 3 else 0)


def check_owner_and_group(owner: str, group: str) -> None:
    if len(owner) > MAX_OWNER_CHARACTERS or _NOT_IN_OWNER.search(owner):
        raise InvalidArgument(f"An owner is up to {MAX_OWNER_CHARACTERS} printable characters.")
    if group and not _NAME.fullmatch(group):
        raise InvalidArgument(
            "A group's name is 1 to 40 letters, digits and the characters ._@- that begin with a "
            "letter or digit."
        )


def check_person(*texts: str) -> None:
    if not all(0 < len(t) <= MAX_PERSON_CHARACTERS and not _NOT_IN_OWNER.search(t) for t in texts):
        raise InvalidArgument(
            f"A person's name, issuer and subject are 1 to {MAX_PERSON_CHARACTERS} printable "
            "characters."
        )


def check_grant(hashed: str, name: str, claims: tuple[str, ...]) -> None:
    if not _HASH.fullmatch(hashed):
        raise InvalidArgument("The hash of a secret is 64 hex digits.")
    check_person(name)
    check_claims(claims)


def check_claims(claims: tuple[str, ...]) -> None:
    between("claims", len(claims), 0, MAX_CLAIMS)
    between("a claim", max(map(len, claims), default=0), 0, MAX_PERSON_CHARACTERS)
    for claim in claims:
        text_bytes("a claim", claim, 4 * MAX_PERSON_CHARACTERS)


def check_rules(group: str, targets: tuple[str, ...], ports: tuple[str, ...]) -> None:
    """Check the parts of a group's access rules, one for each target and port."""
    not_empty("group", group)
    check_owner_and_group("", group)
    check_group_size(max(len(targets), 1) * max(len(ports), 1))
    for to in targets:
        if to not in access.NAMED_TARGETS and not access.named_group(to):
            span_of(to)
    for each in ports:
        access.parse_ports(each)


def check_group_size(rules: int) -> None:
    if rules > access.MAX_GROUP_RULES:
        raise TooLarge(
            f"A group may have {access.MAX_GROUP_RULES} rules, one for each target and port. Use "
            "larger networks or ranges of ports."
        )


def check_client(
    routes: tuple[str, ...], dns: tuple[str, ...], mtu: int | None, keepalive: int | None
) -> None:
    """Check the settings of a client's configuration, which wg-quick reads there as root."""
    check_networks("routes", routes, MAX_ROUTES)
    if len(dns) > MAX_DNS or not all(map(_DNS.fullmatch, dns)):
        raise InvalidArgument(f'"dns" is up to {MAX_DNS} IP addresses and domains in ASCII.')
    if mtu is not None:
        between("mtu", mtu, MIN_MTU, MAX_MTU)
    between("keepalive", keepalive or 0, 0, MAX_16_BITS)


def check_unset(names: tuple[str, ...], known: tuple[str, ...]) -> None:
    if len(names) > len(known) or not set(names) <= set(known):
        raise InvalidArgument(f'"unset" can name {", ".join(known)}, each once.')
