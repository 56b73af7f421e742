"""Works out what a list of assignments would do, and which peers still need a person.

An *assignment* gives a device to a person, such as `anns-laptop` to Ann. The device's group and
expiry may change by that, so each `Row` of the plan shows them before and after. A device's *owner
label* is only free text, from which a person is suggested.

Call it in a thread, since it goes through all peers and people.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from functools import cached_property

from attrs import define, field, frozen
from msgspec.structs import replace

from nefia.api.hub import assignments as api
from nefia.api.hub.portal import refusal
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound, Permission
from nefia.config.tunnel.peer_names import composed
from nefia.hub.peers.known_peer import FILE, KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import require_in_cluster
from nefia.hub.people import comparison, namesakes
from nefia.hub.people.handover import handover_of, require_decided, settling_key
from nefia.hub.people.listing import Roster
from nefia.hub.people.namesakes import KnownPeople
from nefia.state.commands import AssignDevice, ChangePerson, Step
from nefia.state.records import Identity, PeerState, Person
from nefia.state.tunnels import rule, validation
from nefia.state.tunnels.peers import Tunnels


@frozen
class Row:
    result: api.AssignmentResult
    steps: Sequence[Step] = ()
    """Empty if the assignment has a problem, or changes nothing."""


@define
class Planner:
    directory: PeerDirectory
    roster: Roster
    require_allowed: Callable[[KnownPeer], None]
    """Raises a refusal for a peer that the asker may not give away."""
    sighted: Container[tuple[str, str]]
    """The tunnel and the key of each peer that has been in use."""
    _keys: set[str] = field(init=False, factory=set)
    _added: dict[str, Person] = field(init=False, factory=dict)
    """The people whom earlier rows add, by their names."""
    _counts: Counter[Identity | None] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._counts = self.roster.device_counts()

    def plan(self, assignments: Sequence[api.Assignment]) -> list[Row]:
        rows = []
        for each in assignments:
            try:
                rows.append(self._row(each))
            except (Conflict, InvalidArgument, NotFound, Permission) as error:
                rows.append(Row(api.AssignmentResult(device=each.device, problem=_text(error))))
        return rows

    @cached_property
    def _known(self) -> KnownPeople:
        return self.roster.known_people(but=())

    def _row(self, asked: api.Assignment) -> Row:
        peer = require_in_cluster(self.directory, asked.device)
        if peer.public_key in self._keys:
            raise Conflict("it is in the list twice")
        self._keys.add(peer.public_key)
        person, is_new = self._person(asked.person)
        changes = peer.identity != person.identity
        if changes:
            self.require_allowed(peer)
            if self._counts[person.identity] >= rule.device_limit(person, validation.MAX_DEVICES):
                raise refusal("no_room")
            comparison.require_expiry(self.directory.records[peer.public_key], person, self.roster)
            self._counts[person.identity] += 1
            self._counts[peer.identity] -= 1
        former = self.roster.named(peer.identity).name if peer.identity else None
        expires_at = self.roster.instant(peer.expires_ms)
        before = api.Rights(former, peer.state.value, peer.group or None, expires_at)
        command = self._command(asked, peer, person) if changes else None
        handover = None
        if command:
            now = self.roster.now
            handover = handover_of(command, peer, person.name, self.directory, self.sighted, now)
            try:
                require_decided(asked, peer.name, handover, person, now)
            except Conflict as error:
                # By its handover, the caller knows that this row takes the options.
                problem = _text(error)
                refused = api.AssignmentResult(device=peer.name, problem=problem, handover=handover)
                return Row(refused)
        result = api.AssignmentResult(
            device=peer.name,
            person_id=person.id,
            issuer=None if person.identity.is_local else person.issuer,
            is_new_person=is_new,
            changes=changes,
            before=before,
            after=before,
            handover=handover,
        )
        steps: list[Step] = []
        if is_new and person.name not in self._added:
            self._added[person.name] = person
            self._added[person.id] = person  # A refusal of a later row advises to give the id.
            self._known.add(person)
            steps.append(ChangePerson(person.identity, person.name))
        return Row(result, [*steps, command] if command else [])

    def _command(self, asked: api.Assignment, peer: KnownPeer, person: Person) -> AssignDevice:
        # The device stays in the same hands if it goes from a stand-in to whom its label names.
        is_owner = peer.owner.casefold() == person.name.casefold()
        command = AssignDevice(
            self.directory.service,
            peer.public_key,
            person.identity,
            copies_nothing=True,
            is_same_human=is_owner and _has_stand_in(peer, self.roster),
            drops_group=asked.drop_group,
        )
        command = settling_key(command, asked, peer, self.directory)
        return without_stale_owner(command, peer, person)

    def _person(self, who: str) -> tuple[Person, bool]:
        """Return a person, and whether they have to be added."""
        try:
            return self.roster.find(who), False
        except NotFound:
            name = composed(who)
        if name in self._added:
            return self._added[name], True
        validation.check_person(name)
        same, alike = self._known.match(name)
        if same:
            raise namesakes.is_known(name, same, self.roster.now, "use one spelling")
        if alike:
            hint = "give the id of that person, or first add a namesake as a person"
            raise namesakes.is_in_doubt(name, alike, self.roster.now, hint)
        return replace(rule.person_of(Identity.local(name), {}), name=name), True


def rights_after(
    command: AssignDevice, after: Tunnels, roster: Roster, *, is_disabled: bool
) -> api.Rights:
    """Return what is in force for a device in `after`, the rehearsal of its assignment."""
    assert command.identity is not None
    is_key_ended = (command.service, command.placeholder_key) in after.table.records
    place = command.service, command.placeholder_key if is_key_ended else command.public_key
    record = after.table.records[place]
    terms = rule.terms(record, after.profiles.of(*place), after.people.records, roster.now)
    state = PeerState.DISABLED if is_disabled else terms.state
    name = after.person(command.identity).name or roster.named(command.identity).name
    return api.Rights(name, state.value, terms.group or None, roster.instant(terms.expires_ms))


def without_stale_owner(
    command: AssignDevice, peer: KnownPeer, person: Person | None
) -> AssignDevice:
    """Let a device that leaves its user lose its owner label, unless that names the new one."""
    is_certain = not command.only_leavers_key or peer.state is PeerState.EXPIRED
    ends_key = bool(command.placeholder_key) and is_certain
    leaves_user = peer.identity != command.identity if peer.identity else ends_key
    names_new_person = person is not None and peer.owner.casefold() == person.name.casefold()
    is_stale = leaves_user and bool(peer.owner) and not names_new_person
    return replace(command, drops_owner=is_stale)


def _text(error: NefiaError) -> str:
    # The refusals with a reason are whole sentences, and their hints are for the command line.
    if error.message.endswith("."):
        return error.message
    return "; ".join(filter(None, (error.message, error.hint)))


def suggest(peers: Iterable[KnownPeer], roster: Roster) -> api.Suggestions:
    """Pair each peer that needs a person with its owner label. It is for somebody to check."""
    spellings: defaultdict[str, set[str]] = defaultdict(set)
    for person in roster.everybody:
        spellings[person.name.casefold()].add(person.name)
    found = []
    for peer in peers:
        if _needs_person(peer, roster):
            known = spellings[peer.owner.casefold()]
            if not known:
                known.add(peer.owner)
            found.append(api.Suggestion(peer.name, min(known) if len(known) == 1 else peer.owner))
    found.sort(key=lambda each: (not each.person, each.person.casefold(), each.device))
    return api.Suggestions(found[: api.MAX_ASSIGNMENTS], len(found))


def _needs_person(peer: KnownPeer, roster: Roster) -> bool:
    if peer.source == FILE or peer.state is PeerState.REMOVED:
        return False
    if peer.identity is None:
        return True
    if not _has_stand_in(peer, roster):
        return False
    guest = roster.named(peer.identity)
    return peer.owner.casefold() not in ("", guest.name.casefold())


def _has_stand_in(peer: KnownPeer, roster: Roster) -> bool:
    """Tell whether a device belongs to a guest about whom nothing was ever decided.

    Up to 0.10.0, an invitation without a person made such a guest for each device.
    """
    who = peer.identity
    return who is not None and who.is_local and (who.issuer, who.subject) not in roster.records
