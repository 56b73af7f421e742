"""Decides which peers the portal must leave alone, apart from disabling a stolen router."""

from collections.abc import Iterable
from typing import Literal, TypeAlias

from nefia.api.hub.tunnels import Peer
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.state.tunnels import validation

Lock: TypeAlias = Literal["routed", "shared"]


def lock_of(
    peer: Peer | KnownPeer, directory: PeerDirectory, others: Iterable[PeerDirectory]
) -> Lock | None:
    """Return why only an operator may change this peer, or None.

    A peer is `routed` if it has more than single addresses of the tunnel, as a branch office's
    router does. It is `shared` if one of the `others`, which are the other tunnels, has its key
    too, whether or not it is routed.
    """
    key = peer.public_key
    records = directory.registry.peers
    # Disabling or removing a key keeps it out of all tunnels.
    if any((it.service, key) in records or key in it.file.by_key for it in others):
        return "shared"
    record = records.get((directory.service, key))
    in_file = directory.file.by_key.get(key)
    networks = set(peer.allowed_ips)
    if record:
        networks.update(record.allowed_ips)
    if in_file:
        networks.update(str(ip.network) for ip in in_file.allowed_ips)
    if not all(_is_tunnel_address(each, directory) for each in networks):
        return "routed"
    return None


def _is_tunnel_address(network: str, directory: PeerDirectory) -> bool:
    own = directory.file.networks
    return validation.is_host(network) and any(validation.overlap(network, it) for it in own)
