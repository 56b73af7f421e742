"""Decides which peers a hub admits: those of its file, overridden by the replicated state."""

from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from ipaddress import ip_interface

from attrs import evolve, field, frozen
from msgspec import UNSET, UnsetType

from nefia.api.hub.access import Rule
from nefia.api.remarks.access import NothingBehindGateway
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, network_text
from nefia.hub.access import closed_gateway
from nefia.hub.access.named_networks import named_networks
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.spans import Spans
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.link.routes import routed_networks
from nefia.hub.peers.review import Review
from nefia.state.records import (
    AccessPolicy,
    PeerProfile,
    PeerState,
    TunnelAccess,
    TunnelDefaults,
    TunnelDns,
    TunnelPeer,
    UnusedNames,
)
from nefia.state.tunnels import rule
from nefia.state.tunnels.validation import MAX_LIVE_NETWORKS, is_endpoint, overlap


@frozen
class PeerRegistry:
    """A snapshot of what the replicated state knows about the peers of all tunnels.

    Two snapshots are equal unless a record, an expiry or a member has changed, so comparing them is
    cheap.
    """

    peers: Mapping[tuple[str, str], TunnelPeer] = field(eq=id)
    """The records, by service and public key."""
    time_ms: int = field(eq=False)
    """The time of the state, against which peers expire."""
    next_expiry_ms: int | None
    """When the next peer expires. An expiry changes no record, but it changes this."""
    members: Mapping[str, str]
    """Maps each member's IP address, written as a network, to its id."""
    disabled: Collection[str] = field(default=frozenset(), eq=id)
    """The public keys that are disabled in all tunnels."""
    profiles: Mapping[tuple[str, str], PeerProfile] = field(default=frozendict(), eq=id)
    """The peers' owners, groups and settings, by service and public key."""
    defaults: Mapping[str, TunnelDefaults] = field(factory=dict)
    """The tunnels' defaults, by service."""
    access: Mapping[str, TunnelAccess] = field(default=frozendict(), eq=id)
    """The access rules of the tunnels that have some, by service."""
    people: rule.PersonRecords = field(default=frozendict(), eq=id)
    dns: Mapping[str, TunnelDns] = field(default=frozendict(), eq=id)
    """The settings of the tunnels that answer DNS, by service."""
    unused_names: Mapping[str, UnusedNames] = field(default=frozendict(), eq=id)
    """The named networks of the tunnels that have no access rules, by service."""

    def policy_of(self, service: str) -> AccessPolicy:
        record = self.access.get(service) or self.unused_names.get(service)
        return record.policy if record else AccessPolicy()

    def usual_routes(self, service: str) -> tuple[str, ...] | None:
        """Return the routes of the devices that have none of their own, or None if unset."""
        return self.defaults[service].client.routes if service in self.defaults else None

    def closed_gateway(self, service: str, hub: TunnelFile) -> NothingBehindGateway | None:
        """Return a warning that applies if the tunnel is a gateway."""
        policy = self.policy_of(service)
        return closed_gateway.warning(service, hub, policy, self.usual_routes(service))

    def terms(self, peer: TunnelPeer) -> rule.Terms:
        profile = self.profiles.get((peer.service, peer.public_key))
        return rule.terms(peer, profile, self.people, self.time_ms)

    @cached_property
    def barred(self) -> frozenset[str]:
        """The keys that no tunnel admits: disabled ones, and those of people without access."""
        now = self.time_ms
        out = {it.identity for it in self.people.values() if rule.standing(it, now) != "active"}
        keys = set(self.disabled)
        if out:  # Usually everybody is active, which spares a look at each device.
            keys.update(p.public_key for p in self.profiles.values() if p.identity in out)
        return frozenset(keys)

    def may_reach(self, service: str, group: str) -> tuple[Rule, ...] | UnsetType:
        """Return the rules for a peer of this group, or UNSET if the tunnel is not restricted."""
        return self.access[service].may_reach(group) if service in self.access else UNSET

    def blocked_keys(self, service: str) -> set[str]:
        """Return the removed, expired and disabled keys, which not even a hook may admit."""
        peers = self.peers.values()
        own = {p.public_key: p for p in peers if p.service == service and not p.is_undone}
        out = {key for key, p in own.items() if p.state(self.time_ms) is not PeerState.ACTIVE}
        removed = {p.public_key for p in peers if p.is_removed and p.public_key not in own}
        return out.union(removed, self.barred)

    def records_for(self, service: str, in_file: Container[str]) -> dict[str, TunnelPeer]:
        """Return the records that apply to a tunnel, by public key.

        A key that was removed under another service's name is also removed from this tunnel's file,
        because services can be renamed.
        """
        peers = self.peers.values()
        removed = {p.public_key: p for p in peers if p.is_removed and p.public_key in in_file}
        return removed | {
            p.public_key: p for p in peers if p.service == service and not p.is_undone
        }


