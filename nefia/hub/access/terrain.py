"""Says which addresses and ports an access rule opens, given the hub's present peers.

A rule for `group:printers` or `hub` names no address. The *terrain* knows which addresses such
targets stand for now. It takes *flat* rules, in which the policy's names have been replaced by
their networks.

The members' own ports and the link-local range are *protected*. A rule for `any` does not open the
Raft port, but a rule for exactly that port does.

The kernel gets its rules from `layout`, and not from here. A test compares the two, with random
policies and real packets.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from ipaddress import ip_network

from nefia.api.hub import access as api
from nefia.base.text import WILDCARDS
from nefia.hub.access import targets
from nefia.hub.access.blocks import ALL_PORTS, Block, ports_of, tcp_and_udp, without
from nefia.hub.access.member_ports import MemberPorts
from nefia.hub.access.spans import Spans
from nefia.state.records import AccessPolicy, FlatRule, flatten

_LINK_LOCAL = Block(targets.LINK_LOCAL_ADDRESSES, ALL_PORTS - tcp_and_udp(targets.DNS_PORT))


class Terrain:
    """It caches its results. Make a new terrain for each request, and use it in a thread."""

    def __init__(
        self, hub: Spans, in_tunnel: Spans, peers: Mapping[str, Spans], member_ports: MemberPorts
    ) -> None:
        """`in_tunnel` is what the hub routes into the tunnel. `peers` has the single addresses of
        each group's peers, and those of the peers without a group under ""."""
        self._hub = hub
        self.in_tunnel = in_tunnel
        self._peers = peers
        self._members = member_ports
        self._addresses: dict[str, Spans] = {}
        self._blocks: dict[FlatRule, Block] = {}
        self._holders: dict[AccessPolicy, Mapping[Block, set[str]]] = {}
        self._member_ports = [
            Block(
                self.addresses(api.HUB if ip in WILDCARDS else str(ip_network(ip))),
                tcp_and_udp(port),
            )
            for ip, port in sorted(member_ports)
        ]
        self.member_port_numbers = {port for _, port in member_ports}
        self.protected = [*self._member_ports, _LINK_LOCAL]
        """What only a rule that names it opens."""

    def after_failover(self) -> Terrain:
        """Return the terrain as it would be if a standby led.

        The hub then lacks this member's own address. Any standby may lead, so the addresses of all
        standbys count as the hub's.
        """
        known = (ip for ip, _ in self._members if ip not in WILDCARDS)
        members = Spans.of_networks(str(ip_network(ip)) for ip in known)
        moving = self._hub - members
        of_standbys = members - self._hub
        return Terrain(moving | of_standbys, self.in_tunnel, self._peers, self._members)

    def addresses(self, target: str) -> Spans:
        """Return the addresses of a flat rule's target."""
        if target not in self._addresses:
            self._addresses[target] = self._find(target)
        return self._addresses[target]

    def _find(self, target: str) -> Spans:
        if api.is_network(target):
            return Spans.of_networks([target])
        if target == api.ANY:
            return targets.ALL_ADDRESSES
        if target == api.HUB:
            return self._hub
        if target == api.INTERNET:
            return targets.PUBLIC_ADDRESSES - self._hub - self.in_tunnel
        if target == api.PEERS:
            return Spans.union(self._peers.values()) - self._hub
        group = api.named_group(target)
        assert group, target
        return self._peers.get(group, Spans()) - self._hub

    def addresses_in(self, policy: AccessPolicy, target: str) -> Spans:
        """Like `addresses`, for a target that may be one of the policy's names."""
        return Spans.union(map(self.addresses, policy.resolved(target)))

    def block(self, rule: FlatRule) -> Block:
        """Return what a rule says, which may include something `protected`."""
        if rule not in self._blocks:
            addresses = self.addresses(rule.to)
            if rule.excluded:
                addresses -= Spans.of_networks(rule.excluded)
            self._blocks[rule] = Block(addresses, ports_of(rule.ports))
        return self._blocks[rule]

    def opened(self, rules: Iterable[FlatRule]) -> list[Block]:
        """Return what the rules let through."""
        return [part for it in rules for part in without([self.block(it)], self._unnamed_by(it))]

    def _unnamed_by(self, rule: FlatRule) -> list[Block]:
        """Return the protected blocks that stay closed, because the rule does not name them."""
        closed = []
        if targets.named_port(rule) is None:
            closed += self._member_ports
        if not targets.names_link_local(rule):
            closed.append(_LINK_LOCAL)
        return closed

    def leading_to(self, wanted: Block, rules: Iterable[FlatRule]) -> list[FlatRule]:
        """Return the rules that let something through to a part of `wanted`."""
        near = (rule for rule in rules if self.block(rule).overlaps(wanted))
        return [rule for rule in near if any(map(wanted.overlaps, self.opened([rule])))]

    def groups_far_from(self, wanted: Block, policy: AccessPolicy) -> set[str]:
        """Return the groups that have rules, of which none is about a part of `wanted`.

        This is much quicker than `leading_to` for each of hundreds of groups.
        """
        by_group = flatten(policy).by_group
        if policy not in self._holders:
            holders = defaultdict(set)
            for group, rules in by_group.items():
                for rule in rules:
                    holders[self.block(rule)].add(group)
            self._holders[policy] = holders
        near = (groups for block, groups in self._holders[policy].items() if block.overlaps(wanted))
        return set(by_group).difference(*near)
