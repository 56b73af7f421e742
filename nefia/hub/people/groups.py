"""Lists a tunnel's groups, each with its people, its devices and what it reaches.

Call it in a thread, since it goes through all peers and people.
"""

from bisect import bisect_right
from collections import defaultdict
from functools import cached_property

from attrs import frozen

from nefia.api.hub import groups as api
from nefia.api.hub.access import in_other_case
from nefia.api.hub.access_answers import MAX_NAMED_MEMBERS
from nefia.api.hub.people import LOST
from nefia.hub.access.outcome import outcome_of
from nefia.hub.access.questions import Shift
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.survey import Survey
from nefia.hub.people.listing import Roster
from nefia.state.records import Identity, PeerState, Person, flatten
from nefia.state.tunnels import group_sources


@frozen
class Groups:
    _survey: Survey
    _roster: Roster

    @cached_property
    def _devices(self) -> dict[str, list[KnownPeer]]:
        by_group = defaultdict(list)
        for peer in self._survey.directory.peers:
            if peer.state is not PeerState.REMOVED:
                by_group[peer.group].append(peer)
        return dict(by_group)

    @cached_property
    def _people(self) -> dict[str, list[Person]]:
        """A person is in the group that they have, and in that of each of their devices."""
        groups_of: defaultdict[Identity | None, set[str]] = defaultdict(set)
        for group, devices in self._devices.items():
            for device in devices:
                groups_of[device.identity].add(group)
        by_group = defaultdict(list)
        for person in self._roster.index.in_order:
            groups = groups_of[person.identity]
            own = person.group or (None if groups else person.claimed_group)
            if own and not person.is_deleted:
                groups = groups | {own}
            for group in groups:
                by_group[group].append(person)
        return dict(by_group)

    def page(self, limit: int, cursor: str) -> api.GroupPage:
        with_rules = flatten(self._survey.directory.policy).by_group.keys() - {""}
        names = sorted({*with_rules, *self._devices, *self._people}, key=_cursor_of)
        following = names[bisect_right(names, cursor, key=_cursor_of) :]
        page = following[:limit]
        has_more = len(following) > len(page)
        return api.GroupPage(
            [*map(self._summary, page)], _cursor_of(page[-1]) if has_more else None
        )

    def detail(self, group: str) -> api.GroupDetail:
        owned: defaultdict[Identity | None, list[KnownPeer]] = defaultdict(list)
        for device in self._devices.get(group, ()):
            owned[device.identity].append(device)
        counts = self._roster.index.device_counts
        people = [
            api.GroupPerson(
                self._roster.shown(it, counts[it.identity]),
                tuple([each.name for each in owned[it.identity]]),
            )
            for it in self._people.get(group, [])[: api.MAX_LISTED]
        ]
        unowned = _names_by_key(owned[None])
        overridden = _names_by_key(self._overridden(group))
        return api.GroupDetail(self._summary(group), people, unowned, overridden)

    def _overridden(self, group: str) -> list[KnownPeer]:
        """Return the devices whose own group this is, although they are in another."""
        service = self._survey.directory.service
        found = []
        for other, devices in self._devices.items():
            for device in devices if group and other != group else ():
                profile = self._roster.profiles.get((service, device.public_key))
                if profile and group_sources.own_group(profile) == group:
                    found.append(device)
        return sorted(found, key=lambda device: device.cursor)

    def _summary(self, group: str) -> api.GroupSummary:
        policy = self._survey.directory.policy
        people = self._people.get(group, [])
        with_rules = flatten(policy).by_group
        from_nothing = [Shift(LOST, group)]
        outcome = outcome_of(self._survey.terrain, policy, policy, from_nothing, most_differences=0)
        similar = "" if group in with_rules else in_other_case(group, with_rules)
        return api.GroupSummary(
            name=group,
            people=len(people),
            person_names={each.id: each.name for each in people[:MAX_NAMED_MEMBERS]},
            devices=len(self._devices.get(group, ())),
            may_reach=policy.may_reach(group) if policy.is_restricted else None,
            guarded=tuple(dict.fromkeys(each.place for each in outcome.guarded)),
            similar_group=similar or None,
        )


def _names_by_key(devices: list[KnownPeer]) -> dict[str, str]:
    return {each.public_key: each.name for each in devices[: api.MAX_LISTED]}


def _cursor_of(group: str) -> str:
    """Groups that differ only in case are neighbours, and those that are no real ones come last."""
    is_real = group not in ("", LOST)
    return f"{'a' if is_real else 'b'} {group.casefold()} {group}"
