"""The lease of virtual IPs in nftables: they fall silent even with every process frozen.

All services of a guard share two tables, named after the first address that came. In nft's own
words, without the lines for IPv6:

    table inet nefia_ip_192.0.2.10 {
        set lease { type nf_proto; flags timeout; }
        set ipv4 { type ipv4_addr; elements = { 192.0.2.10 } }
        chain incoming {
            type filter hook prerouting priority raw; policy accept;
            meta nfproto != @lease ip daddr @ipv4 drop
        }
        chain outgoing {
            type filter hook postrouting priority 500; policy accept;
            meta nfproto != @lease ip saddr @ipv4 drop
        }
    }
    table arp nefia_ip_192.0.2.10 {
        set lease { type ether_type; flags timeout; }
        set ipv4 { type ipv4_addr; elements = { 192.0.2.10 } }
        chain outgoing {
            type filter hook output priority raw; policy accept;
            arp ptype != @lease arp saddr ip @ipv4 drop
        }
    }

The lease is one element for each protocol, so a renewal costs the same for any number of addresses.
IPv6 needs no second table: a neighbour advertisement has the virtual IP as its source.
Link-local addresses have a set and rules for each interface, since other links may use them too.

Tables for each service would stall `nft list`, which starts over if a renewal comes while it reads.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import ClassVar, NamedTuple

from nefia.guard.kinds.virtual_ip.address_table import is_link_local
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.netlink import Address
from nefia.guard.linux.nftables import Lease, Table, batch

_LEASE = "lease"
_PROTOCOL_TYPE, _ETHER_TYPE = 2, 10
_AFTER_SOURCE_NAT = 500
"""This priority also drops packets whose source is translated to a virtual IP."""
_ARP_FOR_IPV4, _ARP_PROTOCOL_AT, _ARP_SENDER_AT = b"\x08\x00", 2, 14


class _Version(NamedTuple):
    """An IP version, with the set that holds its virtual IPs."""

    set_name: str
    set_id: int
    family: bytes
    key_type: int
    size: int
    source_at: int
    """The offset of the source address in the IP header."""


_IPV4 = _Version("ipv4", 2, bytes([socket.AF_INET]), 7, 4, 12)
_IPV6 = _Version("ipv6", 3, bytes([socket.AF_INET6]), 8, 16, 8)


def remove_tables(key: str) -> None:
    """Remove the lease that an earlier guard has left. A kernel without nftables has none."""
    for table in _tables(key):
        with suppress(OSError):
            nft.delete_table(table)


def _tables(key: str) -> tuple[Table, Table]:
    name = nft.table_name(f"ip_{key}")
    return Table(name), Table(name, nft.ARP)


class AddressLease(Lease):
    """The lease of all virtual IPs of this guard. `key` names its tables."""

    _current: ClassVar[AddressLease | None] = None

    def __init__(self, key: str) -> None:
        self.key = key
        self._addresses: dict[str, Sequence[Address]] = {}
        self._inet, self._arp = _tables(key)
        super().__init__(_Batches(self._inet, self._arp, ()))

    @classmethod
    def shared(cls, key: str) -> AddressLease:
        """Return the lease that other services have joined, or else a new one. Raises OSError."""
        if cls._current is None or not cls._current._addresses:
            cls._current = cls(key)
        return cls._current

    def join(self, service: str, addresses: Sequence[Address], end: float) -> None:
        """Add a service's addresses. Raises OSError; the service has to `leave` even then."""
        self._addresses[service] = addresses
        self._end = max(self._end, end)
        self._rebuild()

    def leave(self, service: str) -> None:
        """Remove a service's addresses, and with the last service the tables. Raises OSError."""
        self._addresses.pop(service, None)
        if self._addresses:
            self._rebuild()
        elif self.is_wanted:
            self.remove()

    def renew(self, end: float) -> None:
        if end != self._end:  # Each service is told of the same renewal.
            super().renew(end)

    def _rebuild(self) -> None:
        addresses = [*chain.from_iterable(self._addresses.values())]
        self.messages = _Batches(self._inet, self._arp, addresses)
        self.is_held = False
        self.make()


