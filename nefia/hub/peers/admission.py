"""Decides which peers a hub admits: those of its file, overridden by the replicated state."""

from collections.abc import (
    Callable,
    Collection,
    Container,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import cached_property, lru_cache, partial
from ipaddress import ip_interface
from typing import NamedTuple

from attrs import evolve, field, frozen
from msgspec import UNSET, UnsetType

from nefia.api.hub.access import Rule
from nefia.api.hub.people import LOST
from nefia.api.remarks.access import NothingBehindGateway
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, network_text
from nefia.hub.access import closed_gateway
from nefia.hub.access.named_networks import named_networks
from nefia.hub.access.restriction import Restriction
from nefia.hub.access.spans import Spans
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.link.routes import route_test, routed_networks
from nefia.hub.peers.review import Review
from nefia.state.persistent_map import PersistentMap
from nefia.state.records import (
    AccessPolicy,
    Identity,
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

    def changed_keys(self, service: str, earlier: PeerRegistry) -> set[str]:
        """Return the public keys of a tunnel whose record, profile, person or terms may differ."""
        places = {
            *_differing(self.peers, earlier.peers),
            *_differing(self.profiles, earlier.profiles),
        }
        people = {*_differing(self.people, earlier.people)}
        if self.time_ms != earlier.time_ms:
            since, until = sorted((earlier.time_ms, self.time_ms))  # A restore may go back in time.
            places.update(at for at, it in self.peers.items() if since < it.expires_ms <= until)
            people.update(who for who, it in self.people.items() if since < it.expires_ms <= until)
        if identities := {Identity(*who) for who in people}:
            places.update(at for at, it in self.profiles.items() if it.identity in identities)
        keys = {key for tunnel, key in places if tunnel == service}
        return keys | (self.barred ^ earlier.barred) | ({*self.disabled} ^ {*earlier.disabled})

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


def _differing[K: Hashable, V](one: Mapping[K, V], other: Mapping[K, V]) -> Iterable[K]:
    if isinstance(one, PersistentMap) and isinstance(other, PersistentMap):
        return one.differing_keys(other)
    return [key for key in {*one, *other} if one.get(key) is not other.get(key)]


class PerRecord[T]:
    """Remembers what was worked out for each record of a tunnel, so that a change costs little.

    Several threads may use it at once, since each call replaces all that is remembered in one step.
    """

    def __init__(self) -> None:
        self._last: tuple[PeerRegistry, object, Mapping[str, tuple[TunnelPeer, T]]] | None = None

    def results(
        self,
        service: str,
        registry: PeerRegistry,
        records: Mapping[str, TunnelPeer],
        work: Callable[[TunnelPeer], T],
        basis: object = None,
    ) -> dict[str, T]:
        """Return `work` of each record, by public key.

        `basis` has all that `work` depends on, besides what `PeerRegistry.changed_keys` compares.
        """
        known: dict[str, tuple[TunnelPeer, T]] = {}
        if (last := self._last) and last[1] == basis:
            earlier, _, remembered = last
            known = dict(remembered)
            for key in registry.changed_keys(service, earlier):
                known.pop(key, None)
        found = {}
        for key, record in records.items():
            pair = known.get(key)
            # Another tunnel's record of a removed key can apply too, and may have been replaced.
            is_known = pair is not None and pair[0] is record and record.service == service
            found[key] = pair if pair and is_known else (record, work(record))
        self._last = registry, basis, found
        return {key: result for key, (_, result) in found.items()}


class Decision(NamedTuple):
    """What follows from one record, whatever the other peers are."""

    record: TunnelPeer
    profile: PeerProfile | None
    terms: rule.Terms
    is_valid: bool
    """The record itself is neither removed nor expired."""
    is_active: bool
    """It is valid, and neither its key nor its person is barred."""
    peer: WireguardPeer | None = None
    """What wg gets, if the record is active and can be served."""
    problem: str = ""
    """A clause for the status, if it is active and cannot be served."""
    routes: tuple[str, ...] = ()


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
    earlier: PerRecord[Decision] | None = None,
) -> Admission:
    """Decide which peers the hub serves. A faulty peer is left out, and the others are served.

    Call it in a thread, since there may be thousands. `addresses` has the `named_endpoints` that
    are resolved so far. With `earlier`, only the records that have changed since the last call are
    decided again.
    """
    in_file = {peer.public_key: peer for peer in hub.peers}
    records = registry.records_for(service, in_file)
    decide = partial(_decide, hub, registry, route_test(hub))
    basis = evolve(hub, peers=()), registry.members
    decisions = (earlier or PerRecord()).results(service, registry, records, decide, basis)
    active = [each for each in decisions.values() if each.is_active]
    peers = {each.record.public_key: each.peer for each in active if each.peer}
    unserved = [each for each in active if each.problem]
    problems = [each.problem for each in unserved]
    routes = {network for each in active for network in each.routes}

    # The file decides only about the keys of which the replicated state says nothing.
    only_in_file = [
        peer for key, peer in in_file.items() if key not in records and key not in registry.barred
    ]
    problems += _mistakes(only_in_file)
    faulty = [peer for peer in only_in_file if peer.error]
    usable = [peer for peer in only_in_file if not peer.error]
    # A network belongs to one peer. As in wg, the last peer that claims it wins, so a record wins
    # over the file.
    claimants = (*usable, *peers.values()) if usable else ()
    owners = {network: peer for peer in claimants for network in peer.networks}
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

    routes |= routed_networks(hub, [peers[each.public_key] for each in usable])
    locked_out = [records[k].name for k in in_file if k in records and not decisions[k].is_valid]
    left_out = {each.record.public_key for each in unserved} | {it.public_key for it in faulty}
    admitted = hooks.apply(peers, registry.blocked_keys(service) if hooks.added else ())
    access = registry.access.get(service)
    groups = {key: it.terms.group for key, it in decisions.items() if not it.record.is_removed}
    return Admission(
        peers=admitted,
        locked_out_names=tuple(locked_out),
        problems=tuple(sorted(problems)),
        left_out=frozenset(left_out),
        unresolved=frozenset(unresolved),
        # The routes ignore the hooks' changes, since wg-quick adds them before PostUp.
        routes=frozenset(routes),
        known=frozenset(({*in_file, *hooks.added} - records.keys()) | groups.keys()),
        restriction=Restriction.of(access, admitted, groups) if access else None,
        review=_review(active, access) if access else Review(),
        named_networks=_named_networks(service, active, registry),
        closed_gateway=registry.closed_gateway(service, hub) if admitted else None,
    )


def _decide(
    hub: TunnelFile, registry: PeerRegistry, gets_route: Callable[[str], bool], record: TunnelPeer
) -> Decision:
    profile = registry.profiles.get((record.service, record.public_key))
    terms = rule.terms(record, profile, registry.people, registry.time_ms)
    is_valid = record.state(registry.time_ms) is PeerState.ACTIVE
    is_active = is_valid and record.public_key not in registry.barred
    facts = record, profile, terms, is_valid, is_active
    if not is_active:
        return Decision(*facts)
    if member := _overlapped_member(record.allowed_ips, registry.members):
        why = f"its networks include the member {member}"
    elif peer := _unsealed_peer(record, hub.private_key, hub.former_keys):
        return Decision(*facts, peer=peer, routes=tuple(filter(gets_route, peer.networks)))
    else:
        why = "its preshared key needs the old PrivateKey"
    return Decision(*facts, problem=f"{record.name} is not admitted: {why}")


def _named_networks(service: str, active: Iterable[Decision], registry: PeerRegistry) -> Spans:
    own = {each.profile.client.routes for each in active if each.profile}
    routes = {route for some in (*own, registry.usual_routes(service)) for route in some or ()}
    return named_networks(routes, registry.policy_of(service))


def _review(active: Sequence[Decision], access: TunnelAccess) -> Review:
    """Only a device without a group deserves a look, beside the other devices of its person."""
    ungrouped = (it.profile for it in active if it.profile and it.terms.group in ("", LOST))
    people = {profile.identity for profile in ungrouped}
    devices = (
        (it.record, it.profile, it.terms)
        for it in active
        if it.profile and it.profile.identity in people
    )
    return Review.of(devices if people else (), access)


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


def _overlapped_member(allowed_ips: tuple[str, ...], members: Mapping[str, str]) -> str:
    """Return a member whose address lies in these networks, or "".

    Such a member joined after the peer was added. The peer's route would send Raft traffic into the
    tunnel.
    """
    overlapped = (member for at, member in members.items() for ip in allowed_ips if overlap(ip, at))
    return next(overlapped, "")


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
