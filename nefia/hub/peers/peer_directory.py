"""Looks up a tunnel's peers, and turns admin requests about them into commands.

The checks here need what only the leader knows: the tunnel's file and the machine's networks. The
state machine checks the rest when it applies the command (`state.tunnels.peers`).

Call it in a thread: there may be thousands of peers, and host names to look up.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network
from operator import attrgetter

from attrs import evolve, field, frozen
from msgspec.structs import replace

from nefia.api.hub.tunnels import NewPeer
from nefia.base.errors import Conflict, InvalidArgument, NotFound, ServiceFailed, TooLarge
from nefia.base.text import ip_of, listed
from nefia.config.tunnel.peer_names import as_name, as_stored, composed
from nefia.config.tunnel.wg_quick import TunnelFile, WireguardPeer, name_for
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import PeerRegistry, PerRecord
from nefia.hub.peers.census import Census
from nefia.hub.peers.dns_names import Names, label_of
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_search import PeerSearch
from nefia.linux.netlink import named_addresses
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV4,
    RemoveTunnelPeer,
    RemoveTunnelPeerV4,
    RotateTunnelKey,
)
from nefia.state.records import AccessPolicy, PeerState, TunnelDefaults, TunnelDns, TunnelPeer
from nefia.state.tunnels.validation import (
    MAX_ALLOWED_IPS,
    Span,
    is_endpoint,
    is_key,
    is_routable,
    overlap,
    span_of,
)

_BY_PRECEDENCE = (
    (PeerState.ACTIVE, PeerState.DISABLED),
    (PeerState.EXPIRED,),
    (PeerState.REMOVED,),
)


def command_for(service: str, peer: NewPeer) -> AddTunnelPeerV4:
    return AddTunnelPeerV4(
        service=service,
        name=peer.name,
        public_key=peer.public_key,
        allowed_ips=peer.allowed_ips,
        endpoint=peer.endpoint,
        keepalive_seconds=peer.keepalive,
    )


def _aliases(peer: WireguardPeer) -> tuple[str, str]:
    return peer.former_name, name_for(peer.public_key, peer.allowed_ips)


@frozen
class FilePeers:
    """The peers of a tunnel's file and of its hooks, indexed once for many requests."""

    hub: TunnelFile
    hooks: HookOverrides = field(factory=HookOverrides)
    described: PerRecord[KnownPeer] = field(factory=PerRecord, init=False, eq=False)
    """The records as the last directory of this file has described them."""

    @cached_property
    def by_key(self) -> dict[str, WireguardPeer]:
        """All peers by public key. A key to which a hook gave no networks is not a peer yet."""
        added = [peer for peer in self.hooks.peers if peer.allowed_ips]
        return {peer.public_key: peer for peer in (*added, *self.hub.peers)}

    @cached_property
    def known(self) -> list[KnownPeer]:
        return [KnownPeer.of_file(self.hooks.of(peer)) for peer in self.by_key.values()]

    @cached_property
    def by_name(self) -> dict[str, list[str]]:
        """The public keys of the peers that have each name."""
        keys = defaultdict(list)
        for peer in self.known:
            keys[peer.name].append(peer.public_key)
        return dict(keys)

    @cached_property
    def _by_span(self) -> dict[Span, list[tuple[str, KnownPeer]]]:
        """The owners of each network. A default route conflicts with nothing, and is left out."""
        owners = defaultdict(list)
        for peer in self.known:
            for ip in peer.allowed_ips:
                if not ip.endswith("/0"):
                    owners[span_of(ip)].append((ip, peer))
        return dict(owners)

    @cached_property
    def _spans(self) -> list[Span]:
        return sorted(self._by_span)

    @cached_property
    def _host_masks(self) -> list[int]:
        return sorted({last - first for first, last in self._spans})

    def overlapping(self, network: str) -> Iterator[tuple[str, KnownPeer]]:
        """Yield the networks that contain `network` or lie within it, each with its peer."""
        first, last = span_of(network)
        enclosing = [(first & ~mask, first | mask) for mask in self._host_masks]
        start = bisect_left(self._spans, (first,))
        end = bisect_left(self._spans, (last + 1,))
        for span in (*enclosing, *self._spans[start:end]):
            yield from self._by_span.get(span, ())

    @cached_property
    def networks(self) -> tuple[str, ...]:
        """The tunnel's own networks, from which addresses are assigned to peers."""
        own = [each.network for each in self.hub.addresses if each.network.num_addresses > 1]
        return tuple(filter(is_routable, dict.fromkeys(map(str, own))))

    def require_room(self, service: str) -> None:
        """Raise Conflict if peers of the file have all networks of an IP version to themselves.

        `AllowedIPs = 10.77.0.2/24` is often copied from a device's own Address.
        """
        for is_ipv6 in (False, True):
            networks = [each for each in self.networks if (":" in each) == is_ipv6]
            owners = [self._owner_of_all(each) for each in networks]
            if owners and all(owners):
                raise Conflict(
                    f"{service} has no free address, since the AllowedIPs of the peer {owners[0]} "
                    f"in its file take all of {networks[0]}",
                    hint=f"write that peer's address there with /{128 if is_ipv6 else 32}, "
                    "and run nefia config push",
                )

    def _owner_of_all(self, network: str) -> str:
        """Return the name or the key of a peer whose network contains `network`, or ""."""
        first, last = span_of(network)
        for ip, peer in self.overlapping(network):
            if span_of(ip)[0] <= first and last <= span_of(ip)[1]:
                return peer.name or peer.public_key
        return ""

    @cached_property
    def reserved(self) -> tuple[str, ...]:
        """The parts of `networks` that the file uses. Adjacent ones are merged to save space."""
        taken = [ip_network(each.ip) for each in (*self.hub.addresses, *self.hub.reserved)]
        taken += [ip_network(ip) for own in self.networks for ip, _ in self.overlapping(own)]
        taken = [ip for ip in taken if any(overlap(str(ip), own) for own in self.networks)]
        ipv4 = collapse_addresses([ip for ip in taken if isinstance(ip, IPv4Network)])
        ipv6 = collapse_addresses([ip for ip in taken if isinstance(ip, IPv6Network)])
        return tuple(map(str, (*ipv4, *ipv6)))


