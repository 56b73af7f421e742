"""Translates access rules into chains and sets. In nft's words, for `wg0`:

    map from/v4/32 { type ipv4_addr : verdict; elements = { 10.77.0.7 : goto group/guests } }
    chain forward {     and the same for input
        type filter hook forward priority -10010; policy accept;
        iifname "wg0" goto from_peer
        meta sdifname "wg0" goto from_peer      in a VRF, iifname is the VRF's
    }
    chain from_peer {
        ip saddr vmap @from/v4/32
        ip saddr & 255.255.255.0 vmap @from/v4/24
        counter drop
    }
    chain group/guests {
        jump replies
        ip daddr 10.1.0.0/16 jump unless/member_port/link_local
        counter drop
    }
    chain replies {
        ct direction reply ct label ! 127 accept
        ct state related meta l4proto icmp accept
    }
    chain unless/member_port/link_local {
        ip daddr 10.1.0.2 tcp dport 9700 return
        udp dport 53 accept
        ip daddr 169.254.0.0/16 return
        accept
    }
    chain postrouting {
        oifname "wg0" ct state new tcp flags & (syn | ack) != syn tcp sport < 32768 ct label set 127
    }

There is one hash map for each prefix length in use, and the longest comes first. So the cost of a
packet does not depend on the number of peers, and a peer is one element for each of its networks.

A gateway's peers send from the leader's address, which the other members' firewalls and a cloud's
link-local services trust. So a rule accepts through a chain that leaves out whichever of these it
does not name. A tunnel without rules has only such a chain, and needs no conntrack.

Every packet of a connection that a peer has opened goes through the rules, so a change applies to
open connections. Only the replies of an admitted peer pass freely. But if conntrack lacks a
connection, as after a failover without a copy or a reset that only the hub has seen, it takes the
first sender for the opener. A server's packet would then turn all that the peer sends into replies.
The label marks such connections.

libnftables could load the text above, but is less safe inside a daemon (tried with 1.0.6). It ends
the process if it gets no socket, and the socket that owns the table is not closed on exec. It would
also be a new requirement for hubs that need only the kernel.
"""

from __future__ import annotations

import re
import socket
from collections import defaultdict
from collections.abc import Iterator
from hashlib import blake2b
from ipaddress import ip_network
from itertools import product
from typing import NamedTuple

from attrs import frozen

from nefia.api import access as api
from nefia.base.text import WILDCARDS
from nefia.guard.linux import nftables as nft
from nefia.guard.linux.netlink import attribute, packed
from nefia.guard.linux.nftables import REGISTER, UNEQUAL, nest, number
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.restriction import Restriction
from nefia.hub.link import matches
from nefia.state.records import AccessRule

