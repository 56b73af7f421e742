"""Finds what a change of people or devices does to their access, and announces a guarded gain.

Ann moves to finance, and so her laptop gains the payroll server. No rule has changed, and her
command does not mention payroll. So each action that can change a device's group or holder begins a
`GroupChange`, applies its command to a `trial` copy of the state, and commits the gains with it.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, TypeAlias

from attrs import evolve
from msgspec.structs import replace

from nefia.api.history import AccessOpened
from nefia.api.hub import access_answers as answers
from nefia.api.hub.access import in_other_case
from nefia.api.hub.people import LOST, GroupSource
from nefia.base.errors import InvalidArgument, NotFound, Overloaded, ServiceFailed
from nefia.base.text import listed
from nefia.hub.access.events import Gainer, opened_by_groups
from nefia.hub.access.guarded import has_guards
from nefia.hub.access.outcome import outcome_of
from nefia.hub.access.questions import Shift
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.actions.name_servers import survey_of
from nefia.hub.hubs import Hubs
from nefia.hub.peers.known_peer import KnownPeer, person_name
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.people.listing import Roster
from nefia.state.records import AccessPolicy, Identity, flatten
from nefia.state.tunnels import rule
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People
from nefia.state.tunnels.together import excerpt

Place: TypeAlias = tuple[str, str]
"""A tunnel's name, and a device's public key or the id of a person without devices."""
_Labelled: TypeAlias = tuple[list[Gainer], answers.Regrouping]
"""A regrouping with all its devices."""


class Member(NamedTuple):
    """A device, or a person who has no device yet."""

    label: str
    group: str
    holder: Identity | None
    group_from: GroupSource


class Move(NamedTuple):
    service: str
    label: str
    old_group: str | None
    """None for a newcomer, whose holder has reached nothing with this device before."""
    group: str
    holder: Identity | None = None


class Findings(NamedTuple):
    regroupings: answers.Regroupings
    """What an answer has room for."""
    openings: list[AccessOpened]
    """The events for the history, which name everybody."""


class GroupChange:
    """The groups of some devices before a change, to compare them with their groups after it."""

    def __init__(
        self,
        hubs: Hubs,
        *,
        people: Collection[Identity] = (),
        devices: Collection[Place] = (),
        in_same_hands: Collection[Place] = (),
        new_keys: Mapping[Place, Place] | None = None,
        is_retry: bool = False,
    ) -> None:
        """The change is about these `devices`, and all those of these `people`.

        A device `in_same_hands` may get another identity, which stands for the same human.
        `new_keys` leads from the place of a device to the one that it has with its next key.

        `is_retry` says that an earlier attempt has changed a group or a holder already. Its answer
        was lost, and the former groups are gone. So all devices count as newcomers: a gain that is
        told twice does less harm than one that is never told.
        """
        self._hubs = hubs
        self._in_same_hands = set(in_same_hands)
        tunnels = self._present
        owned = {who: People(tunnels).devices(who) for who in people}
        self._without_devices = [who for who in people if not owned[who]]
        of_people = [(it.service, it.public_key) for some in owned.values() for it in some]
        self._places = [*dict.fromkeys((*of_people, *devices))]
        self._before = {} if is_retry else self._members(tunnels)
        for old, new in (new_keys or {}).items():
            self._places.append(new)
            if old in self._before:
                self._before[new] = self._before[old]

    @property
    def _present(self) -> Tunnels:
        return self._hubs.node.machine.tunnels

    def trial(self, *more_people: Identity) -> Tunnels:
        """Return a copy of the records that the change is about, with all of `more_people`'s."""
        return excerpt(self._present, [*more_people, *self._without_devices], self._places)

    async def findings(self, after: Tunnels) -> Findings:
        """Return who gains and loses what if the state becomes `after`."""
        return await findings_of(self._hubs, [*self.moves(after)])

    def moves(self, after: Tunnels) -> Iterator[Move]:
        for place, new in self._members(after).items():
            service, _ = place
            old = self._before.get(place)
            if old is None or (old.holder != new.holder and place not in self._in_same_hands):
                yield Move(service, new.label, None, new.group, new.holder)
            elif old.group != new.group:
                yield Move(service, new.label + _cause(old, new), old.group, new.group, new.holder)

    def _members(self, tunnels: Tunnels) -> dict[Place, Member]:
        people = tunnels.people.records
        members = {}
        for place in self._places:
            peer = tunnels.table.records.get(place)
            if peer is None or peer.is_removed or peer.is_undone:
                continue
            profile = tunnels.profiles.of(*place)
            terms = rule.terms(peer, profile, people, now=0)
            name = person_name(profile, people)
            # An invitation may have named a guest after the device.
            label = peer.name if name in ("", peer.name) else f"{peer.name} of {name}"
            members[place] = Member(label, terms.group, profile.identity, terms.group_from)
        for who in self._without_devices:
            person = tunnels.person(who)
            if own_group := person.group or person.claimed_group:
                member = Member(person.name or who.subject, own_group, who, "person")
                for service in self._hubs.tunnels():
                    members[service, who.id] = member
        return members


