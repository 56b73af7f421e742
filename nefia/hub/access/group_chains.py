"""Turns a group's flat rules into lookups, whose cost does not grow with the number of rules.

    chain group/staff {
        ip daddr @v4/3f9a jump unless/member_port/link_local    all rules without ports
        tcp dport vmap @ports/77c1                              { 22 : jump group/staff/22/tcp, ...
        oifname "wg0" jump group/staff/peers                    the same, for peers as targets
    }
    chain group/staff/22/tcp {
        ip daddr @v4/b20e jump unless/link_local                all rules for this port
    }

An interval set has the targets of all rules with the same ports, each without its own exceptions.
One network or one range of ports needs no set. The ranges in a map cannot overlap, so ranges that
do, such as 443 and 1-1024, take one lookup each. So does each `group:NAME` with the same ports.

One set with both addresses and ports in its key would need the rules cut into pieces that do not
overlap, whose number can grow with the square of the rules.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice

from nefia.api.hub import access as api
from nefia.hub.access import expressions, targets
from nefia.hub.access.expressions import (
    IPV4,
    IPV6,
    JUMP,
    AddressSet,
    Interval,
    IntervalSet,
    Version,
    decide,
)
from nefia.hub.access.spans import Spans
from nefia.hub.link import matches
from nefia.linux import nftables as nft
from nefia.state.records import FlatRule

UNLESS_MEMBER_PORT = "unless/member_port"
UNLESS_LINK_LOCAL = "unless/link_local"
UNLESS_EITHER = "unless/member_port/link_local"
_UNGROUPED = "ungrouped"


def chain_of(group: str) -> str:
    """Name a group's chain. nft could not read back a name with other characters."""
    if re.fullmatch(r"[A-Za-z0-9_.-]*", group):
        return f"group/{group}" if group else _UNGROUPED
    return f"group_{blake2b(group.encode(), digest_size=16).hexdigest()}"


def addresses_of(target: str, version: Version) -> AddressSet:
    whose = target if target == api.PEERS else chain_of(api.named_group(target))
    return AddressSet(f"to/{version.name}/{whose}", version)


def is_of_peers(target: str) -> bool:
    return target == api.PEERS or bool(api.named_group(target))


class GroupChains:
    """Collects the further chains and the sets to which the groups' chains refer."""

    def __init__(self, link: str) -> None:
        self._link = link
        self.chains: dict[str, list[bytes]] = {}
        self.sets: set[IntervalSet] = set()

    def accepting(self, chain: str, rules: Sequence[FlatRule]) -> Iterator[bytes]:
        """Yield the kernel's rules for `chain`. A packet that they do not accept goes on."""
        yield from self._by_port(chain, [each for each in rules if not is_of_peers(each.to)])
        if to_peers := [each for each in rules if is_of_peers(each.to)]:
            inner = f"{chain}/peers"
            self.chains[inner] = [*self._by_port(inner, to_peers)]
            yield matches.goes_to(self._link) + decide(JUMP, inner)

    def _by_port(self, chain: str, rules: Iterable[FlatRule]) -> Iterator[bytes]:
        by_ports: defaultdict[str, list[FlatRule]] = defaultdict(list)
        for rule in rules:
            by_ports[rule.ports].append(rule)
        for whole in ("", "tcp", "udp", "icmp"):
            yield from self._by_address(by_ports.get(whole, ()), whole)
        for protocol, number in expressions.PROTOCOLS.items():
            for layer in _layers(each for each in by_ports if each.endswith(f"/{protocol}")):
                if len(layer) == 1:
                    yield from self._by_address(by_ports[layer[0]], layer[0])
                else:
                    lookup = self._port_map(chain, {ports: by_ports[ports] for ports in layer})
                    yield matches.is_protocol(number) + lookup

    def _port_map(self, chain: str, by_ports: dict[str, list[FlatRule]]) -> bytes:
        intervals = []
        for ports, rules in by_ports.items():
            inner = f"{chain}/{ports}"
            self.chains[inner] = [*self._by_address(rules)]
            _, first, last = api.parse_ports(ports)
            intervals.append(Interval(first, last, expressions.verdict(JUMP, inner)))
        port_map = IntervalSet.of(
            "ports", expressions.PORT_KEY_TYPE, expressions.PORT_BYTES, intervals
        )
        self.sets.add(port_map)
        return expressions.DESTINATION_PORT + expressions.by_verdict_map(port_map.name)

    def _by_address(self, rules: Iterable[FlatRule], ports: str = "") -> Iterator[bytes]:
        """The rules have the same ports. Give `ports` unless a map has matched them already."""
        alike: defaultdict[tuple[str, bytes], list[Spans]] = defaultdict(list)
        for rule in rules:
            kind = api.ANY if api.is_network(rule.to) else rule.to
            alike[kind, _accept_unless_unnamed(rule)].append(_addresses(rule))
        for version in (IPV4, IPV6):
            for (kind, accept), parts in alike.items():
                if addresses := Spans.union(parts) & Spans.of_networks([version.everything]):
                    match = nft.is_family(version.family) + self._is_of_kind(kind, version)
                    match += self._is_among(addresses, version)
                    match += expressions.has_ports(ports, version) if ports else b""
                    yield match + accept

    def _is_of_kind(self, kind: str, version: Version) -> bytes:
        """Match what a target needs besides the fixed addresses of `_addresses`."""
        if kind == api.ANY:
            return b""
        if kind == api.HUB:
            return expressions.IS_FOR_HUB
        if kind == api.INTERNET:
            return expressions.leaves(self._link)
        return version.destination() + nft.in_set(addresses_of(kind, version).name)

    def _is_among(self, addresses: Spans, version: Version) -> bytes:
        network, *more = islice(addresses.networks(), 2)
        if network == version.everything:
            return b""
        if not more:
            return expressions.is_within(network, version)
        among = IntervalSet.of_addresses(version, addresses)
        self.sets.add(among)
        return version.destination() + nft.in_set(among.name)


def _addresses(rule: FlatRule) -> Spans:
    if api.is_network(rule.to):
        whole = Spans.of_networks([rule.to])
    elif rule.to == api.INTERNET:
        whole = targets.PUBLIC_ADDRESSES
    else:
        whole = targets.ALL_ADDRESSES
    return whole - Spans.of_networks(rule.excluded)


def _accept_unless_unnamed(rule: FlatRule) -> bytes:
    """Return the verdict for a packet that matches a rule.

    A rule for `any` must open neither the members' ports nor link-local addresses. So a rule
    accepts through a chain that leaves out whichever of the two the rule does not name.
    """
    names_port = targets.named_port(rule) is not None
    if targets.names_link_local(rule):
        return nft.accept() if names_port else decide(JUMP, UNLESS_MEMBER_PORT)
    return decide(JUMP, UNLESS_LINK_LOCAL if names_port else UNLESS_EITHER)


def _layers(ranges: Iterable[str]) -> list[list[str]]:
    """Sort ranges of ports into as few ascending lists as possible, in which none overlap."""
    layers: list[list[str]] = []
    for ports in sorted(ranges, key=api.parse_ports):
        _, first, _ = api.parse_ports(ports)
        for layer in layers:
            _, _, end_of_layer = api.parse_ports(layer[-1])
            if end_of_layer < first:
                layer.append(ports)
                break
        else:
            layers.append([ports])
    return layers
