"""Lists and finds people, including those whom only a device or a secret names."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cached_property

from attrs import frozen
from msgspec.structs import replace

from nefia.api import people as api
from nefia.base.errors import Conflict, NotFound
from nefia.base.text import format_instant, listed
from nefia.config.tunnel.peer_names import composed
from nefia.hub.hubs import Hubs
from nefia.state.records import Grant, GrantKind, Identity, PeerProfile, Person, TunnelPeer
from nefia.state.tunnels import rule


@frozen
class Roster:
    """A snapshot of the state. Use it in a thread, since it goes through all peers."""

    records: rule.PersonRecords
    peers: Mapping[tuple[str, str], TunnelPeer]
    profiles: Mapping[tuple[str, str], PeerProfile]
    grants: Mapping[str, Grant]
    now: int
    wall_offset_ms: int

    @classmethod
    def of(cls, hubs: Hubs) -> Roster:
        tunnels = hubs.node.machine.tunnels
        return cls(
            tunnels.people.records,
            tunnels.table.records,
            tunnels.profiles.table.records,
            tunnels.grants.table.records,
            hubs.now(),
            hubs.node.wall_offset_ms(),
        )

    def _live(self) -> Iterator[tuple[TunnelPeer, PeerProfile]]:
        pairs = ((self.peers[place], profile) for place, profile in self.profiles.items())
        return (pair for pair in pairs if not pair[0].is_removed)

    @cached_property
    def everybody(self) -> list[Person]:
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

    def find(self, who: str) -> Person:
        """An id comes first, since people choose their names. Raises NotFound and Conflict."""
        found = [each for each in self.everybody if each.id == who] or [
            each for each in self.everybody if composed(who) == each.name or who == each.subject
        ]
        if not found:
            hint = "see nefia person list, or run nefia person add"
            raise NotFound(f"there is no person {who}", hint=hint, reason="no_such_person")
        if len(found) > 1:
            hint = f"give one of their ids: {listed(sorted(each.id for each in found))}"
            raise Conflict(f"{len(found)} people are called {who}", hint=hint, reason="namesakes")
        return found[0]

    @cached_property
    def _by_identity(self) -> dict[Identity, Person]:
        return {each.identity: each for each in self.everybody}

    def named(self, who: Identity) -> Person:
        """Return a person with a name to show, even if they have no record."""
        known = self._by_identity.get(who)
        return known or replace(rule.person_of(who, self.records), name=who.subject)

    def alike(self, name: str) -> list[Person]:
        """Return the people whose name or subject is this one, ignoring case."""
        folded = name.casefold()
        return [
            it for it in self.everybody if folded in (it.name.casefold(), it.subject.casefold())
        ]

    def page(self, asked: api.PersonFilter) -> api.PersonPage:
        text = composed(asked.search).casefold()
        found = [
            each
            for each in self.everybody
            if _cursor(each) > asked.cursor
            and asked.state in (None, rule.standing(each, self.now))
            and any(text in it.casefold() for it in (each.name, each.subject, each.id))
        ]
        page = sorted(found, key=_cursor)[: asked.limit]
        counts = self.device_counts()
        shown = [self.shown(each, counts[each.identity]) for each in page]
        return api.PersonPage(shown, _cursor(page[-1]) if len(found) > len(page) else None)

    def device_counts(self) -> Counter[Identity | None]:
        return Counter(profile.identity for _, profile in self._live())

    def with_same_owner(self, person: Person) -> list[str]:
        """Return the peers that a label gives to this person, and that are not theirs."""
        who = person.identity
        # Removed devices count, since the list matters most after a removal.
        labels = {each.owner for each in self.profiles.values() if each.identity == who}
        labels.add(person.name)
        if who.is_local:
            labels.add(who.subject)
        folded = {each.casefold() for each in labels if each}
        others = (pair for pair in self._live() if pair[1].identity != who)
        return sorted(peer.name for peer, profile in others if profile.owner.casefold() in folded)

    def admitted_by(self, who: Identity) -> list[str]:
        return sorted(
            peer.name for peer, it in self._live() if it.admitted_by == who != it.identity
        )

    def shown(self, person: Person, devices: int) -> api.Person:
        return api.Person(
            id=person.id,
            name=person.name,
            issuer=None if person.identity.is_local else person.issuer,
            subject=person.subject,
            state=rule.standing(person, self.now),
            group=person.group or None,
            claimed_group=person.claimed_group or None,
            expires_at=self.instant(person.expires_ms),
            device_limit=person.device_limit,
            devices=devices,
        )

    def instant(self, expires_ms: int) -> str | None:
        return format_instant(expires_ms + self.wall_offset_ms) if expires_ms else None


def _cursor(person: Person) -> str:
    return f"{person.name.casefold()} {person.id}"


async def find_person(hubs: Hubs, who: str) -> Person:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.find(who))