def _cause(old: Member, new: Member) -> str:
    """Explain a group that nobody has just typed, because the person's group had hidden it."""
    is_uncovered = old.group_from == "person" and new.group_from == "device"
    return " (by the device's own group)" if is_uncovered and new.group not in ("", LOST) else ""


async def effects_of(hubs: Hubs, moves: Iterable[Move]) -> answers.Regroupings:
    return (await findings_of(hubs, moves)).regroupings


async def findings_of(hubs: Hubs, moves: Iterable[Move]) -> Findings:
    """Return what these moves gain and lose under the present rules.

    It may run after a commit, and so raises no error.
    """
    by_service: defaultdict[str, list[Move]] = defaultdict(list)
    for each in moves:
        by_service[each.service].append(each)
    found: list[answers.Regrouping] = []
    openings: list[AccessOpened] = []
    for service, of_service in by_service.items():
        labelled = await _effects_in(hubs, service, of_service)
        found += [regrouping for _, regrouping in labelled]
        if has_guards(hubs.node.machine.tunnels.access.policy_of(service)):
            openings += opened_by_groups(service, labelled)
    found.sort(key=lambda each: not each.openings)
    first = found[: answers.MAX_REGROUPINGS]
    if len(first) < len(found):
        has_more_guarded = first[-1].has_more_guarded or bool(found[len(first)].openings)
        first[-1] = replace(first[-1], has_more_differences=True, has_more_guarded=has_more_guarded)
    return Findings(tuple(first), openings)


async def _effects_in(hubs: Hubs, service: str, moves: list[Move]) -> list[_Labelled]:
    policy = hubs.node.machine.tunnels.access.policy_of(service)
    if not policy.is_restricted:
        return []

    def work(
        terrain: Terrain, roster: Roster | None = None, why_incomplete: str | None = None
    ) -> list[_Labelled]:
        gainers: defaultdict[tuple[str | None, str], list[Gainer]] = defaultdict(list)
        for move in moves:
            person = move.holder.id if move.holder else ""
            mark = roster.mark_of(person) if roster and person else ""
            label = f"{move.label} ({mark})" if mark else move.label
            gainers[move.old_group, move.group].append(Gainer(label, person))
        found = []
        for groups, whom in gainers.items():
            labels = listed([each.label for each in whom])
            regrouping = _regrouping(terrain, policy, Move(service, labels, *groups))
            regrouping = replace(regrouping, why_incomplete=why_incomplete)
            if not regrouping.is_newcomer or _is_notable(regrouping):
                found.append((whom, regrouping))
        return found

    # This needs neither the tunnel's file nor a pass over all peers. It knows the policy's
    # networks, but no addresses of `hub`, `peers` or `group:NAME`.
    only_networks = Terrain(Spans(), Spans(), {}, frozenset())
    if not has_guards(policy) and all(each.old_group is None for each in moves):
        return work(only_networks)  # Of a newcomer, only guarded gains are listed.
    try:
        survey = await survey_of(hubs, service)
        roster = Roster.of(hubs)
        return await hubs.in_thread(lambda: work(survey.terrain, roster))
    except (InvalidArgument, NotFound, Overloaded, ServiceFailed) as error:
        return work(only_networks, why_incomplete=error.message)


def _is_notable(newcomer: answers.Regrouping) -> bool:
    """An answer has all that a newcomer reaches in its `may_reach`."""
    return bool(newcomer.openings or newcomer.similar_group)


def _regrouping(terrain: Terrain, policy: AccessPolicy, move: Move) -> answers.Regrouping:
    is_newcomer = move.old_group is None
    old_group = LOST if move.old_group is None else move.old_group
    is_silent = is_newcomer and not has_guards(policy)
    outcome = outcome_of(
        terrain,
        policy,
        policy,
        [] if is_silent else [Shift(old_group, move.group)],
        most_differences=0 if is_newcomer else answers.MAX_REGROUPED_DIFFERENCES,
        most_guarded=answers.MAX_REGROUPED_GUARDED,
    )
    with_rules = flatten(policy).by_group
    similar = "" if move.group in with_rules else in_other_case(move.group, with_rules)
    return answers.Regrouping(
        service=move.service,
        whom=move.label,
        group=move.group or None,
        old_group=move.old_group or None,
        is_newcomer=is_newcomer,
        differences=tuple(outcome.shown),
        guarded=outcome.guarded,
        has_more_differences=not is_newcomer and outcome.more_differences > 0,
        has_more_guarded=outcome.has_more_guarded,
        reaches_nothing=move.group not in with_rules,
        similar_group=similar or None,
    )


def peer_in(trial: Tunnels, directory: PeerDirectory, public_key: str) -> KnownPeer:
    """Describe a peer as it is in a trial, or in the state itself."""
    registry = evolve(
        directory.registry, profiles=trial.profiles.table.records, people=trial.people.records
    )
    record = trial.table.records[directory.service, public_key]
    return evolve(directory, registry=registry).of_record(record)
