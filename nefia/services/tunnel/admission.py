"""Whom a hub lets in: the peers of its file, and over them those of the replicated state."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_interface

from attrs import evolve, field, frozen

from nefia.config.wg_quick import Hub, HubPeer
from nefia.state.records import PeerState, TunnelPeer
from nefia.state.tunnel_terms import MAX_NETWORKS, overlap


@frozen
class Register:
    """What the replicated state says of all tunnels at `time_ms`; equal while that means the same.

    `peers` by service and public key. `members`: the id of each by its IP address, as a network.
    """

    peers: Mapping[tuple[str, str], TunnelPeer] = field(eq=id)
    time_ms: int = field(eq=False)
    next_expiry_ms: int | None
    members: Mapping[str, str]

    def of(self, service: str) -> dict[str, TunnelPeer]:
        """By public key."""
        return {key: peer for (name, key), peer in self.peers.items() if name == service}


@frozen
class Admission:
    """`peers` by public key. `barred`: the names of those in the file that are removed or have
    expired. `troubles`: a clause for each that does not get what it should."""

    peers: Mapping[str, HubPeer] = field(factory=dict)
    barred: tuple[str, ...] = ()
    troubles: tuple[str, ...] = ()


def admit(service: str, hub: Hub, register: Register) -> Admission:
    """No peer keeps the hub from serving the others. For a thread, since there may be thousands."""
    records = register.of(service)
    peers: dict[str, HubPeer] = {}
    barred, troubles = [], []
    for key, record in records.items():
        if record.state(register.time_ms) is not PeerState.ACTIVE:
            continue
        if member := _member_behind(record, register.members):
            troubles.append(f"{record.name} is left out, as it has the address of {member}")
        elif opened := _opened(record, hub.private_key):
            peers[key] = opened
        else:
            troubles.append(f"{record.name} is left out, as another PrivateKey sealed its key")
    given = {ip.network for peer in peers.values() for ip in peer.allowed_ips}
    for peer in hub.peers:
        known = records.get(peer.public_key)
        if known is None:
            own = tuple([ip for ip in peer.allowed_ips if ip.network not in given])
            peers[peer.public_key] = peer
            if own != peer.allowed_ips:
                peers[peer.public_key] = evolve(peer, allowed_ips=own)
                troubles.append(f"{peer.name} of the file has the address of a peer that was added")
        elif known.state(register.time_ms) is not PeerState.ACTIVE:
            barred.append(known.name)
    return Admission(peers, tuple(barred), tuple(sorted(troubles)))


def _member_behind(peer: TunnelPeer, members: Mapping[str, str]) -> str:
    """One that has come since the peer, whose route would take Raft into the tunnel."""
    return next((members[at] for at in members for ip in peer.allowed_ips if overlap(ip, at)), "")


@lru_cache(maxsize=MAX_NETWORKS)
def _opened(peer: TunnelPeer, hub_key: str) -> HubPeer | None:
    preshared_key: str | None = ""
    if peer.sealed_key:
        from nefia.tls.tunnel_keys import unseal  # it takes a while, and memory

        preshared_key = unseal(peer.sealed_key, hub_key=hub_key, peer_key=peer.public_key)
    if preshared_key is None:
        return None
    return HubPeer(
        public_key=peer.public_key,
        name=peer.name,
        allowed_ips=tuple(map(ip_interface, peer.allowed_ips)),
        preshared_key=preshared_key,
        endpoint=peer.endpoint,
        keepalive=str(peer.keepalive_seconds or ""),
    )
