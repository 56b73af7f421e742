"""Indexes of all people and their devices, with which `people.listing` lists and finds people.

Not every person has a record. A guest may be named only by an invitation or by a device. So finding
everybody takes a pass over all peers and grants, and requests share one index until the state
changes.

An *owner label* is the free text in a device's `owner`. It does not make the device anybody's.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import TypeAlias

from attrs import frozen
from msgspec.structs import replace

from nefia.hub.peers.person_names import names_of
from nefia.hub.search import folded
from nefia.state.records import Grant, GrantKind, Identity, PeerProfile, Person, TunnelPeer
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels

Device: TypeAlias = tuple[TunnelPeer, PeerProfile]


@frozen(eq=False)
class PeopleIndex:
    """Use it in a thread: each part is built at its first use, which would stall the event loop."""

    records: rule.PersonRecords
    peers: Mapping[tuple[str, str], TunnelPeer]
    profiles: Mapping[tuple[str, str], PeerProfile]
    """Like `peers`, by the tunnel's service and the peer's public key."""
    grants: Mapping[str, Grant]
    now: int

    @classmethod
    def of(cls, tunnels: Tunnels, now: int, last: PeopleIndex | None) -> PeopleIndex:
        """Return `last` if it still holds. The state replaces a table whenever that changes."""
        new = cls(
            tunnels.people.records,
            tunnels.table.records,
            tunnels.profiles.table.records,
            tunnels.grants.table.records,
            now,
        )
        expiry_ms = tunnels.grants.next_expiry_ms
        if last is None or (expiry_ms is not None and expiry_ms <= now):
            return new
        tables = zip(new._tables, last._tables, strict=True)
        return last if all(one is other for one, other in tables) else new

    @property
    def _tables(self) -> tuple[object, ...]:
        return self.records, self.peers, self.profiles, self.grants

    def _live(self) -> Iterator[tuple[TunnelPeer, PeerProfile]]:
        pairs = ((self.peers[key], profile) for key, profile in self.profiles.items())
        return (pair for pair in pairs if not pair[0].is_removed)

    @cached_property
    def everybody(self) -> list[Person]:
        """All people. Somebody without a name is listed under the subject of their identity."""
        names: dict[Identity, str] = {}
        for who, name in self._mentions():
            if not names.get(who):
                names[who] = name
        people = []
        for who, name in names.items():
            person = rule.person_of(who, self.records)
            if not person.has_moved:  # Otherwise the person is listed under a newer identity.
                people.append(replace(person, name=name or who.subject))
        return people

    def _mentions(self) -> Iterator[tuple[Identity, str]]:
        """Yield each mention of a person, with a name or "".

        The best source of names comes first: records, then sign-ins, then owner labels.
        """
        for person in self.records.values():
            if not person.is_forgotten:
                yield person.identity, person.name
        for grant in self.grants.values():
            if grant.kind is not GrantKind.USED_INVITATION and self.now < grant.expires_ms:
                name = grant.name if grant.identity else ""
                for who in grant.people:
                    yield who, name
        for _, profile in sorted(self._live(), key=lambda pair: pair[0].name):
            if profile.identity:
                # A local identity comes from no OpenID provider. Its subject is a name already.
                name = "" if profile.identity.is_local else profile.owner
                yield profile.identity, name
            admitter = profile.admitted_by
            if admitter and not rule.person_of(admitter, self.records).is_forgotten:
                yield admitter, ""

    @cached_property
    def in_order(self) -> list[Person]:
        return sorted(self.everybody, key=cursor_of)

    @cached_property
    def by_id(self) -> dict[str, list[Person]]:
        return _grouped(self.everybody, lambda person: person.id)

    @cached_property
    def by_any_name(self) -> dict[str, list[Person]]:
        groups: defaultdict[str, list[Person]] = defaultdict(list)
        for person in self.everybody:
            for name in names_of(person):
                groups[name].append(person)
        return dict(groups)

    @cached_property
    def name_counts(self) -> Counter[str]:
        """How many people have each name, whatever its case and its accents."""
        return Counter(folded(person.name) for person in self.everybody)

    @cached_property
    def by_subject(self) -> dict[str, list[Person]]:
        return _grouped(self.everybody, lambda person: person.subject)

    @cached_property
    def device_counts(self) -> Counter[Identity | None]:
        return Counter(profile.identity for _, profile in self._live())

    @cached_property
    def by_person(self) -> dict[Identity | None, list[Device]]:
        return _grouped(self._live(), lambda device: device[1].identity)

    @cached_property
    def by_admitter(self) -> dict[Identity | None, list[Device]]:
        """The devices, by the person who has let each of them in."""
        return _grouped(self._live(), lambda device: device[1].admitted_by)


def cursor_of(person: Person) -> str:
    return f"{person.name.casefold()} {person.id}"


def _grouped[T, K](items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    groups: defaultdict[K, list[T]] = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return dict(groups)
