"""The replicated peers of all tunnels, with their addresses, disabled keys and last endpoints.

A peer can also be listed in the tunnel's WireGuard file. A record overrides the file. A peer is
*undone* if a restore of an older release has dropped it; its record then reserves its addresses.

A peer's record is never deleted. That keeps out a removed key that a file still lists, and keeps an
address from being assigned twice, unless the leader offers it for reuse. No two active peers of a
tunnel share a name or an address.

The texts of refusals are replicated with request ids, so rewording one needs a new feature level.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from heapq import merge
from itertools import pairwise
from typing import Any

from msgspec.structs import replace
from sortedcontainers import SortedList

from nefia.base.errors import Conflict, InvalidArgument, NotFound, TooLarge
from nefia.state import footprint
from nefia.state.commands import (
    AddTunnelPeer,
    AddTunnelPeerV4,
    RecordClaimMapping,
    RecordFiles,
    RecordSightings,
    RecordSightingsV7,
    RemoveTunnelPeer,
    RotateTunnelKey,
    SetKeyDisabled,
    SetTunnelDefaults,
)
from nefia.state.records import (
    KINDS,
    ClaimMapping,
    DisabledKey,
    Grant,
    Identity,
    IssuedFile,
    LoggedConnection,
    Outcome,
    Passkey,
    PeerProfile,
    PeerSighting,
    PeerState,
    Person,
    Refusal,
    TimeOutcome,
    TunnelOutcome,
    TunnelPeer,
    TunnelRecord,
)
from nefia.state.tables import KeyedTable
from nefia.state.tunnels import group_sources
from nefia.state.tunnels.access import Access
from nefia.state.tunnels.connection_log import ConnectionLog, entry_for
from nefia.state.tunnels.grants import Grants
from nefia.state.tunnels.profiles import Profiles, changed_profile
from nefia.state.tunnels.rule import person_of
from nefia.state.tunnels.validation import (
    MAX_ALL_KEYS,
    MAX_KEPT_ADDRESSES,
    MAX_KEYS,
    MAX_LIVE_NETWORKS,
    MAX_NETWORKS,
    MAX_NETWORKS_TO_REMOVE,
    Span,
    host_at,
    is_host,
    span_of,
)


class _Index:
    """Finds the public keys of one tunnel's records, in any state, by name and by network."""

    def __init__(self) -> None:
        self.spans: SortedList[Span] = SortedList()
        self._keys: defaultdict[str | Span, set[str]] = defaultdict(set)

    def add(self, peer: TunnelPeer) -> None:
        self.spans.update(map(span_of, peer.allowed_ips))
        for claim in _claims(peer):
            self._keys[claim].add(peer.public_key)

    def remove(self, peer: TunnelPeer) -> None:
        for ip in peer.allowed_ips:
            self.spans.remove(span_of(ip))
        for claim in _claims(peer):
            self._keys[claim].remove(peer.public_key)
            if not self._keys[claim]:
                del self._keys[claim]

    def conflicting_keys(self, peer: TunnelPeer) -> set[str]:
        """Return the other keys that have this peer's name or overlap its networks."""
        claims = _claims(peer)
        for first, last in map(span_of, peer.allowed_ips):
            claims.update(self.spans.irange((first, first), (last, last)), _networks_with(first))
        return {key for each in claims for key in self._keys.get(each, ())} - {peer.public_key}


def _claims(peer: TunnelPeer) -> set[str | Span]:
    """Return what no two active peers may share: the name, and each network as an address range."""
    return {peer.name, *map(span_of, peer.allowed_ips)}


def _networks_with(address: int) -> Iterator[Span]:
    """Yield every network that contains the address."""
    for host_bits in range(address.bit_length() + 1):
        mask = (1 << host_bits) - 1
        yield address & ~mask, address | mask


