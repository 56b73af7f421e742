"""Lists and finds people, even if only a device, an invitation or a sign-in names them."""

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping
from itertools import chain, count, islice

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub import people as api
from nefia.api.hub import subjects
from nefia.base.errors import NotFound
from nefia.base.text import format_instant
from nefia.config.tunnel.peer_names import composed
from nefia.hub.hubs import Hubs
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.peers.people_index import PeopleIndex, cursor_of
from nefia.hub.peers.person_names import typed_subject
from nefia.hub.people import namesakes
from nefia.hub.people.namesakes import KnownPeople
from nefia.hub.search import Search, folded
from nefia.state.records import Identity, PeerProfile, PeerState, Person, TunnelPeer
from nefia.state.tunnels import rule

MAX_NUMBERED_CHARACTERS = 200
"""A subject is cut to this, so that a namesake's number fits behind it."""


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
        """Return the one person who is meant. Raises NotFound and Conflict.

        An id comes first, since people choose their names. A name means nobody if somebody else has
        or had it too, even a deleted person. Otherwise a leaver's script would hit the newcomer.
        """
        if identified := self.index.by_id.get(who):
            return identified[0]
        found = self.called(who)
        if not any(_goes_by(each, who) for each in found):
            hint = "nefia person list has the names and ids; nefia person add adds somebody new"
            raise NotFound(f"there is no person {who}", hint=hint, reason="no_such_person")
        if len(found) > 1:
            raise namesakes.is_shared(who, found, self.now)
        return found.pop()

    def called(self, name: str) -> set[Person]:
        """Return everybody who has or had exactly this name, or has it as their subject."""
        people = self.index.by_any_name
        return {*people.get(name, ()), *people.get(composed(name), ())}

    def guest_for(self, text: str) -> Person:
        """Return the guest, known or new, for whom a typed name or address stands.

        It is the first generation of the text that is not spent (`api.hub.subjects`). Every typed
        text becomes an identity here, so a deleted guest's id passes to nobody.
        """
        generations = (Identity.local(subjects.of_generation(text, it)) for it in count(1))
        who = next(each for each in generations if not self._is_spent(each))
        return self.with_identity(who) or Person(who.issuer, who.subject, text)

    def _is_spent(self, who: Identity) -> bool:
        """Up to 0.11.0, a new guest could be invited under the record of a forgotten guest."""
        return rule.person_of(who, self.records).is_forgotten and not self.with_identity(who)

    def new_guest(self, subject: str, name: str = "", beside: Container[Identity] = ()) -> Person:
        """Return a guest who shares nothing with anybody, even if they share the name.

        `beside` has the identities of the other new guests of a list.
        """
        numbered = (f"{subject[:MAX_NUMBERED_CHARACTERS]} ({number})" for number in count(2))
        identities = (self.guest_for(each).identity for each in chain([subject], numbered))
        free = next(it for it in identities if not (it in beside or self.with_identity(it)))
        return Person(free.issuer, free.subject, name or subject)

    def named(self, who: Identity) -> Person:
        """Return a person with a name to show, even if they have no record."""
        return self.with_identity(who) or replace(
            rule.person_of(who, self.records), name=who.subject
        )

    def with_identity(self, who: Identity) -> Person | None:
        return next(
            (it for it in self.index.by_subject.get(who.subject, ()) if it.identity == who), None
        )

    def mark_of(self, person_id: str) -> str:
        """Return the address or else the id of a person who has a namesake, and otherwise ""."""
        for person in self.index.by_id.get(person_id, ()):
            if self.index.name_counts[folded(person.name)] > 1:
                subject = typed_subject(person.identity)
                has_address = person.identity.is_local and subjects.is_address(subject)
                return subject if has_address and subject != person.name else person.id
        return ""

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

    def labelled(self, disabled: Container[str]) -> list[TunnelPeer]:
        """Return the working devices whose owner is only a label, from an older release.

        Any of them may be a leaver's. No name tells, since a label may be a nickname.
        """
        found = []
        for place, profile in self.profiles.items():
            peer = self.index.peers[place]
            works = rule.terms(peer, profile, self.records, self.now).state is PeerState.ACTIVE
            is_barred = peer.public_key in disabled or is_placeholder(peer.public_key)
            if works and not is_barred and self._is_only_labelled(profile):
                found.append(peer)
        return _by_name(found)

    def _is_only_labelled(self, profile: PeerProfile) -> bool:
        who = profile.identity
        if who is None:
            return bool(profile.owner)
        # Up to 0.10.0, an invitation with only a label made a guest for that one device.
        has_stand_in = who.is_local and (who.issuer, who.subject) not in self.records
        return has_stand_in and profile.owner not in ("", who.subject)

    def admitted_by(self, who: Identity) -> list[TunnelPeer]:
        admitted = self.index.by_admitter.get(who, ())
        return _by_name(peer for peer, profile in admitted if profile.identity != who)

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


def _goes_by(person: Person, text: str) -> bool:
    """Tell whether the text is the person's present name or their subject."""
    is_subject = text in (person.subject, typed_subject(person.identity))
    return is_subject or person.name == composed(text)


def _by_name(peers: Iterable[TunnelPeer]) -> list[TunnelPeer]:
    return sorted(peers, key=lambda peer: (peer.name, peer.public_key))


def _standing(person: Person, devices: int, now: int) -> api.Standing:
    """A deleted person who is given a device is listed again, so that nobody overlooks it."""
    if person.is_deleted and person.is_suspended and not devices:
        return "deleted"
    return rule.standing(person, now)


def _searched(person: Person) -> tuple[str, ...]:
    return person.id, *person.all_names


async def known_people(hubs: Hubs, but: Identity | None = None) -> KnownPeople:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.known_people(but={but}))


async def people_called(hubs: Hubs, name: str) -> set[Person]:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.called(name))


async def guest_for(hubs: Hubs, text: str) -> Person:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.guest_for(text))


async def find_person(hubs: Hubs, who: str) -> Person:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.find(who))
