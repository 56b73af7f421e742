"""Lists and finds people, even if only a device, an invitation or a sign-in names them."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping
from itertools import islice

from attrs import frozen
from msgspec.structs import replace

from nefia.api.hub import people as api
from nefia.base.errors import Conflict, NotFound
from nefia.base.text import format_instant, listed
from nefia.config.tunnel.peer_names import composed
from nefia.hub.hubs import Hubs
from nefia.hub.peers.people_index import PeopleIndex, cursor_of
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
        found = self.index.by_id.get(who) or [
            each for each in self.everybody if composed(who) == each.name or who == each.subject
        ]
        if not found:
            hint = "see nefia person list, or run nefia person add"
            raise NotFound(f"there is no person {who}", hint=hint, reason="no_such_person")
        if len(found) > 1:
            hint = f"give one of their ids: {listed(sorted(each.id for each in found))}"
            raise Conflict(f"{len(found)} people are called {who}", hint=hint, reason="namesakes")
        return found[0]

    def named(self, who: Identity) -> Person:
        """Return a person with a name to show, even if they have no record."""
        known = next((it for it in self.index.by_id.get(who.id, ()) if it.identity == who), None)
        return known or replace(rule.person_of(who, self.records), name=who.subject)

    def alike(self, name: str) -> list[Person]:
        """Return the people whose name or subject is this one, ignoring case."""
        folded = name.casefold()
        return [
            it for it in self.everybody if folded in (it.name.casefold(), it.subject.casefold())
        ]

    def page(self, asked: api.PersonFilter) -> api.PersonPage:
        text = composed(asked.search).casefold()
        in_order = self.index.in_order
        following = in_order[bisect_right(in_order, asked.cursor, key=cursor_of) :]
        matching = (
            each
            for each in following
            if asked.state in (None, rule.standing(each, self.now))
            and any(text in it.casefold() for it in (each.name, each.subject, each.id))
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
            state=rule.standing(person, self.now),
            group=person.group or None,
            claimed_group=person.claimed_group or None,
            expires_at=self.instant(person.expires_ms),
            device_limit=person.device_limit,
            devices=devices,
        )

    def instant(self, expires_ms: int) -> str | None:
        return format_instant(expires_ms + self.wall_offset_ms) if expires_ms else None


async def find_person(hubs: Hubs, who: str) -> Person:
    roster = Roster.of(hubs)
    return await hubs.in_thread(lambda: roster.find(who))