class Tunnels:
    """The tunnels' part of the state machine.

    `now` is always the time of the state. An expiry changes no record.
    """

    def __init__(
        self, records: Iterable[TunnelRecord] = (), connection_log: ConnectionLog | None = None
    ) -> None:
        self.table = KeyedTable(TunnelPeer)
        self.disabled = KeyedTable(DisabledKey)
        self.sightings = KeyedTable(PeerSighting)
        """Where and when each peer was last heard, by service and public key."""
        self.profiles = Profiles()
        self.grants = Grants()
        self.access = Access(self.grants)
        self.connection_log = connection_log or ConnectionLog()
        self._expiries: SortedList[int] = SortedList()
        """The expiry times of all peers and people."""
        self._indexes: defaultdict[str, _Index] = defaultdict(_Index)
        self._networks = self._live_networks = self._people_bytes = 0
        named: list[KeyedTable[Any]] = [
            self.table,
            self.disabled,
            self.sightings,
            self.grants.table,
            self.profiles.table,
            self.profiles.defaults,
            self.access.table,
            self.connection_log.retentions,
            self.connection_log.table,
            self.access.unused_names,
            self.access.bases,
        ]
        self._tables = {each.kind: each for each in named}
        """A table for each class of `TunnelRecord`, in the order of a snapshot."""
        for kind in KINDS.values():
            if issubclass(kind, TunnelRecord):
                self._tables.setdefault(kind, KeyedTable(kind))
        self.people = self.of(Person)
        indexed: dict[type, Callable[[Any], None]] = {
            TunnelPeer: self.put,
            Grant: self.grants.put,
            Person: self.put_person,
            PeerProfile: self.profiles.put,
            LoggedConnection: self.connection_log.put,
        }
        for record in records:
            store = indexed.get(type(record), self.of(type(record)).store)
            store(record)

    def of[T: TunnelRecord](self, kind: type[T]) -> KeyedTable[T]:
        """Return the table of this class. Peers, profiles and grants have indexes beside theirs."""
        return self._tables[kind]

    def digest(self) -> int:
        return sum([table.digest() for table in self._tables.values()])

    def records(self) -> Iterator[tuple[str, TunnelRecord]]:
        """Iterate over all records for a snapshot. Later changes do not affect the iterator."""
        kinds = {kind.stored.kind: table.records for kind, table in self._tables.items()}
        return ((kind, table[at]) for kind, table in kinds.items() for at in sorted(table))

    def void_after_recovery(self) -> None:
        """Delete the records that do not outlive their cluster."""
        for kind, table in self._tables.items():
            if not kind.stored.restore.outlives_cluster:
                owner = self.grants if kind is Grant else table
                for key in [*table.records]:
                    owner.remove(key)

    def end_access_from(self, node_id: str) -> None:
        """Delete the grants and passkeys whose origin is this member. Its peers stay."""
        for grant in [it for it in self.grants.table.records.values() if it.origin == node_id]:
            self.grants.remove(grant.hash)
        passkeys = self.of(Passkey)
        for passkey in [it for it in passkeys.records.values() if it.origin == node_id]:
            passkeys.remove(passkey.id)

    def set_sealed_key(self, peer: TunnelPeer, sealed_key: bytes) -> None:
        self.put(replace(peer, sealed_key=sealed_key))

    def add(self, command: AddTunnelPeer, now: int) -> Outcome:
        try:
            command.check()
            return self._add(command, now)
        except (Conflict, InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)

    def _add(self, command: AddTunnelPeer, now: int) -> Outcome:
        """Add or update a peer. An update keeps the omitted values."""
        former = self.table.records.get((command.service, command.public_key))
        if former is not None:
            _require_same(former, command)
        index = self._indexes.get(command.service) or _Index()
        kept = former or command
        endpoint_source = command if command.endpoint else kept
        peer = TunnelPeer(
            service=command.service,
            name=command.name,
            public_key=command.public_key,
            allowed_ips=command.allowed_ips or kept.allowed_ips or _free_addresses(command, index),
            sealed_key=command.sealed_key or kept.sealed_key,
            endpoint=endpoint_source.endpoint,
            keepalive_seconds=command.keepalive_seconds or endpoint_source.keepalive_seconds,
            expires_ms=_expiry_ms(command, former, now),
        )
        self._require_no_conflict(peer, now)
        self._require_room(peer, former, command.level)
        profile = before = self.profiles.of(peer.service, peer.public_key)
        if isinstance(command, AddTunnelPeerV4):
            profile = self._profile_after(command, former, peer)
            self.profiles.require_room(profile)
            self.profiles.put(profile)
        self.put(peer)
        return TunnelOutcome(peer, (peer, profile) != (former, before))

    def _profile_after(
        self, command: AddTunnelPeerV4, former: TunnelPeer | None, peer: TunnelPeer
    ) -> PeerProfile:
        if former is None or former.is_undone:
            return changed_profile(PeerProfile(peer.service, peer.public_key), command)
        people = self.people.records
        profile = self.profiles.of(peer.service, peer.public_key)
        if not command.copies_nothing:
            profile = changed_profile(profile, command)
            return group_sources.rerouted_with_copy(former, peer, profile, people)
        if command.changes_group:
            profile = group_sources.without_copy(former, profile, people)
        return group_sources.rerouted(former, peer, changed_profile(profile, command), people)

    def _require_no_conflict(self, peer: TunnelPeer, now: int, but: str = "") -> None:
        """Raise Conflict if the peer cannot be active beside the others, except the key `but`."""
        keys = (self._indexes.get(peer.service) or _Index()).conflicting_keys(peer) - {but}
        others = [self.table.records[peer.service, key] for key in keys]
        if conflict := find_conflict([*others, peer], now):
            raise Conflict(conflict)

    def knows(self, key: str) -> bool:
        """Tell whether a key is disabled, or any tunnel has a record of it, in any state."""
        return key in self.disabled.records or bool(self.tunnels_with(key))

    def tunnels_with(self, key: str) -> set[str]:
        return {service for service in self._indexes if (service, key) in self.table.records}

    def person(self, identity: Identity) -> Person:
        return person_of(identity, self.people.records)

    def put_person(self, person: Person) -> None:
        if former := self.people.records.get((person.issuer, person.subject)):
            self._expiries.remove(former.expires_ms)
            self._people_bytes -= footprint.of_person(former)
        self._expiries.add(person.expires_ms)
        self._people_bytes += footprint.of_person(person)
        self.people.store(person)

    def owned_by(self, identity: Identity) -> list[TunnelPeer]:
        """Return a person's peers in all tunnels, removed ones too, in no order."""
        places = ((it, key) for it in self._indexes for key in self.profiles.made_by(it, identity))
        return [self.table.records[place] for place in places if place in self.table.records]

    def record_claim_mapping(self, command: RecordClaimMapping, _: int) -> Outcome:
        self.of(ClaimMapping).store(command.mapping)
        return TimeOutcome()

    def has_active(self, service: str, name: str, now: int) -> bool:
        index = self._indexes.get(service) or _Index()
        keys = index.conflicting_keys(TunnelPeer(service, name, "", ()))
        return any(self.table.records[service, k].state(now) is PeerState.ACTIVE for k in keys)

    def set_expiry(self, peer: TunnelPeer, expires_ms: int, now: int) -> None:
        """Move a peer's expiry, unless it has expired and another has its name or address."""
        renewed = replace(peer, expires_ms=expires_ms)
        try:
            self._require_no_conflict(renewed, now)
        except Conflict:
            return
        self.put(renewed)

    def shorten(self, peer: TunnelPeer, expires_ms: int) -> None:
        """Give a peer an earlier expiry. Unlike `put`, this is quick enough for all at once."""
        self._expiries.remove(peer.expires_ms)
        self._expiries.add(expires_ms)
        self.table.store(replace(peer, expires_ms=expires_ms))

    def rotate(self, command: RotateTunnelKey, now: int) -> Outcome:
        try:
            command.check()
            return self._rotate(command, now)
        except (Conflict, InvalidArgument, NotFound, TooLarge) as error:
            return Refusal(error.code, error.message)

    def _rotate(self, command: RotateTunnelKey, now: int) -> Outcome:
        service = command.service
        old_key = command.old_key
        key = command.public_key
        former = self.table.records.get((service, old_key))
        old = command.in_file if _is_new(former) else former
        if old is None or old.is_removed:
            raise NotFound(f"{service} no longer has this peer.")
        if key == old_key or (service, key) in self.table.records:
            raise Conflict(f"{service} knows this key already. Make a new one.")
        peer = replace(old, service=service, public_key=key, sealed_key=command.sealed_key)
        self._require_no_conflict(peer, now, but=old_key)
        self._require_room(peer, former, command.level)
        self._require_keys(1 if former else 2, MAX_KEYS)
        if old_key in self.disabled.records:  # A new key must not let a disabled peer in.
            outcome = self.set_disabled(SetKeyDisabled(key, is_disabled=True), now)
            if isinstance(outcome, Refusal):
                return outcome
        if not _is_new(former):
            self.profiles.put(replace(self.profiles.of(service, old_key), public_key=key))
        self.profiles.retire(service, old_key, now)
        self.connection_log.pass_on(service, old_key, key)
        self.grants.end_replacement(service, old_key)
        self.put(TunnelPeer(service, old.name, old_key, (), is_removed=True))
        self.put(peer)
        return TunnelOutcome(peer, changed=True)

    def set_defaults(self, command: SetTunnelDefaults, now: int) -> Outcome:
        try:
            command.check()
            self.profiles.set_defaults(command, now)
        except (InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)
        return TimeOutcome()

    def remove(self, command: RemoveTunnelPeer, now: int) -> Outcome:
        former = self.table.records.get((command.service, command.public_key))
        of = former or command
        kept = of.allowed_ips
        if command.level >= 3:
            kept = tuple(filter(is_host, kept))[:MAX_KEPT_ADDRESSES]
        peer = TunnelPeer(of.service, of.name, of.public_key, kept, is_removed=True)
        try:
            command.check()
            self._require_room(peer, former, command.level)
        except (InvalidArgument, TooLarge) as error:
            return Refusal(error.code, error.message)
        if command.level >= 4 and peer != former:
            self.profiles.retire(peer.service, peer.public_key, now)
        self.grants.end_replacement(peer.service, peer.public_key)
        self.put(peer)
        return TunnelOutcome(peer, peer != former)

    def set_disabled(self, command: SetKeyDisabled, _: int) -> Outcome:
        key = command.public_key
        disabled = self.disabled
        if refusal := _refusal(command):
            return refusal
        if not command.is_disabled and key in disabled.records:
            disabled.remove(key)
        elif command.is_disabled and key not in disabled.records:
            if len(disabled.records) >= MAX_ALL_KEYS:
                return Refusal("too_large", f"{MAX_ALL_KEYS} keys are disabled already.")
            disabled.store(DisabledKey(key))
        return TimeOutcome()

    def record_files(self, command: RecordFiles, _: int) -> Outcome:
        table = self.of(IssuedFile)
        if refusal := _refusal(command):
            return refusal
        if len(table.records) + len(command.files) > MAX_ALL_KEYS:
            return Refusal("too_large", f"The files of {MAX_ALL_KEYS} peers can be remembered.")
        for file in command.files:
            table.store(file)
        return TimeOutcome()

    def record_sightings(self, command: RecordSightings, now: int) -> Outcome:
        table = self.sightings
        most = MAX_ALL_KEYS
        if refusal := _refusal(command):
            return refusal
        if len(table.records) + len(_new_among(command.sightings, table.records)) > most:
            return Refusal("too_large", f"The endpoints of {most} peers are remembered already.")
        is_logged = self.connection_log.retention_ms > 0
        for sighting in command.sightings:
            place = sighting.service, sighting.public_key
            if sighting.endpoint:
                is_first = place not in table.records and isinstance(command, RecordSightingsV7)
                table.store(sighting)
                if is_logged:
                    self._log_sighting(sighting, now, is_first=is_first)
            elif place in table.records:
                table.remove(place)
        return TimeOutcome()

    def _log_sighting(self, sighting: PeerSighting, now: int, *, is_first: bool) -> None:
        place = sighting.service, sighting.public_key
        identity = self.profiles.of(*place).identity
        person = self.person(identity) if identity else None
        entry = entry_for(sighting, self.table.records.get(place), person, now)
        self.connection_log.add(entry, now, is_first=is_first)

    @property
    def footprint_bytes(self) -> int:
        """What the peers count against the state limit, removed ones too."""
        beside_bytes = self.profiles.footprint_bytes + self.grants.footprint_bytes
        beside_bytes += self.connection_log.footprint_bytes
        return self._networks * footprint.NETWORK_BYTES + self._people_bytes + beside_bytes

    def next_expiry_ms(self, now: int) -> int | None:
        return next(self._expiries.irange(max(now, 0), inclusive=(False, True)), None)

    def usage(self, level: int) -> list[tuple[int, int, str]]:
        """Return (count, limit, description) for each limit on additions at this feature level."""
        if level < 3:
            return [(self._networks, MAX_NETWORKS, "networks, those of removed peers too")]
        return [
            (self._live_networks, MAX_LIVE_NETWORKS, "networks"),
            (len(self.table.records), MAX_KEYS, "keys, removed ones too"),
        ]

    def _require_room(self, peer: TunnelPeer, former: TunnelPeer | None, level: int) -> None:
        """Raise TooLarge at a limit. Removals have higher limits, so they work in a full state."""
        if level < 3:
            most = MAX_NETWORKS_TO_REMOVE if peer.is_removed else MAX_NETWORKS
            more = _counted(peer) - _counted(former)
            if more > 0 and self._networks + more > most:
                raise TooLarge(f"The tunnels' peers, removed ones too, may have {most} networks.")
            return
        more = _live(peer) - _live(former)
        if more > 0 and self._live_networks + more > MAX_LIVE_NETWORKS:
            raise TooLarge(f"The tunnels' peers may have {MAX_LIVE_NETWORKS} networks together.")
        most = MAX_ALL_KEYS if peer.is_removed else MAX_KEYS
        if former is None:
            self._require_keys(1, most)

    def _require_keys(self, more: int, most: int) -> None:
        if len(self.table.records) + more > most:
            raise TooLarge(f"The tunnels may have {most} peers together, removed ones too.")

    def put(self, peer: TunnelPeer) -> None:
        place = peer.service, peer.public_key
        former = self.table.records.get(place)
        if former is not None:
            self._expiries.remove(former.expires_ms)
            self._indexes[peer.service].remove(former)
        self._indexes[peer.service].add(peer)
        self._expiries.add(peer.expires_ms)
        self._networks += _counted(peer) - _counted(former)
        self._live_networks += _live(peer) - _live(former)
        self.table.store(peer)