@frozen
class PeerDirectory:
    """All peers of one tunnel: those of its file, overridden by those in `registry`."""

    service: str
    file: FilePeers
    registry: PeerRegistry
    service_routes: Mapping[str, str] = field(factory=dict)
    """The result of `competing_routes`."""

    @property
    def hub(self) -> TunnelFile:
        return self.file.hub

    @property
    def defaults(self) -> TunnelDefaults:
        return self.registry.defaults.get(self.service) or TunnelDefaults(self.service)

    @cached_property
    def records(self) -> Mapping[str, TunnelPeer]:
        """The replicated records that apply to this tunnel, by public key."""
        return self.registry.records_for(self.service, self.file.by_key)

    @cached_property
    def peers(self) -> list[KnownPeer]:
        """All peers, sorted by cursor."""
        of_file = [self._shown(p) for p in self.file.known if p.public_key not in self.records]
        added = self.file.described.results(
            self.service, self.registry, self.records, self.of_record
        )
        return sorted([*of_file, *added.values()], key=attrgetter("cursor"))

    @cached_property
    def search(self) -> PeerSearch:
        return PeerSearch(self.peers)

    @cached_property
    def census(self) -> Census:
        return Census(self.peers)

    @cached_property
    def counts(self) -> Counter[PeerState]:
        return Counter([peer.state for peer in self.peers])

    @cached_property
    def groups(self) -> set[str]:
        return {peer.group for peer in self.peers if peer.state is not PeerState.REMOVED} - {""}

    @property
    def dns(self) -> TunnelDns | None:
        return self.registry.dns.get(self.service)

    @property
    def policy(self) -> AccessPolicy:
        return self.registry.policy_of(self.service)

    @cached_property
    def group_dns(self) -> dict[str, tuple[str, ...]]:
        """The default `dns` without the hub, for each group that does without the hub's DNS."""
        own = {str(each.ip) for each in self.hub.addresses}
        others = tuple(each for each in self.defaults.client.dns or () if each not in own)
        has_server = any(map(ip_of, others))  # Search domains are of no use without one.
        return dict.fromkeys(self.dns.without if self.dns else (), others if has_server else ())

    def dns_of(self, peer: KnownPeer) -> tuple[str, ...] | None:
        """Return the name servers and search domains of the peer's next file."""
        if peer.client.dns is not None:
            return peer.client.dns
        return self.group_dns.get(peer.group, self.defaults.client.dns)

    @cached_property
    def dns_names(self) -> Names | None:
        return Names(self.dns, self.held_names()) if self.dns else None

    def held_names(self) -> list[str]:
        """A disabled or expired peer holds on to its name, unless another has that very name."""
        held = [it.name for key, it in self.file.by_key.items() if key not in self.records]
        expired = set()
        for record in self.records.values():
            state = record.state(self.registry.time_ms)
            if state is PeerState.ACTIVE:
                held.append(record.name)
            elif state is PeerState.EXPIRED and not record.is_undone:
                expired.add(record.name)
        return [*held, *expired.difference(held)]

    def require_free_dns_name(self, name: str, key: str) -> None:
        """Raise Conflict if `name` would give this peer a DNS name that is taken."""
        former = self.records.get(key) or self.file.by_key.get(key)
        names = self.dns_names
        if names is None or (former and label_of(former.name) == label_of(name)):
            return
        if names.is_taken(name):
            raise Conflict(
                f"{name} would be {names.dns.full_name(label_of(name))}, which is taken",
                hint="choose another name",
                reason="name_taken",
            )

    def has_name(self, name: str) -> bool:
        """Tell whether a new peer could not have this name. Raises Conflict."""
        if self.dns_names and self.dns_names.is_taken(name):
            return True
        name = self.spelled(name)
        taken = (PeerState.ACTIVE, PeerState.DISABLED)
        named = [peer for peer in self.peers if peer.name == name]
        now = self.registry.time_ms
        # A device that has expired only with its person keeps its name.
        own = [self.records[peer.public_key].state(now) for peer in named if peer.identity]
        return PeerState.ACTIVE in own or any(peer.state in taken for peer in named)

    def file_has(self, key: str) -> bool:
        """Tell whether the file or a hook names this key, be it the hub's own."""
        own = self.public_key, self.hub.private_key
        return key in own or key in self.file.by_key or key in self.file.hooks.settings

    def of_record(self, record: TunnelPeer) -> KnownPeer:
        """Describe a replicated peer, with the settings that hooks have changed."""
        profile = self.registry.profiles.get((record.service, record.public_key))
        peer = KnownPeer.of_record(
            record, profile, self.registry.terms(record), self.registry.people
        )
        by_hook = self.file.hooks.settings.get(peer.public_key, {})
        if "preshared_key" in by_hook:
            peer = evolve(peer, has_preshared_key=bool(by_hook["preshared_key"]))
        if "allowed_ips" in by_hook:
            peer = evolve(peer, allowed_ips=tuple(map(str, by_hook["allowed_ips"])))
        return self._shown(peer)

    def _shown(self, peer: KnownPeer) -> KnownPeer:
        # The state of a person's device follows that person already.
        keys = self.registry.disabled if peer.identity else self.registry.barred
        is_disabled = peer.public_key in keys
        if is_disabled and peer.state is not PeerState.REMOVED:
            return evolve(peer, state=PeerState.DISABLED)
        return peer

    @cached_property
    def _spellings(self) -> dict[str, set[str]]:
        """The stored forms of each composed name beyond ASCII, of peers that are not removed."""
        found = defaultdict(set)
        for peer in self.peers:
            if not peer.name.isascii() and peer.state is not PeerState.REMOVED:
                found[composed(peer.name)].add(peer.name)
        return dict(found)

    @cached_property
    def _positions(self) -> dict[str, list[int]]:
        """Where each name and key is in `peers`, since a list looks up hundreds of them."""
        found = defaultdict(list)
        for at, peer in enumerate(self.peers):
            found[peer.name].append(at)
            found[peer.public_key].append(at)
        return dict(found)

    def spelled(self, name: str) -> str:
        """Return a name as it is stored, or would be. Raises Conflict.

        The state compares names by code point, since its rules must not depend on the version of
        Unicode. Version 0.2 may have stored two forms of a name. Each then finds its own peer.
        """
        stored = set() if name.isascii() else self._spellings.get(composed(name), set())
        if name in stored:
            return name
        if len(stored) > 1:
            hint = "copy one from nefia tunnel list, or give its public key"
            raise Conflict(f"{self.service} has this name in several Unicode forms", hint=hint)
        return min(stored, default=as_stored(name))

    def _named(self, wanted: str) -> list[KnownPeer]:
        """Return the peers with this name, former name or key, in any state."""
        names = {self.spelled(wanted)}
        if not is_key(wanted) and names.isdisjoint(self._spellings.get(composed(wanted), ())):
            names |= {wanted, self.spelled(as_name(wanted))}
        positions = {at for text in (wanted, *names) for at in self._positions.get(text, ())}
        candidates = [self.peers[at] for at in sorted(positions)]
        named = [each for each in candidates if each.name in names or each.public_key == wanted]
        if not named and not wanted.isascii():  # A removed peer may have another form of the name.
            named = [each for each in self.peers if composed(each.name) == composed(wanted)]
        if all(each.state is PeerState.REMOVED for each in named):
            keys = {peer.public_key for peer in self.hub.peers if wanted in _aliases(peer)}
            named = [each for each in self.peers if each.public_key in keys] or named
        return named

    def all_called(self, wanted: str) -> list[KnownPeer]:
        """Return the peers with this name, former name or key that are not removed."""
        return [each for each in self._named(wanted) if each.state is not PeerState.REMOVED]

    def find(self, wanted: str) -> KnownPeer | None:
        """Return the peer with this name, former name or key. Raises Conflict for several."""
        named = self._named(wanted)
        # A name is free again when its peer has expired or is removed.
        for states in _BY_PRECEDENCE:
            found = [each for each in named if each.state in states]
            if len(found) > 1 and PeerState.REMOVED not in states:
                their_keys = listed([each.public_key for each in found])
                hint = f"give one of their public keys: {their_keys}; see nefia tunnel list -o wide"
                raise Conflict(f"{len(found)} peers of {self.service} have this name", hint=hint)
            if found:
                return found[0]
        return None

    def require(self, wanted: str) -> KnownPeer:
        """Like `find`, for a peer that is not removed. Raises NotFound and Conflict."""
        peer = self.find(wanted)
        if peer is None:
            raise NotFound(f"{self.service} has no such peer", hint="see nefia tunnel list")
        if peer.state is PeerState.REMOVED:
            hint = "add it again, with a new key"
            raise Conflict(f"{peer.name} was removed permanently", hint=hint)
        return peer

    def existing(self, asked: NewPeer) -> KnownPeer | None:
        """Return the peer that has this key, or else this name, unless it is removed."""
        found = (self.find(each) for each in (asked.public_key, asked.name))
        return next((each for each in found if each and each.state is not PeerState.REMOVED), None)

    def removal(self, wanted: str, *, force: bool) -> RemoveTunnelPeer:
        """Build the command that removes the peer with this name or key.

        Raises NotFound and Conflict.
        """
        if peer := self.find(wanted):
            ips = tuple(filter(is_routable, peer.allowed_ips))[:MAX_ALLOWED_IPS]
            return RemoveTunnelPeerV4(self.service, peer.name, peer.public_key, ips)
        if force and is_key(wanted):
            return RemoveTunnelPeerV4(self.service, name_for(wanted), wanted)
        raise NotFound(
            f"{self.service} has no such peer",
            hint="see nefia tunnel list; --force revokes a public key that is not listed",
        )

    def rotation(
        self, wanted: str, key: str, preshared_key: str, protected: Mapping[str, str]
    ) -> RotateTunnelKey:
        """Build the command that gives a new key to the peer with this name or key.

        Raises NotFound, InvalidArgument and Conflict.
        """
        peer = self.require(wanted)
        self._require_not_own(key)
        if key in self.records or key in self.file.by_key:
            raise Conflict(f"{self.service} knows this key already", hint="make a new one")
        record = None
        if in_file := self.only_in_file(peer.public_key):
            record = self._as_record(peer, in_file, protected)
            preshared_key = preshared_key or self.file.hooks.of(in_file).preshared_key
        elif not preshared_key:
            preshared_key = self._unsealed(self.records[peer.public_key])
        sealed = self.sealed(preshared_key, key) if preshared_key else b""
        return RotateTunnelKey(self.service, key, peer.public_key, sealed, record)

    def _as_record(
        self, peer: KnownPeer, in_file: WireguardPeer, protected: Mapping[str, str]
    ) -> TunnelPeer:
        """Convert a peer of the file, with the checks of an import. Raises Conflict."""
        endpoint = peer.endpoint.lower()
        try:
            if in_file.error or not peer.allowed_ips:
                raise InvalidArgument(f"it has {in_file.error or 'no AllowedIPs'}")
            if endpoint and not is_endpoint(endpoint):
                raise InvalidArgument("its Endpoint is a host name")
            record = TunnelPeer(
                service=self.service,
                name=peer.name,
                public_key=peer.public_key,
                allowed_ips=tuple(dict.fromkeys(peer.allowed_ips)),
                endpoint=endpoint,
                keepalive_seconds=int(peer.keepalive or 0),
            )
            record.check()
            self._require_free(record.allowed_ips, peer.public_key, protected)
        except (Conflict, InvalidArgument, TooLarge) as error:
            raise Conflict(
                f"{peer.name} cannot move from the tunnel's file to the cluster: {error.message}",
                hint="remove it with nefia tunnel remove, and write its new key into the file",
            ) from None
        return record

    def addition(
        self, asked: AddTunnelPeerV4, preshared_key: str, protected: Mapping[str, str]
    ) -> AddTunnelPeerV4:
        """Check `asked` against the file, and add the sealed key and the pool of addresses.

        `protected` is the result of `protected_networks`. Raises InvalidArgument and Conflict.
        """
        asked.check()
        key = asked.public_key
        self._require_not_own(key)
        self._require_as_in_file(asked, preshared_key)
        namesakes = self.file.by_name.get(asked.name, ())
        if key not in namesakes and any(each not in self.records for each in namesakes):
            raise Conflict(
                f"the hub's own file has a peer {asked.name} with another key",
                hint="choose another name",
            )
        self._require_free(asked.allowed_ips, key, protected)
        sealed = self.sealed(preshared_key, key) if preshared_key else b""
        if asked.allowed_ips:
            return replace(asked, sealed_key=sealed)
        if not self.file.networks and key not in self.records:
            raise Conflict(
                f"the Address of {self.service} names no network from which to assign an address",
                hint="write it with its prefix, such as 10.8.0.1/24, or give --allowed-ips",
            )
        file = self.file
        if key not in self.records:
            file.require_room(self.service)
        return replace(asked, sealed_key=sealed, networks=file.networks, reserved=file.reserved)

    def _require_not_own(self, key: str) -> None:
        if key in (self.public_key, self.hub.private_key):
            raise Conflict("this is the hub's own key", hint="give the public key of the peer")

    def _require_free(
        self, networks: tuple[str, ...], key: str, protected: Mapping[str, str]
    ) -> None:
        for ip in networks:
            self._require_usable(ip)
            for taken, owner in self._overlapping(ip, key, protected):
                what = f"{ip} overlaps {taken} of {owner}"
                raise Conflict(what, hint="give addresses that only this peer has")

    def _require_usable(self, network: str) -> None:
        """Refuse a network whose packets the hub would not send to the peer."""
        if role := self._special_addresses.get(network):
            address = network.partition("/")[0]
            raise InvalidArgument(f"{address} is {role}", hint="give the peer another address")
        if service := self.service_routes.get(network):
            raise Conflict(
                f"the service {service} has a route to {network} already",
                hint="remove that route from nefia.yaml, or give the peer another network",
            )

    @cached_property
    def _special_addresses(self) -> dict[str, str]:
        """Map the addresses that no host can have, each as a network, to a description."""
        special = {"255.255.255.255/32": "the broadcast address"}
        for network in (each.network for each in self.hub.addresses):
            # In a point-to-point network, both addresses are hosts (RFC 3021, RFC 6164).
            if network.num_addresses > 2:
                special[str(ip_network(network[0]))] = f"the network address of {network}"
                if network.version == 4:
                    special[str(ip_network(network[-1]))] = f"the broadcast address of {network}"
        return special

    def _overlapping(
        self, network: str, key: str, protected: Mapping[str, str]
    ) -> Iterator[tuple[str, str]]:
        """Yield each network of another owner that overlaps `network`, with that owner."""
        others = (*self._own_addresses.items(), *protected.items())
        yield from ((ip, owner) for ip, owner in others if overlap(ip, network))
        for ip, peer in self.file.overlapping(network):
            if peer.public_key != key and peer.public_key not in self.records:
                yield ip, peer.name

    @cached_property
    def _own_addresses(self) -> dict[str, str]:
        return {str(ip_network(each.ip)): "the hub" for each in self.hub.addresses}

    @cached_property
    def public_key(self) -> str | None:
        """The hub's public key, or None if neither the file nor a hook has set a private key."""
        from nefia.tls.tunnel_keys import public_key_of  # The import is slow and needs memory.

        return public_key_of(self.hub.private_key) if self.hub.private_key else None

    def only_in_file(self, public_key: str) -> WireguardPeer | None:
        """Return the file's peer with this key, unless the cluster has a record of it."""
        return None if public_key in self.records else self.file.by_key.get(public_key)

    def _require_as_in_file(self, asked: AddTunnelPeer, preshared_key: str) -> None:
        """Refuse to change a peer of the file: a typo would take its addresses or its key away."""
        peer = self.only_in_file(asked.public_key)
        if peer is None:
            return
        has = set(KnownPeer.of_file(peer).allowed_ips), peer.preshared_key
        if has != (set(asked.allowed_ips), preshared_key):
            hint = "run nefia tunnel import to add it to the cluster unchanged"
            raise Conflict(f"this is the key of {peer.name} in the tunnel's file", hint=hint)

    def sealed(self, preshared_key: str, public_key: str) -> bytes:
        from nefia.tls.tunnel_keys import seal

        if not is_key(preshared_key):
            raise InvalidArgument(
                "a preshared key is 44 characters of base64, as wg genpsk prints it"
            )
        if not self.hub.private_key:
            raise InvalidArgument(
                "a preshared key is encrypted with the tunnel's private key, which is not known",
                hint="write the PrivateKey into its file; if a hook sets it, start the tunnel",
            )
        return seal(preshared_key, hub_key=self.hub.private_key, peer_key=public_key)

    def _unsealed(self, peer: TunnelPeer) -> str:
        """Return the peer's preshared key, or "" if it has none. Raises Conflict."""
        from nefia.tls.tunnel_keys import unseal

        if not peer.sealed_key:
            return ""
        key = self.hub.private_key and unseal(
            peer.sealed_key,
            hub_key=self.hub.private_key,
            peer_key=peer.public_key,
            former_keys=self.hub.former_keys,
        )
        if key:
            return key
        raise Conflict(
            f"the preshared key of {peer.name} was encrypted with another PrivateKey of the tunnel",
            hint="give it a new one with --preshared-key",
        )


def protected_networks(interface: str, member_ips: Mapping[str, str]) -> dict[str, str]:
    """Map the networks that must not be routed into the tunnel to their owners.

    `member_ips` maps each IP address of a member to its id. Raises ServiceFailed.
    """
    found = {str(ip_network(ip)): f"the member {member}" for ip, member in member_ips.items()}
    try:
        own = [(name, at.network) for name, _, at in named_addresses() if name != interface]
    except OSError as error:
        raise ServiceFailed(f"the leader cannot list its own networks: {error}") from None
    return found | {str(network): f"the leader's {name}" for name, network in own}