@frozen
class Admission:
    """The result of `admit`."""

    peers: Mapping[str, WireguardPeer] = field(factory=dict)
    """The admitted peers, by public key."""
    locked_out_names: tuple[str, ...] = ()
    """The names of the file's peers that are removed or have expired."""
    problems: tuple[str, ...] = ()
    """A clause for the status about each peer that cannot be served fully."""
    left_out: frozenset[str] = frozenset()
    """The keys of active peers that cannot be served at all."""
    unresolved: frozenset[str] = frozenset()
    """The endpoints whose host names still have to be resolved."""
    routes: frozenset[str] = frozenset()
    """The networks to route into the tunnel."""
    known: frozenset[str] = frozenset()
    """The keys of all peers that are, or may again be, let in."""
    restriction: Restriction | None = None
    """What the admitted peers may reach, or None without access rules."""
    review: Review = field(factory=Review)
    """The admitted devices whose rights deserve a look. Without access rules there are none."""
    named_networks: Spans = field(factory=Spans)
    """The networks that the devices' routes and the access rules name."""
    closed_gateway: NothingBehindGateway | None = None
    """It applies only if the tunnel is a gateway."""


def admit(
    service: str,
    hub: TunnelFile,
    registry: PeerRegistry,
    addresses: Mapping[str, str],
    hooks: HookOverrides,
) -> Admission:
    """Decide which peers the hub serves. A faulty peer is left out, and the others are served.

    Call it in a thread, since there may be thousands. `addresses` has the `named_endpoints` that
    are resolved so far.
    """
    in_file = {peer.public_key: peer for peer in hub.peers}
    records = registry.records_for(service, in_file)
    valid = {k: p for k, p in records.items() if p.state(registry.time_ms) is PeerState.ACTIVE}
    active = {key: peer for key, peer in valid.items() if key not in registry.barred}
    peers, problems = _of_records(active.values(), hub, registry)

    # The file decides only about the keys of which the replicated state says nothing.
    only_in_file = [
        peer for key, peer in in_file.items() if key not in records and key not in registry.barred
    ]
    problems += _mistakes(only_in_file)
    faulty = [peer for peer in only_in_file if peer.error]
    usable = [peer for peer in only_in_file if not peer.error]
    # A network belongs to one peer. As in wg, the last peer that claims it wins, so a record wins
    # over the file.
    owners = {network: peer for peer in (*usable, *peers.values()) for network in peer.networks}
    unresolved = set()
    for peer in usable:
        given = peer
        if lost := {network for network in peer.networks if owners[network] is not peer}:
            kept = [ip for ip in peer.allowed_ips if network_text(ip) not in lost]
            given = evolve(given, allowed_ips=tuple(kept))
            if not kept:
                faulty.append(peer)
            problems.append(
                f"{peer.name} in the file has the same address as {owners[min(lost)].name}"
            )
        if peer.endpoint in addresses:
            given = evolve(given, endpoint=addresses[peer.endpoint])
        elif _is_named(peer.endpoint):
            given = evolve(given, endpoint="")
            unresolved.add(peer.endpoint)
        peers[peer.public_key] = given

    locked_out = [records[key].name for key in in_file if key in records and key not in valid]
    left_out = frozenset(active.keys() - peers.keys()) | {peer.public_key for peer in faulty}
    admitted = hooks.apply(peers, registry.blocked_keys(service) if hooks.added else ())
    access = registry.access.get(service)
    groups = {key: registry.terms(it).group for key, it in records.items() if not it.is_removed}
    return Admission(
        peers=admitted,
        locked_out_names=tuple(locked_out),
        problems=tuple(sorted(problems)),
        left_out=left_out,
        unresolved=frozenset(unresolved),
        # The routes ignore the hooks' changes, since wg-quick adds them before PostUp.
        routes=frozenset(routed_networks(hub, peers.values())),
        known=frozenset(({*in_file, *hooks.added} - records.keys()) | groups.keys()),
        restriction=Restriction.of(access, admitted, groups) if access else None,
        review=_review(active.values(), registry, access) if access else Review(),
        named_networks=_named_networks(service, active, registry),
        closed_gateway=registry.closed_gateway(service, hub) if admitted else None,
    )


