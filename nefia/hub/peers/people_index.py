"""Indexes of all people and their devices, with which `people.roster` lists and finds people.

Not every person has a record. A guest may be named only by an invitation or by a device. So finding
everybody takes a pass over all peers and grants, and requests share one index until the state
changes.

An *owner label* is the free text in a device's `owner`. It does not make the device anybody's.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property
from typing import TypeAlias, TypeVar

from attrs import frozen
from msgspec.structs import replace

from nefia.state.records import Grant, GrantKind, Identity, PeerProfile, Person, TunnelPeer
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels

K = TypeVar("K")
T = TypeVar("T")
Device: TypeAlias = tuple[TunnelPeer, PeerProfile]


@frozen(eq=False)
class PeopleIndex:
    """Each part is built at its first use, so use it in a thread."""

    records: rule.PersonRecords
    peers: Mapping[tuple[str, str], TunnelPeer]
    profiles: Mapping[tuple[str, str], PeerProfile]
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
        pairs = ((self.peers[place], profile) for place, profile in self.profiles.items())
        return (pair for pair in pairs if not pair[0].is_removed)

    @cached_property
    def everybody(self) -> list[Person]:
        """All people. A name comes from the record, a sign-in, an owner label or the subject."""
        names = {each.identity: each.name for each in self.records.values()}
        for grant in self.grants.values():
            if grant.kind is not GrantKind.USED_INVITATION and self.now < grant.expires_ms:
                for who in grant.people:
                    names[who] = names.get(who) or (grant.name if grant.identity else "")
        for _, profile in sorted(self._live(), key=lambda pair: pair[0].name):
            if profile.identity and not names.get(profile.identity):
                names[profile.identity] = "" if profile.identity.is_local else profile.owner
            if profile.admitted_by:
                names.setdefault(profile.admitted_by, "")
        return [
            replace(rule.person_of(who, self.records), name=name or who.subject)
            for who, name in names.items()
            if not rule.person_of(who, self.records).has_moved
        ]

    @cached_property
    def in_order(self) -> list[Person]:
        return sorted(self.everybody, key=cursor_of)

    @cached_property
    def by_id(self) -> dict[str, list[Person]]:
        return _grouped(self.everybody, lambda person: person.id)

    @cached_property
    def device_counts(self) -> Counter[Identity | None]:
        return Counter(profile.identity for _, profile in self._live())

    @cached_property
    def owner_labels(self) -> dict[Identity | None, list[str]]:
        """The labels of each person's devices, also of the removed ones."""
        profiles = _grouped(self.profiles.values(), lambda profile: profile.identity)
        return {who: [each.owner for each in own] for who, own in profiles.items()}

    @cached_property
    def by_owner(self) -> dict[str, list[Device]]:
        """By the label, without its case."""
        return _grouped(self._live(), lambda device: device[1].owner.casefold())

    @cached_property
    def by_admitter(self) -> dict[Identity | None, list[Device]]:
        """The devices, by the person who has let each of them in."""
        return _grouped(self._live(), lambda device: device[1].admitted_by)


def cursor_of(person: Person) -> str:
    return f"{person.name.casefold()} {person.id}"


def _grouped(items: Iterable[T], key: Callable[[T], K]) -> dict[K, list[T]]:
    groups: defaultdict[K, list[T]] = defaultdict(list)
    for item in items:
        groups[key(item)].append(item)
    return dict(groups)
