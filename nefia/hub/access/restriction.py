"""Says which group's rules apply to each source address.

WireGuard accepts a packet only from the peer that has the longest prefix for its source address. So
that prefix tells whose packet it is, and no peer can send as another.
"""

from collections.abc import Mapping

from attrs import evolve, frozen

from nefia.api.hub.access import named_group
from nefia.config.tunnel.wg_quick import WireguardPeer
from nefia.hub.link.device import PeerStatus
from nefia.hub.link.nesting import WideNetworks
from nefia.state.records import TunnelAccess


@frozen(eq=False)
class Restriction:
    """All that the kernel has to know. Making one goes through all peers, so do it in a thread."""

    access: TunnelAccess
    groups: Mapping[str, str | None]
    """The group for each network of a peer. It is "" without a group, and None if blocked."""
    without_rules: frozenset[str]
    """The groups that have peers, but that no rule mentions. Their names may be typos."""

    @classmethod
    def of(
        cls,
        access: TunnelAccess,
        peers: Mapping[str, WireguardPeer],
        group_by_key: Mapping[str, str],
    ) -> Restriction:
        groups = {ip: group_by_key.get(key, "") for key, it in peers.items() for ip in it.networks}
        targets = {named_group(rule.to) for rule in access.rules}
        used = {*groups.values(), named_group(access.default)}
        return cls(access, groups, frozenset(used - access.groups - targets - {""}))

    def while_changing(
        self, wanted: Mapping[str, WireguardPeer], present: Mapping[str, PeerStatus]
    ) -> Restriction:
        """Block the networks that a peer on the link is about to lose.

        nftables and WireGuard cannot change at the same instant. In between, that peer could send
        with the rights of the next holder.
        """
        held = {ip: key for key in present.keys() & wanted.keys() for ip in present[key].networks}
        holders = {ip: key for key, peer in wanted.items() for ip in peer.networks}
        lost = [ip for ip, key in held.items() if holders.get(ip) != key]
        # A peer with 10.1.0.0/16 also loses 10.1.2.3 when another peer gets that address.
        wide = WideNetworks(held)
        lost += [ip for ip in holders.keys() - held.keys() if any(wide.around(ip))]
        if not lost:
            return self
        blocked = dict.fromkeys(lost, None)
        return evolve(self, groups={**self.groups, **blocked})
