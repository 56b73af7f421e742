"""The sets and expressions of which the access tables are made.

An expression is a string of netlink bytes, and a rule is its expressions joined with `+`. For
example, `has_ports("22/tcp", IPV4) + decide(RETURN)` is nft's `tcp dport 22 return`. The numbers of
attributes and verdicts are from the kernel's netfilter headers.
"""

import socket
from collections.abc import Iterable
from hashlib import blake2b
from ipaddress import ip_network
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.hub.access.spans import Spans
from nefia.hub.link import matches
from nefia.linux import nftables as nft
from nefia.linux.netlink import attribute
from nefia.linux.nftables import REGISTER, UNEQUAL, nest, number

JUMP = -3
GOTO = -4
RETURN = -5
PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
PORT_KEY_TYPE = 13
PORT_BYTES = 2
DESTINATION_PORT = nft.load_payload(nft.TRANSPORT_HEADER, 2, PORT_BYTES)
IS_FOR_HUB = nft.load_meta(nft.META_OUTGOING_LINK) + nft.equals(bytes(4))
"""A packet for the hub itself has no outgoing link."""
_AT_MOST = 3


class Version(NamedTuple):
    """An IP version."""

    name: str
    family: int
    icmp: int
    key_type: int
    """nft's number for the type of its addresses."""
    size: int
    """The bytes of an address."""
    source_at: int
    """The offset of the source address in the header. The destination follows it."""
    everything: str
    """The network of all its addresses."""

    def source(self) -> bytes:
        return nft.load_payload(nft.NETWORK_HEADER, self.source_at, self.size)

    def destination(self) -> bytes:
        return nft.load_payload(nft.NETWORK_HEADER, self.source_at + self.size, self.size)

    def mask(self, prefix: int) -> bytes:
        bits = 8 * self.size
        ones = ((1 << prefix) - 1) << (bits - prefix)
        return nft.mask(ones.to_bytes(self.size)) if prefix < bits else b""


IPV4 = Version(
    name="v4",
    family=socket.AF_INET,
    icmp=socket.IPPROTO_ICMP,
    key_type=7,
    size=4,
    source_at=12,
    everything="0.0.0.0/0",
)
IPV6 = Version(
    name="v6",
    family=socket.AF_INET6,
    icmp=socket.IPPROTO_ICMPV6,
    key_type=8,
    size=16,
    source_at=8,
    everything="::/0",
)


class AddressSet(NamedTuple):
    name: str
    version: Version


class Interval(NamedTuple):
    first: int
    last: int
    verdict: bytes = b""
    """Only in a map."""


class IntervalSet(NamedTuple):
    """Intervals in ascending order that do not overlap.

    Its name derives from its content, so it is never changed, but only replaced. The kernel keeps
    an interval's start and end as two elements, and no packet must meet one without the other.
    """

    name: str
    key_type: int
    key_bytes: int
    intervals: tuple[Interval, ...]

    @classmethod
    def of(cls, kind: str, key_type: int, key_bytes: int, some: Iterable[Interval]) -> IntervalSet:
        intervals = tuple(some)
        digest = blake2b(repr(intervals).encode(), digest_size=16).hexdigest()
        return cls(f"{kind}/{digest}", key_type, key_bytes, intervals)

    @classmethod
    def of_addresses(cls, version: Version, addresses: Spans) -> IntervalSet:
        """All `addresses` must be of this version."""
        [(zero, _)] = Spans.of_networks([version.everything]).ranges
        intervals = (Interval(first - zero, last - zero) for first, last in addresses.ranges)
        return cls.of(version.name, version.key_type, version.size, intervals)

    @property
    def is_map(self) -> bool:
        return bool(self.intervals[0].verdict)


def leaves(link: str) -> bytes:
    """Match a packet that is for neither the hub nor a peer."""
    is_forwarded = nft.load_meta(nft.META_OUTGOING_LINK) + nft.compare(UNEQUAL, bytes(4))
    return is_forwarded + matches.goes_to(link, UNEQUAL)


def is_within(text: str, version: Version, relation: int = nft.EQUAL) -> bytes:
    network = ip_network(text)
    masked = version.destination() + version.mask(network.prefixlen)
    return masked + nft.compare(relation, network.network_address.packed)


def has_ports(ports: str, version: Version) -> bytes:
    protocol, first, last = api.parse_ports(ports)
    match = matches.is_protocol(PROTOCOLS.get(protocol, version.icmp))
    if (first, last) == api.ALL_PORTS:
        return match
    match += DESTINATION_PORT
    if first == last:
        return match + nft.equals(first.to_bytes(2))
    at_least = nft.compare(nft.AT_LEAST, first.to_bytes(2))
    return match + at_least + nft.compare(_AT_MOST, last.to_bytes(2))


def by_verdict_map(name: str) -> bytes:
    """nft's `vmap @name`: look up the value that was loaded last, and follow its verdict."""
    return nft.expression("lookup", named(1, name), number(2, REGISTER), number(3, 0))


def decide(code: int, chain: str = "") -> bytes:
    """Return the expression that ends a rule, such as `drop` or `jump chain`."""
    return nft.expression("immediate", number(1, 0), verdict(code, chain))


def verdict(code: int, chain: str = "") -> bytes:
    """Elements and `immediate` both have a verdict as attribute 2."""
    return nest(2, nest(2, number(1, code), named(2, chain) if chain else b""))


def named(kind: int, name: str) -> bytes:
    return attribute(kind, name.encode() + b"\0")