def _refusal(command: SetKeyDisabled | RecordSightings | RecordFiles) -> Refusal | None:
    """Check the command again, whatever the leader checked: its values reach wg, as root."""
    try:
        command.check()
    except (InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)
    return None


def _new_among(
    sightings: Iterable[PeerSighting], known: Mapping[tuple[str, str], PeerSighting]
) -> list[PeerSighting]:
    return [s for s in sightings if s.endpoint and (s.service, s.public_key) not in known]


def _live(peer: TunnelPeer | None) -> int:
    """Like `_counted`, but a removed peer counts nothing."""
    return 0 if peer is None or peer.is_removed else _counted(peer)


def _counted(peer: TunnelPeer | None) -> int:
    """Return how many networks a peer counts against the limits: at least one, if it exists."""
    return 0 if peer is None else max(len(peer.allowed_ips), 1)


def _is_new(former: TunnelPeer | None) -> bool:
    return former is None or former.is_undone


def _expiry_ms(command: AddTunnelPeer, former: TunnelPeer | None, now: int) -> int:
    """Return when the peer expires. Below feature level 4, an update drops an omitted expiry."""
    lifetime_ms = command.lifetime_ms
    if isinstance(command, AddTunnelPeerV4) and not lifetime_ms and "expires" not in command.unset:
        starts_anew = command.renews and command.default_lifetime_ms
        if former is not None and not former.is_undone and not starts_anew:
            return former.expires_ms
        lifetime_ms = command.default_lifetime_ms
    return now + lifetime_ms if lifetime_ms else 0


