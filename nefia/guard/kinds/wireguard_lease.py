"""A tunnel's lease in the kernel, and the source address of its packets.

A table drops what the tunnel's UDP port sends and receives once the lease has ended. In nft's own
words, for `wg0` and 51820, and without what `kernel_lease` adds:

    table inet nefia_wg0 {
        chain incoming {
            type filter hook input priority raw; policy accept;
            udp dport 51820 meta mark & 0 != @lease drop
        }
        chain outgoing {
            type filter hook output priority raw; policy accept;
            udp sport 51820 meta mark & 0 != @lease drop
            udp sport 51820 ip saddr set 192.0.2.10
        }
        chain source {
            type nat hook postrouting priority -199; policy accept;
            udp sport 51820 ip saddr 192.0.2.10 snat ip to 192.0.2.10
        }
    }

The last two rules are there for each address from which packets are to leave. The first writes it
before connection tracking sees the packet, so that the port never has to change. The second
translates that address to itself: only the first translation of a connection counts, so a
masquerade rule leaves it alone. `notrack` would do that too, but would break firewalls that match
on state.

From Linux 7.1, a network namespace that belongs to a user namespace may not write into packets.
There, these rules replace the first. ZONE is random for each tenure:

    chain zone {
        type filter hook output priority raw - 50; policy accept;
        udp sport 51820 ip saddr != 192.0.2.10 ct zone set ZONE
    }
    chain source {
        udp sport 51820 meta nfproto ipv4 ct zone ZONE snat ip to 192.0.2.10:51820
    }

Without a zone of its own, the translation would collide with the entry that a client's packet has
made, and would have to change the port. An entry from before the tenure would keep its old
translation, or none. A zone also overrides `notrack`. Replies need no translation, since the tunnel
listens on all addresses.
"""

import os
import socket
import struct
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from ipaddress import IPv4Address, IPv6Address, ip_address

from nefia.guard.kinds.kernel_lease import HAS_EXPIRED, Lease
from nefia.linux import nftables as nft
from nefia.linux.nftables import Table, number, table_name

_PORT = struct.Struct(">H")
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
_FIRST_NAT_PRIORITY = -199
"""The kernel refuses a nat chain before connection tracking, which has -200."""
_BEFORE_OTHER_ZONES = nft.RAW_PRIORITY - 50
"""The first zone that a packet gets is the one that counts."""
_SOURCE_NAT, _ZONE, _PORT_REGISTER = 0, 17, 2


class _Way(Enum):
    """How packets get their source address."""

    WRITE = auto()
    WRITE_WITHOUT_NAT = auto()
    """Without the module nft_nat, the source holds unless iptables-legacy masquerades."""
    TRANSLATE = auto()


def remove_lease(interface: str) -> None:
    """Delete the table that an earlier guard left. Raises OSError."""
    nft.delete_table(Table(table_name(interface)))


