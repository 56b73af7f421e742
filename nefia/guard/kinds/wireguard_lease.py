"""A tunnel's lease in the kernel, and the source address of its packets.

A table drops what the tunnel's UDP port sends and receives once the lease has ended. In nft's own
words, for `wg0` and 51820:

    table inet nefia_wg0 {
        set lease { type inet_service; flags timeout; }
        chain incoming {
            type filter hook input priority raw; policy accept;
            udp dport 51820 udp dport != @lease drop
        }
        chain outgoing {
            type filter hook output priority raw; policy accept;
            udp sport 51820 udp sport != @lease drop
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
from ipaddress import IPv4Address, IPv6Address, ip_address

from nefia.guard.linux import nftables as nft
from nefia.guard.linux.nftables import Lease, Table, batch, number, table_name

_SET = "lease"
_SERVICE_TYPE = 13
_PORT = struct.Struct(">H")
_SOURCE_PORT, _DESTINATION_PORT = 0, 2
_FIRST_NAT_PRIORITY = -199
"""The kernel refuses a nat chain before connection tracking, which has -200."""
_SOURCE_NAT = 0


def remove_lease(interface: str) -> None:
    """Delete the table that an earlier guard left. Raises OSError."""
    nft.delete_table(Table(table_name(interface)))


class KernelLease(Lease):
    """The lease of one tunnel's port."""

    def __init__(self, interface: str, port: int, source: str | None) -> None:
        super().__init__(LeaseMessages(interface, port, source))
        self._interface, self._source = interface, source
        self.port = port
        self.lacks_nat = False
        """True if the kernel has refused the rule against masquerading."""

    def make(self) -> None:
        try:
            super().make()
        except OSError:
            if self._source is None:
                raise
            # Without the module nft_nat, the source holds unless iptables-legacy masquerades.
            self.messages = LeaseMessages(self._interface, self.port, self._source, nat=False)
            super().make()
            self.lacks_nat = True

    def move_to(self, port: int) -> None:
        """Move the lease to another port. Raises OSError."""
        self.port, self.messages = port, LeaseMessages(self._interface, port, self._source)
        self.make()


class LeaseMessages:
    """The batches for one interface and port."""

    def __init__(self, interface: str, port: int, source: str | None, *, nat: bool = True) -> None:
        table = Table(table_name(interface))
        make = [table.replace(), table.add_set(_SET, _SERVICE_TYPE, _PORT.size)]
        for chain, hook, at in (
            ("incoming", nft.INPUT, _DESTINATION_PORT),
            ("outgoing", nft.OUTPUT, _SOURCE_PORT),
        ):
            has_expired = (*_is_port(at, port), _load_port(at), nft.not_in_set(_SET))
            make.append(table.add_chain(chain, hook, nft.RAW_PRIORITY))
            make.append(table.add_rule(chain, *has_expired, nft.drop()))
        if source is not None:
            address, is_ours = ip_address(source), _is_port(_SOURCE_PORT, port)
            make.append(table.add_rule("outgoing", *is_ours, *_set_source(address)))
            if nat:
                make.append(table.add_chain("source", nft.POSTROUTING, _FIRST_NAT_PRIORITY, "nat"))
                make.append(table.add_rule("source", *is_ours, *_keep_source(address)))
        self.make = batch(*make)
        self.remove = batch(table.delete())
        self.silence = batch(table.flush_set(_SET))
        self._renew = bytearray(
            batch(table.flush_set(_SET), table.add_element(_SET, _PORT.pack(port)))
        )
        self._timeout_at = len(self._renew) - len(nft.BATCH_END) - nft.TIMEOUT.size

    def renew(self, milliseconds: int) -> bytearray:
        """Flush the set and add the port: before Linux 6.12, an existing element keeps its
        timeout.
        """
        nft.TIMEOUT.pack_into(self._renew, self._timeout_at, milliseconds)
        return self._renew


def _load_port(at: int) -> bytes:
    return nft.load_payload(nft.TRANSPORT_HEADER, at, _PORT.size)


def _is_port(at: int, port: int) -> tuple[bytes, ...]:
    is_udp = (nft.load_meta(nft.META_PROTOCOL), nft.equals(bytes([socket.IPPROTO_UDP])))
    return (*is_udp, _load_port(at), nft.equals(_PORT.pack(port)))


def _layout(address: IPv4Address | IPv6Address) -> tuple[int, int]:
    """Return the address family, and the offset of the source address in its header."""
    return (socket.AF_INET, 12) if address.version == 4 else (socket.AF_INET6, 8)


def _is_family(family: int) -> tuple[bytes, ...]:
    return (nft.load_meta(nft.META_FAMILY), nft.equals(bytes([family])))


def _set_source(address: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """Write the address, and update the checksums that cover it: UDP's, and IPv4's own."""
    family, offset = _layout(address)
    where = number(2, nft.NETWORK_HEADER) + number(3, offset) + number(4, len(address.packed))
    is_v4 = family == socket.AF_INET
    header_checksum = number(6, 1) + number(7, 10) if is_v4 else number(6, 0) + number(7, 0)
    write = nft.expression("payload", number(5, nft.REGISTER), where, header_checksum, number(8, 1))
    return (*_is_family(family), nft.load_value(address.packed), write)


def _keep_source(address: IPv4Address | IPv6Address) -> tuple[bytes, ...]:
    """Translate the source to itself. Match it too, since forwarded packets may use the port."""
    family, offset = _layout(address)
    load = nft.load_payload(nft.NETWORK_HEADER, offset, len(address.packed))
    snat = nft.expression("nat", number(1, _SOURCE_NAT), number(2, family), number(3, nft.REGISTER))
    is_source = (*_is_family(family), load, nft.equals(address.packed))
    return (*is_source, nft.load_value(address.packed), snat)
