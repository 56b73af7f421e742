"""The nftables table that each server has while a tunnel's connections are replicated.

In nft's words, on a standby for `wg0` with the `nat_source` 192.0.2.10:

    table inet nefia_connections {
        chain forward {
            type filter hook forward priority -10020; policy accept;
            ct state new iifname "wg0" ct label set 126        and for sdifname and oifname
            iifname != "wg0" meta sdifname != "wg0" oifname != "wg0" ct label 126 drop
        }
        chain input {
            type filter hook input priority -10020; policy accept;
            ct state new iifname "wg0" ct label set 125        and for sdifname
        }
        chain output {
            type filter hook output priority raw; policy accept;
            ip saddr 192.0.2.10 tcp flags & (rst | ack) == rst drop
            ip saddr 192.0.2.10 icmp type destination-unreachable icmp code != frag-needed drop
            the same with ct label 126 in place of the address, and for ICMPv6
        }
    }

The labels tell a tunnel's entries from the machine's others. Those with 125 are only counted. While
the link is missing, the packets of an entry would follow the default route, so they are dropped.

A virtual IP comes before its tunnel, and goes after it. In between, the kernel would answer a
server's packet with a reset, since no socket of its own has that port. The output chain keeps it
silent until the tunnel runs with its connections. A standby has that chain in advance, so that a
takeover waits for no commit. A refused SYN is answered as usual, since its reset has the flag ACK.

On the leader, the first two chains begin with a rule for each network that is refused.
"""

import socket
from collections.abc import Iterator
from ipaddress import ip_network

from attrs import frozen

from nefia.hub.connections.connection import GATEWAY_LABEL, HUB_LABEL
from nefia.hub.link import matches
from nefia.hub.link.kept_table import KeptTable
from nefia.linux import nftables as nft
from nefia.linux.nftables import UNEQUAL

NAME = "nefia_connections"
_BEFORE_ACCESS_RULES = -10_020
_UNREACHABLE = b"\3"
_FRAGMENTATION_NEEDED = b"\4"
_UNREACHABLE_V6 = b"\1"


@frozen
class Rules:
    """The content of the table."""

    replicated: tuple[str, ...]
    """The links of the tunnels whose connections are replicated."""
    tunnels: tuple[str, ...]
    """The links of all tunnels. Entries keep their label after replication is turned off."""
    silent: tuple[str, ...] | None
    """The NAT addresses of the replicated tunnels that do not run here. None if all run."""
    refused: tuple[tuple[str, str], ...]
    """The links and source networks from which no new connection is taken."""


class ConnectionsTable:
    """Its methods raise OSError. `put` waits for other programs' commits."""

    def __init__(self) -> None:
        self._table = KeptTable(NAME)
        self._rules: Rules | None = None

    def put(self, rules: Rules | None) -> None:
        """Make these the rules, or remove the table. Nothing is committed if that is so already."""
        table = self._table
        if rules is None:
            table.remove()
        elif rules != self._rules or not table.is_intact():
            table.make_from(table.replace() + b"".join(self._chains(rules)))
        self._rules = rules

    def _chains(self, rules: Rules) -> Iterator[bytes]:
        table = self._table
        yield table.add_chain("forward", nft.FORWARD, _BEFORE_ACCESS_RULES)
        yield from (table.add_rule("forward", rule) for rule in _forward_rules(rules))
        yield table.add_chain("input", nft.INPUT, _BEFORE_ACCESS_RULES)
        yield from (table.add_rule("input", rule) for rule in _input_rules(rules))
        if rules.silent is not None:
            yield table.add_chain("output", nft.OUTPUT, nft.RAW_PRIORITY)
            for subject in (*map(_is_from, rules.silent), matches.has_label(GATEWAY_LABEL)):
                for is_reset in _resets():
                    yield table.add_rule("output", is_reset, subject, nft.drop())


def _forward_rules(rules: Rules) -> Iterator[bytes]:
    passes = (matches.comes_from, matches.comes_from_vrf_member, matches.goes_to)
    yield from _refusing(rules)
    for link in rules.replicated:
        for each in passes:
            yield matches.IS_NEW + each(link) + matches.add_label(GATEWAY_LABEL)
    passes_none = b"".join(each(link, UNEQUAL) for link in rules.tunnels for each in passes)
    yield passes_none + matches.has_label(GATEWAY_LABEL) + nft.drop()


def _input_rules(rules: Rules) -> Iterator[bytes]:
    yield from _refusing(rules)
    for link in rules.replicated:
        for each in (matches.comes_from, matches.comes_from_vrf_member):
            yield matches.IS_NEW + each(link) + matches.add_label(HUB_LABEL)


def _refusing(rules: Rules) -> Iterator[bytes]:
    for link, network in rules.refused:
        yield matches.IS_NEW + matches.comes_from(link) + _is_from(network) + nft.drop()


def _resets() -> Iterator[bytes]:
    """Yield a match for each kind of packet that says that a connection does not exist."""
    icmp_type = nft.load_payload(nft.TRANSPORT_HEADER, 0, 1)
    icmp_code = nft.load_payload(nft.TRANSPORT_HEADER, 1, 1)
    yield matches.has_tcp_flags(matches.RST, among=matches.RST | matches.ACK)
    is_unreachable = matches.is_protocol(socket.IPPROTO_ICMP) + icmp_type + nft.equals(_UNREACHABLE)
    yield is_unreachable + icmp_code + nft.compare(UNEQUAL, _FRAGMENTATION_NEEDED)
    yield matches.is_protocol(socket.IPPROTO_ICMPV6) + icmp_type + nft.equals(_UNREACHABLE_V6)


def _is_from(text: str) -> bytes:
    network = ip_network(text)
    family, offset = (socket.AF_INET, 12) if network.version == 4 else (socket.AF_INET6, 8)
    first = network.network_address.packed
    source = nft.load_payload(nft.NETWORK_HEADER, offset, len(first))
    return nft.is_family(family) + source + nft.mask(network.netmask.packed) + nft.equals(first)