class TunnelLease(Lease):
    """The lease of one tunnel's port."""

    _may_write = True
    """False once the kernel has refused `_Way.WRITE`. Trying it again would delay each start."""

    def __init__(self, interface: str, port: int, sources: Sequence[str] = ()) -> None:
        self._table, self._sources = Table(table_name(interface)), [*map(ip_address, sources)]
        self._zone = bytes([byte | 0x80 for byte in os.urandom(2)])
        """A random conntrack zone, far above the small numbers that people choose."""
        self.port = port
        """The port that the next `make` covers."""
        self.lacks_nat = False
        """True if the kernel has refused the rule against masquerading."""
        super().__init__({self._table: b""})

    def make(self) -> None:
        try:
            self._make(_Way.WRITE if self._may_write else _Way.TRANSLATE)
        except OSError as error:
            if not (self._sources and self._may_write):
                raise
            if isinstance(error, PermissionError):
                self._make(_Way.TRANSLATE)
                TunnelLease._may_write = False
            else:
                self._make(_Way.WRITE_WITHOUT_NAT)
                self.lacks_nat = True

    def _make(self, way: _Way) -> None:
        self.contents = {self._table: b"".join(self._messages(way))}
        super().make()

    def _messages(self, way: _Way) -> Iterator[bytes]:
        table = self._table
        for chain, hook, at in (
            ("incoming", nft.INPUT, _DESTINATION_PORT),
            ("outgoing", nft.OUTPUT, _SOURCE_PORT),
        ):
            yield table.add_chain(chain, hook, nft.RAW_PRIORITY)
            yield table.add_rule(chain, *_is_port(at, self.port), HAS_EXPIRED, nft.drop())
        if self._sources and way is _Way.TRANSLATE:
            yield table.add_chain("zone", nft.OUTPUT, _BEFORE_OTHER_ZONES)
        if self._sources and way is not _Way.WRITE_WITHOUT_NAT:
            yield table.add_chain("source", nft.POSTROUTING, _FIRST_NAT_PRIORITY, "nat")
        is_ours = _is_port(_SOURCE_PORT, self.port)
        for address in self._sources:
            if way is _Way.TRANSLATE:
                is_wrong = _has_source(nft.UNEQUAL, address)
                yield table.add_rule("zone", *is_ours, *is_wrong, *_set_zone(self._zone))
                translate = _translate(self._zone, address, self.port)
                yield table.add_rule("source", *is_ours, *translate)
            else:
                yield table.add_rule("outgoing", *is_ours, *_set_source(address))
            if way is not _Way.WRITE_WITHOUT_NAT:
                # Forwarded packets may use the port too.
                is_right = _has_source(nft.EQUAL, address)
                yield table.add_rule("source", *is_ours, *is_right, *_snat(address))


def _is_port(at: int, port: int) -> tuple[bytes, ...]:
    is_udp = (nft.load_meta(nft.META_PROTOCOL), nft.equals(bytes([socket.IPPROTO_UDP])))
    load = nft.load_payload(nft.TRANSPORT_HEADER, at, _PORT.size)
    return (*is_udp, load, nft.equals(_PORT.pack(port)))


def _layout(address: IPv4Address | IPv6Address) -> tuple[int, int]:
    """Return the address family, and the offset of the source address in its header."""
    return (socket.AF_INET, 12) if address.version == 4 else (socket.AF_INET6, 8)


def _set_source(address: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """Write the address, and update the checksums that cover it: UDP's, and IPv4's own."""
    family, offset = _layout(address)
    where = number(2, nft.NETWORK_HEADER) + number(3, offset) + number(4, len(address.packed))
    is_v4 = family == socket.AF_INET
    header_checksum = number(6, 1) + number(7, 10) if is_v4 else number(6, 0) + number(7, 0)
    write = nft.expression("payload", number(5, nft.REGISTER), where, header_checksum, number(8, 1))
    return (nft.is_family(family), nft.load_value(address.packed), write)


def _has_source(relation: int, address: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    family, offset = _layout(address)
    load = nft.load_payload(nft.NETWORK_HEADER, offset, len(address.packed))
    return (nft.is_family(family), load, nft.compare(relation, address.packed))


def _set_zone(zone: bytes) -> tuple[bytes, ...]:
    return (nft.load_value(zone), nft.expression("ct", number(2, _ZONE), number(4, nft.REGISTER)))


def _translate(zone: bytes, address: IPv4Address | IPv6Address, port: int) -> tuple[bytes, ...]:
    """Name the port, so that a collision drops a packet instead of sending it from another."""
    load_zone = nft.expression("ct", number(2, _ZONE), number(1, nft.REGISTER))
    is_in_zone = (nft.is_family(_layout(address)[0]), load_zone, nft.equals(zone))
    load_port = nft.load_value(_PORT.pack(port), _PORT_REGISTER)
    return (*is_in_zone, load_port, *_snat(address, number(5, _PORT_REGISTER)))


def _snat(address: IPv4Address | IPv6Address, port: bytes = b"") -> tuple[bytes, ...]:
    to = number(2, _layout(address)[0]) + number(3, nft.REGISTER) + port
    return (nft.load_value(address.packed), nft.expression("nat", number(1, _SOURCE_NAT), to))