def _require_same(former: TunnelPeer, command: AddTunnelPeer) -> None:
    if former.is_removed:
        raise Conflict(f"This key was removed for good, with {former.name}. Make a new one.")
    renames = isinstance(command, AddTunnelPeerV4) and command.renames
    if renames and former.is_undone:  # A new name must not admit it again.
        raise Conflict(f"A restore has undone {former.name}. Add it again.")
    if former.name != command.name and not former.is_undone and not renames:
        raise Conflict(f"This is the key of {former.name}.")


def find_conflict(peers: Iterable[TunnelPeer], now: int) -> str:
    """Return why these peers cannot be active together, or "".

    The text does not depend on their order, so that it is the same on every node.
    """
    active = [each for each in peers if each.state(now) is PeerState.ACTIVE]
    for (service, name), other in pairwise(sorted([(each.service, each.name) for each in active])):
        if (service, name) == other:
            return f"{service} has a peer {name} already. Remove it, or choose another name."
    claims = [(p.service, *span_of(ip), ip, p.name) for p in active for ip in p.allowed_ips]
    for before, (service, first, _, ip, name) in pairwise(sorted(claims)):
        its_service, _, its_last, its_ip, its_name = before
        if service == its_service and first <= its_last:
            return f"{ip} of {name} overlaps {its_ip} of {its_name}."
    return ""


