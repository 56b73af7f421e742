"""A gateway's own table. In nft's words, for `wg0` with the `nat_source` 192.0.2.10 on `eth0`.
LEAVES is `iifname "wg0" oifname != "wg0"`, and each rule with `udp` has a twin for TCP:

    table inet nefia_gateway/wg0 {
        set hub_ports { type inet_service; elements = { 22, 80, 443, 51820 } }
        chain arrived {
            type filter hook forward priority -10000; policy accept;
            LEAVES ct state new meta l4proto != icmp ... counter
        }
        chain passed { the same, with priority 10000 }
        chain clamp {
            type filter hook forward priority mangle; policy accept;
            iifname "wg0" tcp flags & syn == syn tcp option maxseg size set rt mtu
            oifname "wg0" tcp flags & syn == syn tcp option maxseg size set rt mtu
        }
        chain other_port {
            type nat hook postrouting priority srcnat - 10; policy accept;
            LEAVES oifname "eth0" udp sport @hub_ports snat ip to 192.0.2.10:1024-65535 fully-random
            LEAVES udp sport @hub_ports masquerade to :1024-65535 fully-random
        }
        chain translation {
            type nat hook postrouting priority srcnat + 10; policy accept;
            LEAVES oifname "eth0" snat ip to 192.0.2.10
            LEAVES masquerade
        }
        chain translated {
            type filter hook postrouting priority srcnat + 20; policy accept;
            LEAVES ct state new ct status snat udp sport @hub_ports counter drop
        }
    }

The firewalls run between the two counters. ICMP is not counted, since ufw lets it pass anyway. Only
a connection's first translation counts, so an operator's own rule at `srcnat` wins over
`translation`. A gateway without NAT lacks the set and the last three chains. If NAT is turned off
while the tunnel runs, `translation` stays without rules. The kernel translates open connections
only while some NAT chain exists.

NAT keeps a connection's source port if it can. A peer that sent from port 51820 to another peer's
endpoint would thus get that peer's handshakes as replies (CVE-2021-3773). So a connection from a
port of the hub gets a random one, even before an operator's rule could keep it. If that port, or
the kernel's choice after a collision, is the hub's too, the packet is dropped, and the next packet
draws again.
"""

import socket
import struct
from collections.abc import Iterator

from nefia.hub.gateway.nat import Translation
from nefia.hub.link import matches
from nefia.hub.link.kept_table import KeptTable, in_table_name
from nefia.linux import nftables as nft
from nefia.linux.netlink import IPV4_BYTES, attribute, attributes_in
from nefia.linux.nftables import REGISTER, UNEQUAL, number

PREFIX = "nefia_gateway/"

# Priorities of the chains.
_COUNTING = {"arrived": -10_000, "passed": 10_000}
_MANGLE = -150
_BEFORE_SOURCE_NAT = 90
_AFTER_SOURCE_NAT = 110
_AFTER_ALL_NAT = 120

_HUB_PORTS = "hub_ports"
_PORT_TYPE = 13
_FIRST_PORT = 1024
_LAST_PORT = 65_535
_FIRST_PORT_REGISTER = 2
_LAST_PORT_REGISTER = 3

# The kernel's numbers for NAT and for clamping the MSS.
_SOURCE_NAT = 0
_FULLY_RANDOM = 0x10
_ROUTE_MSS = 3
_TO_NETWORK_ORDER = 1
_TCP_OPTION = 1
_MSS_OPTION = b"\2"

_EXPRESSIONS = 4
_PORT = struct.Struct(">H")


