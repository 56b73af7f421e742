"""Whom a hub lets in: the peers of its file, and over them those of the replicated state."""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from functools import lru_cache
from ipaddress import ip_interface

from attrs import evolve, field, frozen

from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, network_text
from nefia.services.tunnel.hook_overrides import HookOverrides
from nefia.services.tunnel.routes import routed_networks
from nefia.state.records import PeerState, TunnelPeer
from nefia.state.tunnels.validation import MAX_LIVE_NETWORKS, is_endpoint, overlap


@frozen
class PeerRegistry:
    """What the replicated state says of all tunnels at `time_ms`; equal while that means the same.

    `peers` by service and public key. `members`: the id of each by its IP address, as a network.
    `disabled` has the keys that no tunnel lets in for now.
    """

    peers: Mapping[tuple[str, str], TunnelPeer] = field(eq=id)
    time_ms: int = field(eq=False)
    next_expiry_ms: int | None
    members: Mapping[str, str]
    disabled: Collection[str] = field(default=frozenset(), eq=id)

    def blocked_keys(self, service: str) -> set[str]:
        """The keys that no hook may let into a tunnel."""
        peers = self.peers.values()
        own = {p.public_key: p for p in peers if p.service == service and not p.is_undone}
        out = {key for key, p in own.items() if p.state(self.time_ms) is not PeerState.ACTIVE}
        removed = {p.public_key for p in peers if p.is_removed and p.public_key not in own}
        return out.union(removed, self.disabled)

    def records_for(self, service: str, in_file: Container[str]) -> dict[str, TunnelPeer]:
        """The records that count for a tunnel, by public key.

        Against its file a removal counts under whatever name it was made: services are renamed.
        """
        peers = self.peers.values()
        removed = {p.public_key: p for p in peers if p.is_removed and p.public_key in in_file}
        return removed | {
            p.public_key: p for p in peers if p.service == service and not p.is_undone
        }


@frozen
class Admission:
    peers: Mapping[str, WireguardPeer] = field(factory=dict)
    """By public key."""
    locked_out_names: tuple[str, ...] = ()
    """The peers of the file that are removed or have expired."""
    problems: tuple[str, ...] = ()
    """A clause for each peer that does not get what it should."""
    left_out: frozenset[str] = frozenset()
    """The keys of those that get nothing."""
    unresolved: frozenset[str] = frozenset()
    """The endpoints whose addresses are wanted."""
    routes: frozenset[str] = frozenset()
    """The networks to route into the tunnel."""
    known: frozenset[str] = frozenset()
    """The keys of all peers that are, or may again be, let in."""


def admit(
    service: str,
    hub: TunnelFile,
    registry: PeerRegistry,
    addresses: Mapping[str, str],
    hooks: HookOverrides,
) -> Admission:
    """No peer keeps the hub from serving the others. For a thread, since there may be thousands.

    `addresses` are those of `named_endpoints`, as far as they are known.
    """
    in_file = {peer.public_key: peer for peer in hub.peers}
    records = registry.records_for(service, in_file)
    valid = {k: p for k, p in records.items() if p.state(registry.time_ms) is PeerState.ACTIVE}
    active = {key: peer for key, peer in valid.items() if key not in registry.disabled}
    peers: dict[str, WireguardPeer] = {}
    problems, unresolved, members = [], set(), tuple(registry.members.items())
    for key, record in active.items():
        if member := _overlapped_member(record.allowed_ips, members):
            problems.append(f"{record.name} is left out, as it has the address of {member}")
        elif opened := _unsealed_peer(record, hub.private_key):
            peers[key] = opened
        else:
            problems.append(f"{record.name} is left out, as another PrivateKey sealed its key")
    own = [peer for key, peer in in_file.items() if key not in records]
    own = [peer for peer in own if peer.public_key not in registry.disabled]
    faulty = [peer for peer in own if peer.error]
    problems += [f"{peer.name} is left out, as it has {peer.error}" for peer in faulty]
    own = [peer for peer in own if not peer.error]
    # A network is one peer's: as with wg, the last one's.
    owners = {network: peer for peer in (*own, *peers.values()) for network in peer.networks}
    for peer in own:
        given = peer
        if lost := {network for network in peer.networks if owners[network] is not peer}:
            kept = [ip for ip in peer.allowed_ips if network_text(ip) not in lost]
            given = evolve(given, allowed_ips=tuple(kept))
            if not kept:
                faulty.append(peer)
            problems.append(f"{peer.name} of the file has the address of {owners[min(lost)].name}")
        if peer.endpoint in addresses:
            given = evolve(given, endpoint=addresses[peer.endpoint])
        elif _is_named(peer.endpoint):
            given = evolve(given, endpoint="")
            unresolved.add(peer.endpoint)
        peers[peer.public_key] = given
    locked_out = [records[key].name for key in in_file if key in records and key not in valid]
    removed = {key for key, record in records.items() if record.is_removed}
    left_out = frozenset(active.keys() - peers.keys()) | {peer.public_key for peer in faulty}
    return Admission(
        peers=hooks.apply(peers, registry.blocked_keys(service) if hooks.added else ()),
        locked_out_names=tuple(locked_out),
        problems=tuple(sorted(problems)),
        left_out=left_out,
        unresolved=frozenset(unresolved),
        routes=frozenset(
            routed_networks(hub, peers.values())
        ),  # wg-quick routes before PostUp, too
        known=frozenset({*in_file, *hooks.added, *records} - removed),
    )


def named_endpoints(hub: TunnelFile) -> set[str]:
    """Those of the file that have to be resolved."""
    return {peer.endpoint for peer in hub.peers if _is_named(peer.endpoint)}


def _is_named(endpoint: str) -> bool:
    return bool(endpoint) and not is_endpoint(endpoint)


@lru_cache(maxsize=MAX_LIVE_NETWORKS)
def _overlapped_member(allowed_ips: tuple[str, ...], members: tuple[tuple[str, str], ...]) -> str:
    """One that has come since the peer, whose route would take Raft into the tunnel."""
    return next((member for at, member in members for ip in allowed_ips if overlap(ip, at)), "")


@lru_cache(maxsize=MAX_LIVE_NETWORKS)
def _unsealed_peer(peer: TunnelPeer, hub_key: str) -> WireguardPeer | None:
    preshared_key: str | None = ""
    if peer.sealed_key:
        from nefia.tls.tunnel_keys import unseal  # it takes a while, and memory

        preshared_key = unseal(peer.sealed_key, hub_key=hub_key, peer_key=peer.public_key)
    if preshared_key is None:
        return None
    return WireguardPeer(
        public_key=peer.public_key,
        name=peer.name,
        allowed_ips=tuple(map(ip_interface, peer.allowed_ips)),
        preshared_key=preshared_key,
        endpoint=peer.endpoint,
        keepalive=str(peer.keepalive_seconds or ""),
    )