HOOKS = {"input": nft.INPUT, "forward": nft.FORWARD, "postrouting": nft.POSTROUTING}
"""The base chains."""
FIRST_CLIENT_PORT = 32_768
"""Linux, Windows and macOS open connections from this port upwards."""
NOT_INTERNET = (
    *("0.0.0.0/8", "10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "172.16.0.0/12"),
    *("192.168.0.0/16", "198.18.0.0/15", "224.0.0.0/3"),
)
IPV6_INTERNET = "2000::/3"
LINK_LOCAL = "169.254.0.0/16"
"""That of IPv6 needs no rule, since the kernel does not forward to it."""
DNS_PORT = 53

_FROM_PEER, _REPLIES, _UNGROUPED = "from_peer", "replies", "ungrouped"
_WITHOUT_RULES = "without_rules"
"""The chain for the peers of a group that no rule mentions. They may still answer."""
_REPLY = b"\1"
_OPENER_UNKNOWN = 127
_AT_MOST = 3
_DROP, _JUMP, _GOTO, _RETURN = 0, -3, -4, -5
_UNLESS_MEMBER_PORT, _UNLESS_LINK_LOCAL = "unless/member_port", "unless/link_local"
_UNLESS_EITHER = "unless/member_port/link_local"
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_COUNTED_DROP = nft.expression("counter") + nft.drop()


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

    def source(self) -> bytes:
        return nft.load_payload(nft.NETWORK_HEADER, self.source_at, self.size)

    def destination(self) -> bytes:
        return nft.load_payload(nft.NETWORK_HEADER, self.source_at + self.size, self.size)

    def mask(self, prefix: int) -> bytes:
        bits = 8 * self.size
        ones = ((1 << prefix) - 1) << (bits - prefix)
        return nft.mask(ones.to_bytes(self.size)) if prefix < bits else b""


IPV4 = Version("v4", socket.AF_INET, socket.IPPROTO_ICMP, 7, 4, 12)
IPV6 = Version("v6", socket.AF_INET6, socket.IPPROTO_ICMPV6, 8, 16, 8)


class AddressSet(NamedTuple):
    name: str
    version: Version
    is_map: bool


@frozen
class Layout:
    """The content of a table."""

    chains: dict[str, list[bytes]]
    """The expressions of each rule, by chain."""
    sets: dict[AddressSet, dict[bytes, bytes]]
    """The addresses in each set. In a map, each has its verdict."""


def layout_of(
    interface: str, restriction: Restriction | None, ports: MemberPorts = frozenset()
) -> Layout:
    """Call it in a thread, since there may be thousands of peers."""
    members = [*_except_member_ports(ports, interface)]
    link_local = [*_except_link_local(interface)]
    enter = [
        comes_from(interface) + _decide(_GOTO, _FROM_PEER)
        for comes_from in (matches.comes_from, matches.comes_from_vrf_member)
    ]
    chains = {"input": enter, "forward": enter}
    chains[_UNLESS_EITHER] = [*members, *link_local, nft.accept()]
    if restriction is None:
        return Layout(chains | {_FROM_PEER: [_decide(_JUMP, _UNLESS_EITHER), _COUNTED_DROP]}, {})
    chains[_UNLESS_MEMBER_PORT] = [*members, nft.accept()]
    chains[_UNLESS_LINK_LOCAL] = [*link_local, nft.accept()]
    groups = _layout_of_groups(restriction, interface)
    return Layout(chains | groups.chains, groups.sets)


def _layout_of_groups(restriction: Restriction, link: str) -> Layout:
    access = restriction.access
    chains = {
        _chain_of(group): [
            _decide(_JUMP, _REPLIES),
            *(each for rule in access.rules_of(group) for each in _accepting(rule, link)),
            _COUNTED_DROP,
        ]
        for group in ("", *sorted(access.groups))
    }
    verdicts: dict[str | None, bytes] = {
        group: _verdict(_GOTO, _chain_of(group)) for group in ("", *access.groups)
    }
    verdicts[None] = _verdict(_DROP)
    targets = {rule.to for rule in access.rules if rule.to == api.PEERS or api.named_group(rule.to)}
    sets: dict[AddressSet, dict[bytes, bytes]] = {
        _addresses_of(to, version): {} for to in targets for version in (IPV4, IPV6)
    }
    sources: defaultdict[tuple[int, Version], dict[bytes, bytes]] = defaultdict(dict)
    only_answers = _verdict(_GOTO, _WITHOUT_RULES)
    for network, group in restriction.groups.items():
        text, _, prefix = network.partition("/")
        address, version = packed(text), IPV6 if ":" in text else IPV4
        sources[int(prefix), version][address] = verdicts.get(group, only_answers)
        if targets and group is not None and int(prefix) == 8 * version.size:
            for to in targets & {api.PEERS, api.OF_GROUP + group}:
                sets[_addresses_of(to, version)][address] = b""
    lookups = []
    for length, version in sorted(sources, reverse=True):
        name = f"from/{version.name}/{length}"
        sets[AddressSet(name, version, is_map=True)] = sources[length, version]
        source = nft.is_family(version.family) + version.source() + version.mask(length)
        lookups.append(source + _by_verdict_map(name))
    chains[_WITHOUT_RULES] = [_decide(_JUMP, _REPLIES), _COUNTED_DROP]
    chains[_REPLIES] = [*_replies()]
    chains[_FROM_PEER] = [*lookups, _COUNTED_DROP]
    chains["postrouting"] = [_label_unknown_opener(link)]
    return Layout(chains, sets)


def _chain_of(group: str) -> str:
    """Name a group's chain. nft could not read back a name with other characters."""
    if re.fullmatch(r"[A-Za-z0-9_.-]*", group):
        return f"group/{group}" if group else _UNGROUPED
    return f"group_{blake2b(group.encode(), digest_size=16).hexdigest()}"


def _addresses_of(target: str, version: Version) -> AddressSet:
    whose = target if target == api.PEERS else _chain_of(api.named_group(target))
    return AddressSet(f"to/{version.name}/{whose}", version, is_map=False)


def _replies() -> Iterator[bytes]:
    is_reply = matches.load_ct(matches.CT_DIRECTION) + nft.equals(_REPLY)
    yield is_reply + matches.lacks_label(_OPENER_UNKNOWN) + nft.accept()
    for version in (IPV4, IPV6):
        yield matches.IS_RELATED + matches.is_protocol(version.icmp) + nft.accept()


def _label_unknown_opener(link: str) -> bytes:
    """A packet from a client's port gets no label, so connections to peers survive a failover."""
    source_port = nft.load_payload(nft.TRANSPORT_HEADER, 0, 2)
    return b"".join(
        (
            matches.goes_to(link) + matches.IS_NEW,
            matches.has_tcp_flags(matches.SYN, among=matches.SYN | matches.ACK, relation=UNEQUAL),
            source_port + nft.compare(nft.LESS, FIRST_CLIENT_PORT.to_bytes(2)),
            matches.add_label(_OPENER_UNKNOWN),
        )
    )


def _accepting(rule: AccessRule, link: str) -> Iterator[bytes]:
    """Yield the kernel's rules for an access rule, one for each IP version that it covers."""
    for version in (IPV4, IPV6):
        if (target := _is_target(rule.to, version, link)) is not None:
            ports = _has_ports(rule.ports, version) if rule.ports else b""
            yield nft.is_family(version.family) + target + ports + _accept_unless_unnamed(rule)


def _accept_unless_unnamed(rule: AccessRule) -> bytes:
    """A rule names a port by its own number, and link-local addresses by a network among them."""
    first, last = api.parse_ports(rule.ports)[1:] if rule.ports else api.ALL_PORTS
    if rule.to.startswith("169.254.") and ip_network(rule.to).is_link_local:
        return nft.accept() if first == last else _decide(_JUMP, _UNLESS_MEMBER_PORT)
    return _decide(_JUMP, _UNLESS_LINK_LOCAL if first == last else _UNLESS_EITHER)


def _except_member_ports(ports: MemberPorts, link: str) -> Iterator[bytes]:
    for (ip, port), version, protocol in product(sorted(ports), (IPV4, IPV6), _PROTOCOLS):
        if target := _is_target(api.HUB if ip in WILDCARDS else ip, version, link):
            is_port = _has_ports(f"{port}/{protocol}", version)
            yield nft.is_family(version.family) + target + is_port + _decide(_RETURN)


def _except_link_local(link: str) -> Iterator[bytes]:
    """A peer whose own address is link-local, as for BGP, still reaches the hub and other peers."""
    network = ip_network(LINK_LOCAL)
    is_target = nft.is_family(IPV4.family) + _is_within(LINK_LOCAL, IPV4)
    for protocol in _PROTOCOLS:
        yield is_target + _has_ports(f"{DNS_PORT}/{protocol}", IPV4) + nft.accept()
    source = IPV4.source() + IPV4.mask(network.prefixlen)
    for is_closed in (_leaves(link), source + nft.compare(UNEQUAL, network.network_address.packed)):
        yield is_target + is_closed + _decide(_RETURN)


def _leaves(link: str) -> bytes:
    """Match a packet that is for neither the hub nor a peer."""
    is_forwarded = nft.load_meta(nft.META_OUTGOING_LINK) + nft.compare(UNEQUAL, bytes(4))
    return is_forwarded + matches.goes_to(link, UNEQUAL)


def _is_target(to: str, version: Version, link: str) -> bytes | None:
    """Return None for a network of the other IP version."""
    # A packet for the hub itself has no outgoing link.
    outgoing = nft.load_meta(nft.META_OUTGOING_LINK)
    if to == api.ANY:
        return b""
    if to == api.HUB:
        return outgoing + nft.equals(bytes(4))
    if to == api.INTERNET:
        leaves = _leaves(link)
        if version is IPV6:
            return leaves + _is_within(IPV6_INTERNET, version)
        return leaves + b"".join([_is_within(each, version, UNEQUAL) for each in NOT_INTERNET])
    if to == api.PEERS or api.named_group(to):
        is_peer = version.destination() + nft.in_set(_addresses_of(to, version).name)
        return matches.goes_to(link) + is_peer
    return _is_within(to, version) if (":" in to) == (version is IPV6) else None


def _is_within(text: str, version: Version, relation: int = nft.EQUAL) -> bytes:
    network = ip_network(text)
    masked = version.destination() + version.mask(network.prefixlen)
    return masked + nft.compare(relation, network.network_address.packed)


def _has_ports(ports: str, version: Version) -> bytes:
    protocol, first, last = api.parse_ports(ports)
    match = matches.is_protocol(_PROTOCOLS.get(protocol, version.icmp))
    if (first, last) == api.ALL_PORTS:
        return match
    match += nft.load_payload(nft.TRANSPORT_HEADER, 2, 2)
    if first == last:
        return match + nft.equals(first.to_bytes(2))
    at_least = nft.compare(nft.AT_LEAST, first.to_bytes(2))
    return match + at_least + nft.compare(_AT_MOST, last.to_bytes(2))


def _by_verdict_map(name: str) -> bytes:
    return nft.expression("lookup", named(1, name), number(2, REGISTER), number(3, 0))


def _decide(code: int, chain: str = "") -> bytes:
    return nft.expression("immediate", number(1, 0), _verdict(code, chain))


def _verdict(code: int, chain: str = "") -> bytes:
    """Elements and `immediate` both have a verdict as attribute 2."""
    return nest(2, nest(2, number(1, code), named(2, chain) if chain else b""))


def named(kind: int, name: str) -> bytes:
    return attribute(kind, name.encode() + b"\0")
