"""Decides which peers may leave the link for a moment, so that they can be called again.

After a failover, the new hub *calls* each peer: it starts a handshake. If that packet is lost,
WireGuard waits 5 s before it sends another. But a peer that is removed and added again is called at
once.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import TypeAlias

from nefia.hub.link.device import PeerStatus

Network: TypeAlias = IPv4Network | IPv6Network


def removable(keys: Iterable[str], peers: Mapping[str, PeerStatus]) -> set[str]:
    """Return those of `keys` whose removal ends no session, and gives no other peer anything."""
    routed = [
        (peer.public_key, ip_network(network))
        for peer in peers.values()
        for network in peer.networks
        if not _is_one_address(network)
    ]
    unanswered = [peers[key] for key in keys if key in peers and not _was_heard(peers[key])]
    return {peer.public_key for peer in unanswered if not _is_covered(peer, routed)}


def _was_heard(peer: PeerStatus) -> bool:
    """A peer that has sent bytes and has no handshake is in the middle of its own call."""
    return bool(peer.latest_handshake or peer.received_bytes)


def _is_covered(peer: PeerStatus, routed: Iterable[tuple[str, Network]]) -> bool:
    """WireGuard gives an address to the peer with the longest prefix.

    While the peer at 10.8.0.5 is absent, a router with 10.8.0.0/24 gets its packets. The router can
    also send from that address, and so has the peer's access rights.
    """
    own = [ip_network(network) for network in peer.networks]
    of_others = [network for key, network in routed if key != peer.public_key]
    return any(_contains(outer, inner) for outer in of_others for inner in own)


def _contains(outer: Network, inner: Network) -> bool:
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _is_one_address(network: str) -> bool:
    return network.endswith("/128" if ":" in network else "/32")