class _Batches:
    def __init__(self, inet: Table, arp: Table, addresses: Iterable[Address]) -> None:
        ips: set[bytes] = set()
        link_local: dict[int, set[bytes]] = {}
        for ip, _, link, *_ in addresses:
            (link_local.setdefault(link, set()) if is_link_local(ip) else ips).add(ip)
        keys = {each: [ip for ip in ips if len(ip) == each.size] for each in (_IPV4, _IPV6)}
        flush = inet.flush_set(_LEASE) + arp.flush_set(_LEASE)
        self.make = batch(*_inet_table(inet, keys, link_local), *_arp_table(arp, keys[_IPV4]))
        self.remove = batch(*(table.replace() + table.delete() for table in (inet, arp)))
        self.silence = batch(flush)
        elements = [inet.add_element(_LEASE, version.family) for version in keys]
        elements.append(arp.add_element(_LEASE, _ARP_FOR_IPV4))
        first, *others = (each[: -nft.TIMEOUT.size] for each in elements)
        self._around_timeouts = (nft.BATCH_BEGIN + flush + first, *others, nft.BATCH_END)

    def renew(self, milliseconds: int) -> bytes:
        return nft.TIMEOUT.pack(milliseconds).join(self._around_timeouts)


def _inet_table(
    table: Table, keys: dict[_Version, list[bytes]], link_local: dict[int, set[bytes]]
) -> Iterator[bytes]:
    yield table.replace()
    yield table.add_set(_LEASE, _PROTOCOL_TYPE, 1)
    yield table.add_chain("incoming", nft.PREROUTING, nft.RAW_PRIORITY)
    yield table.add_chain("outgoing", nft.POSTROUTING, _AFTER_SOURCE_NAT)
    for version, ips in keys.items():
        yield from _drop_rules(table, version, ips)
    for set_id, (link, on_link) in enumerate(link_local.items(), _IPV6.set_id + 1):
        version = _IPV6._replace(set_name=f"ipv6_link_{link}", set_id=set_id)
        yield from _drop_rules(table, version, on_link, link)


def _drop_rules(
    table: Table, version: _Version, ips: Iterable[bytes], link: int = 0
) -> Iterator[bytes]:
    """Drop packets to and from `ips` without a lease; with a `link`, only on that interface."""
    yield _address_set(table, version, ips)
    family = nft.load_meta(nft.META_FAMILY)
    has_expired = (family, nft.not_in_set(_LEASE), family, nft.equals(version.family))
    for name, at, link_key in (
        ("incoming", version.source_at + version.size, nft.META_INCOMING_LINK),
        ("outgoing", version.source_at, nft.META_OUTGOING_LINK),
    ):
        on_link = (nft.load_meta(link_key), nft.equals(struct.pack("=I", link))) if link else ()
        yield table.add_rule(name, *has_expired, *on_link, *_is_ours(version, at), nft.drop())


def _arp_table(table: Table, ips: list[bytes]) -> Iterator[bytes]:
    yield table.replace()
    yield table.add_set(_LEASE, _ETHER_TYPE, len(_ARP_FOR_IPV4))
    yield _address_set(table, _IPV4, ips)
    yield table.add_chain("outgoing", nft.ARP_OUTPUT, nft.RAW_PRIORITY)
    protocol = nft.load_payload(nft.NETWORK_HEADER, _ARP_PROTOCOL_AT, len(_ARP_FOR_IPV4))
    has_expired = (protocol, nft.not_in_set(_LEASE))
    yield table.add_rule("outgoing", *has_expired, *_is_ours(_IPV4, _ARP_SENDER_AT), nft.drop())


def _address_set(table: Table, version: _Version, ips: Iterable[bytes]) -> bytes:
    name, key_type = version.set_name, version.key_type
    return table.add_fixed_set(name, key_type, version.size, ips, version.set_id)


def _is_ours(version: _Version, at: int) -> tuple[bytes, bytes]:
    address = nft.load_payload(nft.NETWORK_HEADER, at, version.size)
    return address, nft.in_set(version.set_name, version.set_id)
