"""The changes that a tunnel's hooks made to its peers with wg, such as setting a preshared key.

Under wg-quick such a change lasts until the tunnel goes down. nefia keeps correcting the peers, so
it compares the link before and after the hooks, and treats the difference as intended.
"""

from collections.abc import Container, Iterable, Mapping
from ipaddress import ip_interface
from typing import Any

from attrs import evolve, field, frozen

from nefia.config.tunnel.wg_quick import WireguardPeer, name_for, network_text
from nefia.hub.link.device import PeerStatus


@frozen
class HookOverrides:
    """The hooks' changes. Peers are identified by their public keys."""

    settings: Mapping[str, Mapping[str, Any]] = field(factory=dict, repr=False)
    """The fields of `WireguardPeer` that hooks have set."""
    added: frozenset[str] = frozenset()
    """The peers that hooks have added."""
    deleted: frozenset[str] = frozenset()
    """The peers of the file that hooks have deleted."""

    def after(
        self,
        given: Mapping[str, WireguardPeer],
        found: Mapping[str, PeerStatus],
        blocked: set[str],
        of_file: Iterable[WireguardPeer],
    ) -> HookOverrides:
        """Return these overrides plus the differences between the `given` and the `found` peers.

        The settings of a `blocked` key are kept too, since a disabled peer may be enabled again.
        """
        settings = dict(self.settings)
        # wg moves a network to the last peer that claims it. A blocked peer has to give it back.
        stolen = {network for key in found.keys() & blocked for network in found[key].networks}
        for key, status in found.items():
            peer = given.get(key) or _blank(key)
            if not stolen.isdisjoint(peer.networks):
                status = evolve(status, networks=status.networks | (peer.networks & stolen))
            if changes := _changes(peer, status):
                settings[key] = {**settings.get(key, {}), **changes}
        # A hook such as `wg syncconf` does not mean to delete the peers that only the cluster has.
        deleted = (given.keys() - found.keys()) & {peer.public_key for peer in of_file}
        return HookOverrides(
            settings, self.added | (found.keys() - given.keys()), frozenset(deleted)
        )

    @property
    def peers(self) -> list[WireguardPeer]:
        """The peers that hooks have added."""
        made = [self.of(_blank(key)) for key in sorted(self.added)]
        return [evolve(peer, name=name_for(peer.public_key, peer.allowed_ips)) for peer in made]

    def of(self, peer: WireguardPeer) -> WireguardPeer:
        """Return the peer with the hooks' settings."""
        changes = self.settings.get(peer.public_key)
        return evolve(peer, **changes) if changes else peer

    def apply(
        self, peers: Mapping[str, WireguardPeer], blocked: Container[str]
    ) -> Mapping[str, WireguardPeer]:
        """Return `peers` as the hooks want them. No hook admits a `blocked` key."""
        if self == HookOverrides():
            return peers
        added = {p.public_key: p for p in self.peers if p.public_key not in blocked}
        result = added | {k: self.of(peer) for k, peer in peers.items() if k not in self.deleted}
        # A network belongs to one peer. If two claimed it, each sync would move it to the other.
        moved = {key for key in result if "allowed_ips" in self.settings.get(key, ())}
        taken = {network for key in moved for network in result[key].networks}
        for key, peer in result.items():
            if key not in moved and not taken.isdisjoint(peer.networks):
                kept = [ip for ip in peer.allowed_ips if network_text(ip) not in taken]
                result[key] = evolve(peer, allowed_ips=tuple(kept))
        return result


def _blank(key: str) -> WireguardPeer:
    return WireguardPeer(public_key=key, name="")


def _changes(given: WireguardPeer, found: PeerStatus) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    if found.preshared_key != given.preshared_key:
        changes["preshared_key"] = found.preshared_key
    if found.keepalive != given.keepalive:
        changes["keepalive"] = found.keepalive
    if found.networks != given.networks:
        changes["allowed_ips"] = tuple(map(ip_interface, sorted(found.networks)))
    # A peer that has sent something may have roamed, which is not the hook's doing.
    if found.endpoint and found.endpoint != given.endpoint and not found.received_bytes:
        changes["endpoint"] = found.endpoint
    return changes
