"""Translates access rules into chains and sets. In nft's words, for `wg0`:

    chain forward {     and the same for input
        type filter hook forward priority -10010; policy accept;
        iifname != "wg0" meta sdifname != "wg0" accept      in a VRF, iifname is the VRF's
        jump from_peer                                      see `source_chains`
        counter drop
    }
    chain group/guests {
        ip daddr 10.1.0.0/16 jump unless/member_port/link_local     see `group_chains`
        jump replies
        counter drop
    }
    chain replies {
        ct direction reply ct label ! 127 accept
        ct state related meta l4proto icmp accept
    }
    chain unless/member_port/link_local {
        ip daddr != 169.254.0.0/16 th dport != 9700 accept
        ip daddr 10.1.0.2 tcp dport 9700 return
        udp dport 53 accept
        ip daddr 169.254.0.0/16 return
        accept
    }
    chain postrouting {
        oifname "wg0" ct state new tcp flags & (syn | ack) != syn tcp sport < 32768 ct label set 127
    }

A packet that is under way during a commit can meet a set's new element, and the old content of the
chain to which that leads. A new chain is then still empty, so the base chain drops what comes back.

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

from collections import defaultdict
from collections.abc import Iterator
from ipaddress import ip_network
from itertools import product

from attrs import evolve, frozen

from nefia.api.hub import access as api
from nefia.base.text import WILDCARDS
from nefia.hub.access.expressions import (
    DESTINATION_PORT,
    IPV4,
    IPV6,
    IS_FOR_HUB,
    JUMP,
    PROTOCOLS,
    RETURN,
    AddressSet,
    IntervalSet,
    decide,
    has_ports,
    is_within,
    leaves,
)
from nefia.hub.access.group_chains import (
    UNLESS_EITHER,
    UNLESS_LINK_LOCAL,
    UNLESS_MEMBER_PORT,
    GroupChains,
    addresses_of,
    chain_of,
    is_of_peers,
)
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.source_chains import FROM_PEER, SourceChains
from nefia.hub.access.targets import DNS_PORT, LINK_LOCAL
from nefia.hub.link import matches
from nefia.linux import nftables as nft
from nefia.linux.netlink import packed
from nefia.linux.nftables import UNEQUAL
from nefia.state.records import flatten
from nefia.state.tunnels.validation import is_host

HOOKS = {"input": nft.INPUT, "forward": nft.FORWARD, "postrouting": nft.POSTROUTING}
"""The base chains."""
FIRST_CLIENT_PORT = 32_768
"""Linux, Windows and macOS open connections from this port upwards."""

_REPLIES = "replies"
_WITHOUT_RULES = "without_rules"
"""The chain for the peers of a group that no rule mentions. They may still answer."""
_OPENER_UNKNOWN = 127
_IPV4_BYTES = 4
_COUNTED_DROP = nft.expression("counter") + nft.drop()


@frozen
class Layout:
    """The content of a table."""

    chains: dict[str, list[bytes]]
    """The expressions of each rule, by chain."""
    sets: dict[AddressSet, frozenset[bytes]]
    """The addresses in each set."""
    interval_sets: frozenset[IntervalSet] = frozenset()


def layout_of(
    interface: str, restriction: Restriction | None, ports: MemberPorts = frozenset()
) -> Layout:
    """Call it in a thread, since there may be thousands of peers."""
    members = [*_except_member_ports(ports)]
    link_local = [*_except_link_local(interface)]
    is_foreign = matches.comes_from(interface, UNEQUAL)
    is_foreign += matches.comes_from_vrf_member(interface, UNEQUAL)
    first = UNLESS_EITHER if restriction is None else FROM_PEER
    enter = [is_foreign + nft.accept(), decide(JUMP, first), _COUNTED_DROP]
    chains = {"input": enter, "forward": enter}
    chains[UNLESS_EITHER] = [*_accept_ordinary(ports), *members, *link_local, nft.accept()]
    if restriction is None:
        return Layout(chains, {})
    chains[UNLESS_MEMBER_PORT] = [*members, nft.accept()]
    chains[UNLESS_LINK_LOCAL] = [*_accept_ordinary(frozenset()), *link_local, nft.accept()]
    groups = _layout_of_groups(restriction, interface)
    return evolve(groups, chains=chains | groups.chains)


def _layout_of_groups(restriction: Restriction, link: str) -> Layout:
    access = restriction.access
    flat = flatten(access.policy)
    inner = GroupChains(link)
    chains = {
        chain_of(group): [
            *inner.accepting(chain_of(group), flat.rules_of(group)),
            decide(JUMP, _REPLIES),
            _COUNTED_DROP,
        ]
        for group in ("", *sorted(access.groups))
    }
    chain_by_group: dict[str | None, str | None] = {
        group: chain_of(group) for group in ("", *access.groups)
    }
    chain_by_group[None] = None  # The network is blocked while it changes hands.
    sources = SourceChains(
        {
            network: chain_by_group.get(group, _WITHOUT_RULES)
            for network, group in restriction.groups.items()
        }
    )
    chains[_WITHOUT_RULES] = [decide(JUMP, _REPLIES), _COUNTED_DROP]
    chains[_REPLIES] = [*_replies()]
    chains["postrouting"] = [_label_unknown_opener(link)]
    sets = sources.sets | _peers_as_targets(restriction)
    return Layout(chains | sources.chains | inner.chains, sets, frozenset(inner.sets))


def _peers_as_targets(restriction: Restriction) -> dict[AddressSet, frozenset[bytes]]:
    """Return the sets of the targets `peers` and `group:NAME`, as far as the rules have them."""
    targets = {rule.to for rule in restriction.access.rules if is_of_peers(rule.to)}
    if not targets:
        return {}
    hosts: defaultdict[str, list[bytes]] = defaultdict(list)
    for network, group in restriction.groups.items():
        if group is not None and is_host(network):
            hosts[group].append(packed(network.partition("/")[0]))
    sets = {}
    for to in targets:
        groups = [*hosts] if to == api.PEERS else [api.named_group(to)]
        addresses = frozenset(address for group in groups for address in hosts[group])
        of_ipv4 = frozenset(address for address in addresses if len(address) == _IPV4_BYTES)
        sets[addresses_of(to, IPV4)] = of_ipv4
        sets[addresses_of(to, IPV6)] = addresses - of_ipv4
    return sets


def _replies() -> Iterator[bytes]:
    yield matches.IS_REPLY + matches.lacks_label(_OPENER_UNKNOWN) + nft.accept()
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


def _accept_ordinary(ports: MemberPorts) -> Iterator[bytes]:
    """Spare most packets the rules for each member and for the link-local range."""
    numbers = sorted({port for _, port in ports})
    other_port = b"".join(DESTINATION_PORT + nft.compare(UNEQUAL, it.to_bytes(2)) for it in numbers)
    not_link_local = is_within(LINK_LOCAL, IPV4, UNEQUAL)
    yield nft.is_family(IPV4.family) + not_link_local + other_port + nft.accept()
    yield nft.is_family(IPV6.family) + other_port + nft.accept()


def _except_member_ports(ports: MemberPorts) -> Iterator[bytes]:
    for (ip, port), version, protocol in product(sorted(ports), (IPV4, IPV6), PROTOCOLS):
        if ip in WILDCARDS:
            target = IS_FOR_HUB
        elif (":" in ip) == (version is IPV6):
            target = is_within(ip, version)
        else:
            continue
        is_port = has_ports(f"{port}/{protocol}", version)
        yield nft.is_family(version.family) + target + is_port + decide(RETURN)


def _except_link_local(link: str) -> Iterator[bytes]:
    """A peer whose own address is link-local, as for BGP, still reaches the hub and other peers."""
    network = ip_network(LINK_LOCAL)
    is_target = nft.is_family(IPV4.family) + is_within(LINK_LOCAL, IPV4)
    for protocol in PROTOCOLS:
        yield is_target + has_ports(f"{DNS_PORT}/{protocol}", IPV4) + nft.accept()
    source = IPV4.source() + IPV4.mask(network.prefixlen)
    for is_closed in (leaves(link), source + nft.compare(UNEQUAL, network.network_address.packed)):
        yield is_target + is_closed + decide(RETURN)