def _of_records(
    records: Iterable[TunnelPeer], hub: TunnelFile, registry: PeerRegistry
) -> tuple[dict[str, WireguardPeer], list[str]]:
    """Return the peers that can be served by public key, and a clause about each of the others."""
    peers = {}
    problems = []
    members = tuple(registry.members.items())
    for record in records:
        if member := _overlapped_member(record.allowed_ips, members):
            problems.append(
                f"{record.name} is not admitted: its networks include the member {member}"
            )
        elif opened := _unsealed_peer(record, hub.private_key, hub.former_keys):
            peers[record.public_key] = opened
        else:
            problems.append(
                f"{record.name} is not admitted: its preshared key needs the old PrivateKey"
            )
    return peers, problems


def _named_networks(service: str, keys: Iterable[str], registry: PeerRegistry) -> Spans:
    routes = set(registry.usual_routes(service) or ())
    for key in keys:
        if profile := registry.profiles.get((service, key)):
            routes.update(profile.client.routes or ())
    return named_networks(routes, registry.policy_of(service))


def _review(peers: Iterable[TunnelPeer], registry: PeerRegistry, access: TunnelAccess) -> Review:
    profiles = ((each, registry.profiles.get((each.service, each.public_key))) for each in peers)
    devices = ((peer, profile, registry.terms(peer)) for peer, profile in profiles if profile)
    return Review.of(devices, access)


def _mistakes(of_file: Iterable[WireguardPeer]) -> Iterator[str]:
    for peer in of_file:
        if peer.error:
            yield f"{peer.name} is not admitted: it has {peer.error}"
        elif peer.is_two_peers:
            yield (
                f"the key above line {peer.second_key_line} of the file is not admitted: a [Peer] "
                "line is missing between the two"
            )


def named_endpoints(hub: TunnelFile) -> dict[str, str]:
    """Return the file's endpoints that have a host name instead of an IP address, by public key."""
    return {peer.public_key: peer.endpoint for peer in hub.peers if _is_named(peer.endpoint)}


def _is_named(endpoint: str) -> bool:
    return bool(endpoint) and not is_endpoint(endpoint)


@lru_cache(maxsize=MAX_LIVE_NETWORKS)
def _overlapped_member(allowed_ips: tuple[str, ...], members: tuple[tuple[str, str], ...]) -> str:
    """Return a member whose address lies in these networks, or "".

    Such a member joined after the peer was added. The peer's route would send Raft traffic into the
    tunnel.
    """
    return next((member for at, member in members for ip in allowed_ips if overlap(ip, at)), "")


@lru_cache(maxsize=MAX_LIVE_NETWORKS)
def _unsealed_peer(
    peer: TunnelPeer, hub_key: str, former_keys: tuple[str, ...]
) -> WireguardPeer | None:
    """Convert a record for wg. Return None if its preshared key was sealed with another key."""
    preshared_key: str | None = ""
    if peer.sealed_key:
        from nefia.tls.tunnel_keys import unseal  # The import is slow and needs memory.

        preshared_key = unseal(
            peer.sealed_key, hub_key=hub_key, peer_key=peer.public_key, former_keys=former_keys
        )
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
