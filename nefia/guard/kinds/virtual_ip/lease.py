"""The lease of virtual IPs in nftables: they fall silent even with every process frozen.

All services of a guard share two tables, named after the first address that came. In nft's own
words, without the lines for IPv6 and what `kernel_lease` adds:

    table inet nefia_ip_192.0.2.10 {
        set ipv4 { type ipv4_addr; elements = { 192.0.2.10 } }
        chain incoming {
            type filter hook prerouting priority raw; policy accept;
            meta mark & 0 @lease accept
            ip daddr @ipv4 drop
        }
        chain outgoing {
            type filter hook postrouting priority 500; policy accept;
            meta mark & 0 @lease accept
            ip saddr @ipv4 drop
        }
    }
    table arp nefia_ip_192.0.2.10 {
        set ipv4 { type ipv4_addr; elements = { 192.0.2.10 } }
        chain outgoing {
            type filter hook output priority raw; policy accept;
            meta mark & 0 != @lease arp saddr ip @ipv4 drop
        }
    }

So a renewal and a packet cost the same for any number of addresses and services. IPv6 needs no
second table: a neighbour advertisement has the virtual IP as its source. A link-local address is
matched together with its interface, since other links may use it too.
"""

import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import ClassVar, NamedTuple

from nefia.guard.kinds.kernel_lease import HAS_EXPIRED, IS_HELD, Lease
from nefia.guard.kinds.virtual_ip.address_table import is_link_local
from nefia.linux import nftables as nft
from nefia.linux.netlink import Address
from nefia.linux.nftables import Table

_AFTER_SOURCE_NAT = 500
"""This priority also drops packets whose source is translated to a virtual IP."""
_ARP_SENDER_AT = 14
_LINK = struct.Struct("=I")


class _AddressSet(NamedTuple):
    """A set of virtual IPs."""

    name: str
    family: int
    key_type: int
    size: int
    """The size of an address."""
    source_at: int
    """The offset of the source address in the IP header."""


_IPV4 = _AddressSet("ipv4", socket.AF_INET, 7, 4, 12)
_IPV6 = _AddressSet("ipv6", socket.AF_INET6, 8, 16, 8)
_LINK_LOCAL = _IPV6._replace(name="link_local", key_type=20 << 6 | _IPV6.key_type)
"""nft calls this type `iface_index . ipv6_addr`."""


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
        self._fenced: dict[str, bool] = {}
        """The services that are fenced, and whether anything was left of each."""
        inet, arp = self._inet, self._arp = _tables(key)
        self._empty = {inet: b"".join(_inet_table(inet)), arp: b"".join(_arp_table(arp))}
        super().__init__(self._empty)

    @classmethod
    def shared(cls, key: str) -> AddressLease:
        """Return the lease that other services have joined, or else a new one."""
        if cls._current is None or not cls._current._addresses:
            cls._current = cls(key)
        return cls._current

    def join(self, service: str, addresses: Sequence[Address], end: float) -> None:
        """Add a service's addresses. Raises OSError; the service has to `leave` even then."""
        self._fenced.pop(service, None)
        self._addresses[service] = addresses
        self._end = max(self._end, end)
        self._update()

    def fence(self, service: str, *, is_present: bool) -> None:
        """End the lease once all of its services are fenced, unless they are gone. Never blocks."""
        self._fenced[service] = is_present
        if self._fenced.keys() >= self._addresses.keys() and any(self._fenced.values()):
            self.silence()

    def leave(self, service: str) -> None:
        """Remove a service's addresses, and with the last service the tables. Raises OSError."""
        self._addresses.pop(service, None)
        if self._addresses:
            self._update()
        else:
            self.remove()

    def _update(self) -> None:
        """Change only the sets if the tables exist, so that the other services lose no packet."""
        keys: dict[_AddressSet, set[bytes]] = {_IPV4: set(), _IPV6: set(), _LINK_LOCAL: set()}
        for ip, _, link, *_ in chain.from_iterable(self._addresses.values()):
            if is_link_local(ip):
                keys[_LINK_LOCAL].add(_LINK.pack(link) + ip)
            else:
                keys[_IPV4 if len(ip) == _IPV4.size else _IPV6].add(ip)
        filled = {
            self._inet: b"".join(self._inet.fill_set(each.name, keys[each]) for each in keys),
            self._arp: self._arp.fill_set(_IPV4.name, keys[_IPV4]),
        }
        self.contents = {table: self._empty[table] + filled[table] for table in filled}
        if self.is_wanted:
            with suppress(OSError):  # A firewall's reload has just flushed the tables.
                return nft.commit(*filled.values())
        return self.make()


def _inet_table(table: Table) -> Iterator[bytes]:
    yield table.add_chain("incoming", nft.PREROUTING, nft.RAW_PRIORITY)
    yield table.add_chain("outgoing", nft.POSTROUTING, _AFTER_SOURCE_NAT)
    for each in (_IPV4, _IPV6, _LINK_LOCAL):
        link_bytes = _LINK.size if each is _LINK_LOCAL else 0
        yield table.add_set(each.name, each.key_type, link_bytes + each.size)
    for name, rule in _INET_RULES:
        yield table.add_rule(name, rule)


def _inet_rules() -> Iterator[tuple[str, bytes]]:
    yield "incoming", IS_HELD + nft.accept()
    yield "outgoing", IS_HELD + nft.accept()
    for each in (_IPV4, _IPV6, _LINK_LOCAL):
        for name, at, link in (
            ("incoming", each.source_at + each.size, nft.META_INCOMING_LINK),
            ("outgoing", each.source_at, nft.META_OUTGOING_LINK),
        ):
            key = nft.load_payload(nft.NETWORK_HEADER, at, each.size)
            if each is _LINK_LOCAL:
                address = nft.load_payload(nft.NETWORK_HEADER, at, each.size, nft.SECOND_FIELD)
                key = nft.load_meta(link) + address
            is_ours = nft.is_family(each.family) + key + nft.in_set(each.name)
            yield name, is_ours + nft.drop()


_INET_RULES = tuple(_inet_rules())
"""Each rule with its chain. They are built here, so that a failover need not wait for that."""


def _arp_table(table: Table) -> Iterator[bytes]:
    yield table.add_set(_IPV4.name, _IPV4.key_type, _IPV4.size)
    yield table.add_chain("outgoing", nft.ARP_OUTPUT, nft.RAW_PRIORITY)
    sender = nft.load_payload(nft.NETWORK_HEADER, _ARP_SENDER_AT, _IPV4.size)
    yield table.add_rule("outgoing", HAS_EXPIRED, sender, nft.in_set(_IPV4.name), nft.drop())