class GatewayTable:
    """All methods raise OSError. `make` and `remove` wait for other programs' commits."""

    def __init__(self, interface: str) -> None:
        self._table = KeptTable(PREFIX + in_table_name(interface))
        self._interface = interface
        self._leaves = matches.comes_from(interface) + matches.goes_to(interface, UNEQUAL)
        self._made_for: Translation | None = None
        self._has_translated = False
        self.why_unclamped = ""
        """Why the kernel has refused to clamp the MSS, or ""."""

    def has(self, translation: Translation | None) -> bool:
        """Tell whether the kernel still has the table that `make` made for this translation."""
        return self._made_for == translation and self._table.is_intact()

    def make(self, translation: Translation | None) -> None:
        """`translation` is None for a gateway without NAT."""
        messages = b"".join([self._table.replace(), *self._counters()])
        if translation is not None:
            messages += b"".join(self._translation(translation))
        elif self._has_translated:
            messages += self._translation_chain()
        clamp = b"" if self.why_unclamped else b"".join(self._clamp())
        try:
            self._table.make_from(messages + clamp)
        except OSError as error:
            # From Linux 7.1, an unprivileged container may not write into packets.
            self._table.make_from(messages)
            self.why_unclamped = error.strerror or str(error)
        self._made_for = translation
        if translation is not None:
            self._has_translated = True

    def remove(self) -> None:
        self._table.remove()

    def counts(self) -> tuple[int, int]:
        """Return the packets that tried to open a connection, and those of them that passed."""
        arrived, passed = (sum(map(_packets, self._table.rules(chain))) for chain in _COUNTING)
        return arrived, passed

    def _counters(self) -> Iterator[bytes]:
        is_not_icmp = (
            matches.is_protocol(each, UNEQUAL)
            for each in (socket.IPPROTO_ICMP, socket.IPPROTO_ICMPV6)
        )
        rule = (self._leaves, matches.IS_NEW, *is_not_icmp, nft.expression("counter"))
        for chain, priority in _COUNTING.items():
            yield self._table.add_chain(chain, nft.FORWARD, priority)
            yield self._table.add_rule(chain, *rule)

    def _clamp(self) -> Iterator[bytes]:
        """The kernel takes the smaller MTU of both directions, and never raises an MSS."""
        is_syn = matches.has_tcp_flags(matches.SYN, among=matches.SYN)
        load = nft.expression("rt", number(1, REGISTER), number(2, _ROUTE_MSS))
        in_place = number(1, REGISTER) + number(2, REGISTER)
        swap = nft.expression(
            "byteorder", in_place, number(3, _TO_NETWORK_ORDER), number(4, 2), number(5, 2)
        )
        field = attribute(2, _MSS_OPTION) + number(3, 2) + number(4, 2)
        write = nft.expression("exthdr", number(7, REGISTER), number(6, _TCP_OPTION), field)
        yield self._table.add_chain("clamp", nft.FORWARD, _MANGLE)
        for passes in (matches.comes_from, matches.goes_to):
            yield self._table.add_rule("clamp", passes(self._interface), is_syn, load, swap, write)

    def _translation_chain(self) -> bytes:
        return self._table.add_chain("translation", nft.POSTROUTING, _AFTER_SOURCE_NAT, "nat")

    def _translation(self, translation: Translation) -> Iterator[bytes]:
        table = self._table
        yield table.add_set(_HUB_PORTS, _PORT_TYPE, _PORT.size)
        yield table.fill_set(_HUB_PORTS, map(_PORT.pack, sorted(translation.hub_ports)))
        yield table.add_chain("other_port", nft.POSTROUTING, _BEFORE_SOURCE_NAT, "nat")
        yield self._translation_chain()
        for link, ip in translation.sources:
            family = socket.AF_INET if len(ip) == IPV4_BYTES else socket.AF_INET6
            applies = self._leaves + matches.goes_to(link) + nft.is_family(family)
            for from_hub_port in _from_hub_port():
                to_any_port = _snat(family, ip, randomly=True)
                yield table.add_rule("other_port", applies, from_hub_port, to_any_port)
            yield table.add_rule("translation", applies, _snat(family, ip, randomly=False))
        for from_hub_port in _from_hub_port():
            yield table.add_rule("other_port", self._leaves, from_hub_port, _masquerade_randomly())
        yield table.add_rule("translation", self._leaves, nft.expression("masq"))
        yield table.add_chain("translated", nft.POSTROUTING, _AFTER_ALL_NAT)
        is_translated = matches.IS_NEW + self._leaves + matches.HAS_SOURCE_NAT
        for from_hub_port in _from_hub_port():
            counted_drop = nft.expression("counter") + nft.drop()
            yield table.add_rule("translated", is_translated, from_hub_port, counted_drop)


def _from_hub_port() -> Iterator[bytes]:
    source_port = nft.load_payload(nft.TRANSPORT_HEADER, 0, _PORT.size)
    for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
        yield matches.is_protocol(protocol) + source_port + nft.in_set(_HUB_PORTS)


def _load_ports() -> bytes:
    first = nft.load_value(_PORT.pack(_FIRST_PORT), _FIRST_PORT_REGISTER)
    return first + nft.load_value(_PORT.pack(_LAST_PORT), _LAST_PORT_REGISTER)


def _snat(family: int, ip: bytes, *, randomly: bool) -> bytes:
    to = number(1, _SOURCE_NAT) + number(2, family) + number(3, REGISTER)
    if not randomly:
        return nft.load_value(ip) + nft.expression("nat", to)
    ports = number(5, _FIRST_PORT_REGISTER) + number(6, _LAST_PORT_REGISTER)
    translate = nft.expression("nat", to, ports, number(7, _FULLY_RANDOM))
    return nft.load_value(ip) + _load_ports() + translate


def _masquerade_randomly() -> bytes:
    ports = number(2, _FIRST_PORT_REGISTER) + number(3, _LAST_PORT_REGISTER)
    return _load_ports() + nft.expression("masq", number(1, _FULLY_RANDOM), ports)


def _packets(rule: bytes) -> int:
    """Read the counter that ends a rule. Of a list's elements, `attributes_in` keeps the last."""
    counter = attributes_in(attributes_in(attributes_in(rule)[_EXPRESSIONS])[1])
    return int.from_bytes(attributes_in(counter[2])[2]) if counter[1] == b"counter\0" else 0
