"""Lists and finds people, even if only a device, an invitation or a sign-in names them."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Container, Mapping
from itertools import islice

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub import people as api
from nefia.base.errors import Conflict, NotFound
from nefia.base.text import format_instant, listed
from nefia.config.tunnel.peer_names import composed
from nefia.hub.hubs import Hubs
from nefia.hub.peers.people_index import PeopleIndex, cursor_of
from nefia.hub.people.namesakes import KnownPeople
from nefia.hub.search import Search
from nefia.state.records import Identity, PeerProfile, Person
from nefia.state.tunnels import rule


@frozen
class Roster:
    """A snapshot of the state. Use it in a thread, since it goes through all peers."""

    records: rule.PersonRecords
    profiles: Mapping[tuple[str, str], PeerProfile]
    index: PeopleIndex
    now: int
    wall_offset_ms: int

    @classmethod
    def of(cls, hubs: Hubs) -> Roster:
        now = hubs.now()
        index = PeopleIndex.of(hubs.node.machine.tunnels, now, hubs.people_index)
        hubs.people_index = index
        return cls(index.records, index.profiles, index, now, hubs.node.wall_offset_ms())

    @property
    def everybody(self) -> list[Person]:
        return self.index.everybody

    def find(self, who: str) -> Person:
        """An id comes first, since people choose their names. Raises NotFound and Conflict."""
        index = self.index
        called = {*index.by_name.get(composed(who), ()), *index.by_subject.get(who, ())}
        listed_ones = [each for each in called if self.standing(each) != "deleted"]
        found = index.by_id.get(who) or listed_ones or [*called]
        if not found:
            hint = "see nefia person list, or run nefia person add"
            raise NotFound(f"there is no person {who}", hint=hint, reason="no_such_person")
        if len(found) > 1:
            hint = f"give one of their ids: {listed(sorted(each.id for each in found))}"
            raise Conflict(f"{len(found)} people are called {who}", hint=hint, reason="namesakes")
        return found[0]

    def named(self, who: Identity) -> Person:
        """Return a person with a name to show, even if they have no record."""
        return self.with_identity(who) or replace(
            rule.person_of(who, self.records), name=who.subject
        )

    def with_identity(self, who: Identity) -> Person | None:
        return next(
            (it for it in self.index.by_subject.get(who.subject, ()) if it.identity == who), None
        )

    def known_people(self, but: Container[Identity | None]) -> KnownPeople:
        return KnownPeople((it for it in self.everybody if it.identity not in but), self.now)

    def standing(self, person: Person) -> api.Standing:
        return _standing(person, self.index.device_counts[person.identity], self.now)

    def page(self, asked: api.PersonFilter) -> api.PersonPage:
        search = Search.of(asked.search)
        in_order = self.index.in_order
        following = in_order[bisect_right(in_order, asked.cursor, key=cursor_of) :]

        def is_wanted(state: api.Standing) -> bool:
            return state == asked.state if asked.state else state != "deleted"

        matching = (
            each
            for each in following
            if is_wanted(self.standing(each)) and search.finds(_searched(each))
        )
        found = list(islice(matching, asked.limit + 1))
        page = found[: asked.limit]
        counts = self.index.device_counts
        shown = [self.shown(each, counts[each.identity]) for each in page]
        return api.PersonPage(shown, cursor_of(page[-1]) if len(found) > len(page) else None)

    def device_counts(self) -> Counter[Identity | None]:
        """Return a copy, which the caller may change."""
        return self.index.device_counts.copy()

    def with_same_owner(self, person: Person) -> list[str]:
        """Return the peers whose free-text `owner` suggests this person, but are not theirs."""
        who = person.identity
        # Removed devices count, since the list matters most after a removal.
        labels = set(self.index.owner_labels.get(who, ()))
        labels.add(person.name)
        if who.is_local:
            labels.add(who.subject)
        folded = {each.casefold() for each in labels if each}
        alike = (pair for label in folded for pair in self.index.by_owner.get(label, ()))
        return sorted(peer.name for peer, profile in alike if profile.identity != who)

    def admitted_by(self, who: Identity) -> list[str]:
        admitted = self.index.by_admitter.get(who, ())
        return sorted(peer.name for peer, profile in admitted if profile.identity != who)

    def shown(self, person: Person, devices: int) -> api.Person:
        return api.Person(
            id=person.id,
            name=person.name,
            issuer=None if person.identity.is_local else person.issuer,
            subject=person.subject,
            state=_standing(person, devices, self.now),
            group=person.group or None,
            claimed_group=person.claimed_group or None,
            expires_at=self.instant(person.expires_ms),
            device_limit=person.device_limit,
            devices=devices,
            former_names=person.former_names,
        )

    def instant(self, expires_ms: int) -> str | None:
        return format_instant(expires_ms + self.wall_offset_ms) if expires_ms else None


def _standing(person: Person, devices: int, now: int) -> api.Standing:
    """A deleted person who is given a device is listed again, so that nobody overlooks it."""
    if person.is_deleted and person.is_suspended and not devices:
        return "deleted"
    return rule.standing(person, now)


def _searched(person: Person) -> tuple[str, ...]:
    return person.name, person.subject, person.id, *person.former_names


async def known_people(hubs: Hubs, but: Identity | None = None) -> KnownPeople:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.known_people(but={but}))


async def find_person(hubs: Hubs, who: str) -> Person:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.find(who))
