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

The last two rules are there if packets are to leave from one address. The first writes it before
connection tracking sees the packet, so that the port never has to change. The second translates
that address to itself: only the first translation of a connection counts, so a masquerade rule
leaves it alone. `notrack` would do that too, but would break firewalls that match on state.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, ip_address

from nefia.guard.kinds.kernel_lease import HAS_EXPIRED, Lease
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.nftables import Table, number, table_name

_PORT = struct.Struct(">H")
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
_FIRST_NAT_PRIORITY = -199
"""The kernel refuses a nat chain before connection tracking, which has -200."""
_SOURCE_NAT = 0


def remove_lease(interface: str) -> None:
    """Delete the table that an earlier guard left. Raises OSError."""
    nft.delete_table(Table(table_name(interface)))


class TunnelLease(Lease):
    """The lease of one tunnel's port."""

    def __init__(self, interface: str, port: int, source: str | None) -> None:
        self._table, self._source = Table(table_name(interface)), source
        self.port = port
        """The port that the next `make` covers."""
        self.lacks_nat = False
        """True if the kernel has refused the rule against masquerading."""
        super().__init__({self._table: b""})

    def make(self) -> None:
        try:
            self._make(nat=True)
        except OSError:
            if self._source is None:
                raise
            # Without the module nft_nat, the source holds unless iptables-legacy masquerades.
            self._make(nat=False)
            self.lacks_nat = True

    def _make(self, *, nat: bool) -> None:
        self.contents = {self._table: b"".join(self._messages(nat=nat))}
        super().make()

    def _messages(self, *, nat: bool) -> Iterator[bytes]:
        table = self._table
        for chain, hook, at in (
            ("incoming", nft.INPUT, _DESTINATION_PORT),
            ("outgoing", nft.OUTPUT, _SOURCE_PORT),
        ):
            yield table.add_chain(chain, hook, nft.RAW_PRIORITY)
            yield table.add_rule(chain, *_is_port(at, self.port), HAS_EXPIRED, nft.drop())
        if self._source is not None:
            address, is_ours = ip_address(self._source), _is_port(_SOURCE_PORT, self.port)
            yield table.add_rule("outgoing", *is_ours, *_set_source(address))
            if nat:
                yield table.add_chain("source", nft.POSTROUTING, _FIRST_NAT_PRIORITY, "nat")
                yield table.add_rule("source", *is_ours, *_keep_source(address))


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


def _keep_source(address: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """Translate the source to itself. Match it too, since forwarded packets may use the port."""
    family, offset = _layout(address)
    load = nft.load_payload(nft.NETWORK_HEADER, offset, len(address.packed))
    snat = nft.expression("nat", number(1, _SOURCE_NAT), number(2, family), number(3, nft.REGISTER))
    is_source = (nft.is_family(family), load, nft.equals(address.packed))
    return (*is_source, nft.load_value(address.packed), snat)
