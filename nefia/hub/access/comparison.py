"""Compares a group's rules in two policies without a hub, as for the preview of a restore.

`questions` is exact, because it has a terrain. Here nobody knows the addresses of `hub`, `peers` or
`group:NAME`, so only that target itself or a wider word covers one of them.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

from nefia.api.hub import access as api
from nefia.hub.access.blocks import (
    ALL_PORTS,
    OTHER_PROTOCOLS,
    Block,
    by_addresses,
    port_texts,
    ports_of,
    tcp_and_udp,
    without,
)
from nefia.hub.access.spans import Spans
from nefia.hub.access.targets import (
    ALL_ADDRESSES,
    DNS_PORT,
    PUBLIC_ADDRESSES,
    named_port,
    names_link_local,
)
from nefia.state.records import FlatRule


def beyond(
    rules: Sequence[api.Rule], others: Sequence[api.Rule], member_ports: Container[int] = ()
) -> Iterator[api.Rule]:
    """Yield what `rules` open and `others` do not, for `api.described`."""
    for rule in rules:
        if rule in others:
            continue
        covering = [
            _cover(each, rule)
            for each in others
            if _can_cover(each.to, rule.to) and not _omits_member_port(each, rule, member_ports)
        ]
        for part in by_addresses(without([_block(rule)], covering)):
            yield from _as_rules(rule.to, part)


def _can_cover(other: str, target: str) -> bool:
    if other in (target, api.ANY):
        return True
    if api.is_network(other):
        return api.is_network(target) or target in (api.ANY, api.INTERNET)
    if other == api.INTERNET:
        return api.is_network(target)
    return other == api.PEERS and bool(api.named_group(target))


def _omits_member_port(other: api.Rule, rule: api.Rule, member_ports: Container[int]) -> bool:
    """Only a rule that names a member's port opens it. A range of ports does not."""
    port = named_port(_flat(rule))
    return port is not None and port in member_ports and named_port(_flat(other)) is None


def _cover(other: api.Rule, rule: api.Rule) -> Block:
    """Return what `other` opens at the target of `rule`.

    At a link-local address, a rule that does not name it opens only DNS.
    """
    block = _block(other)
    if names_link_local(_flat(rule)) and not names_link_local(_flat(other)):
        return Block(block.addresses, block.ports & tcp_and_udp(DNS_PORT))
    return block


def _flat(rule: api.Rule) -> FlatRule:
    return FlatRule(rule.to, rule.ports or "")


def _possible_addresses(target: str) -> Spans:
    if api.is_network(target):
        return Spans.of_networks([target])
    return PUBLIC_ADDRESSES if target == api.INTERNET else ALL_ADDRESSES


def _block(rule: api.Rule) -> Block:
    addresses = _possible_addresses(rule.to) - Spans.of_networks(rule.excluded or ())
    return Block(addresses, ports_of(rule.ports or ""))


def _as_rules(target: str, block: Block) -> list[api.Rule]:
    """Return the target with exceptions, or a plain list of networks if that is shorter."""
    ports = _in_words(block.ports)
    missing = tuple((_possible_addresses(target) - block.addresses).networks())
    networks = [*block.addresses.networks()]
    if len(networks) <= len(missing):
        return [api.Rule(each, ports) for each in networks]
    return [api.Rule(target, ports, missing)]


def _in_words(ports: Spans) -> str | None:
    if ports == ALL_PORTS:
        return None
    if ports.overlaps(OTHER_PROTOCOLS):
        return f"all ports but {', '.join(port_texts(ALL_PORTS - ports))}"
    return ", ".join(port_texts(ports))