def _free_addresses(command: AddTunnelPeer, index: _Index) -> tuple[str, ...]:
    """Return the first address of each IP version that was never assigned, or else a reusable one.

    Raises Conflict.
    """
    reserved = sorted(map(span_of, command.reserved))
    by_version: dict[bool, str] = {}
    for network in command.networks:
        is_ipv6 = ":" in network
        taken = merge(reserved, index.spans)
        by_version[is_ipv6] = by_version.get(is_ipv6) or _first_free(span_of(network), taken)
    for address in command.reusable if isinstance(command, AddTunnelPeerV4) else ():
        if by_version.get(":" in address) == "":
            by_version[":" in address] = address
    if not by_version or not all(by_version.values()):
        if command.level >= 4:
            raise Conflict(
                f"{command.service} has no free address left. Add a network to the Address in its "
                "file, or reuse those of removed peers: see nefia tunnel defaults --help."
            )
        raise Conflict(
            f"{command.service} has no address left that was never given. Add a network to the "
            "Address in its file, or name that of a removed peer as allowed IPs."
        )
    return tuple(by_version.values())


def _first_free(network: Span, taken: Iterable[Span]) -> str:
    """Return the first free address, or "". `taken` has to be sorted.

    The network's first and last addresses are never returned.
    """
    number = network[0] + 1
    for first, last in taken:
        if first > number:
            break
        number = max(number, last + 1)
    return host_at(number) if number < network[1] else ""
