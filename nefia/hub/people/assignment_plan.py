"""Turns assignments into steps for the log, and suggests a person for each machine.

An *assignment* gives a device to a person, such as `anns-laptop` to Ann, or to nobody. The state
has the rules (`state.tunnels.holders`). The leader only makes sure that nobody is surprised by what
becomes of the key: a person's device that works needs `end_key`, and a machine `end_key` or
`keep_key`. No name and no label tells who has a copy of a machine's file.

Call it in a thread, since it goes through all peers and people.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice

from attrs import define, field, frozen
from msgspec.structs import replace

from nefia.api.hub import assignments as api
from nefia.api.hub.guests import is_whole_address
from nefia.api.hub.people import PersonAssign
from nefia.api.hub.tunnels import Handover
from nefia.base.errors import Conflict, InvalidArgument, NefiaError, NotFound, Permission
from nefia.base.text import MAX_LISTED_KEYS, listed
from nefia.config import ServiceConfig
from nefia.config.tunnel.peer_names import composed
from nefia.hub.peers.known_peer import FILE, KnownPeer
from nefia.hub.peers.lost_keys import is_placeholder, new_ended_key, unknown_preshared_key
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import require_in_cluster
from nefia.hub.people import comparison, holder, namesakes
from nefia.hub.people.listing import Roster
from nefia.hub.people.namesakes import KnownPeople
from nefia.state.commands import ChangePerson, GiveDevice, Step
from nefia.state.records import PeerProfile, PeerState, Person
from nefia.state.tunnels import group_sources, rule, validation
from nefia.state.tunnels.peers import Tunnels


@frozen
class Row:
    result: api.AssignmentResult
    steps: Sequence[Step] = ()
    """Empty if the assignment has a problem, or changes nothing."""

    def refused(self, error: NefiaError) -> Row:
        """By the handover, the caller knows which options the row takes."""
        # The refusals for the portal are whole sentences, and their hints are for the command line.
        hint = "" if error.message.endswith(".") else error.hint
        problem = "; ".join(filter(None, (error.message, hint)))
        result = self.result
        refused = api.AssignmentResult(
            device=result.device,
            problem=problem,
            handover=result.handover,
            public_key=result.public_key,
        )
        return Row(refused)


@define
class Planner:
    directory: PeerDirectory
    roster: Roster
    services: Sequence[ServiceConfig]
    by: str = ""
    """The hash of the sign-in that asks, or "" for an operator."""
    _keys: set[str] = field(init=False, factory=set)
    _added: dict[str, Person] = field(init=False, factory=dict)
    """The people whom earlier rows add, by their names."""

    def steps(
        self, asked: PersonAssign | api.Assignment, peer: KnownPeer, person: Person | None
    ) -> list[Step]:
        """Return the steps that give a peer to a person, or to a new guest. Raises Conflict."""
        if asked.keep_key and asked.end_key:
            raise InvalidArgument(
                "a key cannot be both kept and ended", hint="ask for one of the two"
            )
        to = person.identity if person else None
        ends_key = asked.end_key
        if peer.identity != to:
            ends_key = _ends_key(asked, peer)
            if person:
                holder.require_group(person, self.services)
                record = self.directory.records[peer.public_key]
                comparison.require_expiry(record, person, self.roster)
        service = self.directory.service
        command = GiveDevice(service, peer.public_key, to, self.by, asked.drop_group)
        if ends_key:
            key = new_ended_key()
            command = replace(command, placeholder_key=key)
            if peer.has_preshared_key:
                sealed = self.directory.sealed(unknown_preshared_key(), key)
                command = replace(command, sealed_key=sealed)
        if person and not self.roster.with_identity(person.identity):
            return [ChangePerson(person.identity, person.name, by=self.by), command]
        return [command]

    def handover(
        self, asked: PersonAssign | api.Assignment, peer: KnownPeer, person: Person | None
    ) -> Handover:
        moves = peer.identity != (person.identity if person else None)
        former = self.roster.named(peer.identity) if moves and peer.identity else None
        has_file = not is_placeholder(peer.public_key)
        place = self.directory.service, peer.public_key
        own_group = group_sources.own_group(self.roster.profiles.get(place) or PeerProfile(*place))
        return Handover(
            former_person=former.name if former else None,
            is_former_active=former is not None and self.roster.standing(former) == "active",
            keeps_key=has_file and not (former or asked.end_key),
            own_group=None if moves or asked.drop_group else own_group or None,
            is_device_inactive=moves and peer.state is not PeerState.ACTIVE,
            may_be_in_use=moves and has_file,
        )

    def rows(
        self, assignments: Sequence[api.Assignment], require_allowed: Callable[[KnownPeer], None]
    ) -> list[Row]:
        """`require_allowed` raises a refusal for a peer that the asker may not give away."""
        rows = []
        for asked in assignments:
            row = Row(api.AssignmentResult(device=asked.device))
            try:
                peer = self._peer(asked.device)
                if choices := self._choices(asked):
                    rows.append(_question(asked, peer, choices))
                    continue
                person = self._person(asked)
                row = Row(self._result(asked, peer, person))
                if row.result.changes:
                    require_allowed(peer)
                    row = Row(row.result, self.steps(asked, peer, person))
            except (Conflict, InvalidArgument, NotFound, Permission) as error:
                row = row.refused(error)
            rows.append(row)
        return rows

    def _peer(self, name: str) -> KnownPeer:
        if self.by and len(choices := self.directory.all_called(name)) > 1:
            keys = [f"{it.public_key} of {it.person_name or 'nobody'}" for it in choices]
            raise Conflict(
                f"{len(choices)} devices have this name",
                hint=f"give one of their public keys instead: {listed(keys)}",
            )
        peer = require_in_cluster(self.directory, name)
        if peer.public_key in self._keys:
            raise Conflict("it is in the list twice")
        self._keys.add(peer.public_key)
        return peer

    def _result(
        self, asked: api.Assignment, peer: KnownPeer, person: Person
    ) -> api.AssignmentResult:
        changes = peer.identity != person.identity
        former = self.roster.named(peer.identity).name if peer.identity else None
        expires_at = self.roster.instant(peer.expires_ms)
        before = api.Rights(former, peer.state.value, peer.group or None, expires_at)
        return api.AssignmentResult(
            device=peer.name,
            person_id=person.id,
            issuer=None if person.identity.is_local else person.issuer,
            is_new_person=person.id in self._added,
            changes=changes,
            before=before,
            after=before,
            handover=self.handover(asked, peer, person) if changes else None,
            public_key=peer.public_key,
            former_person_id=peer.person,
        )

    @cached_property
    def _known(self) -> KnownPeople:
        return self.roster.known_people(but=())

    def _choices(self, asked: api.Assignment) -> dict[str, str]:
        """Return the people whom a row of the portal may mean, if somebody has to choose.

        Only an id or a guest's whole address selects there. A name may be a stranger's too.
        """
        name = composed(asked.person)
        is_decided = asked.is_namesake or name in self._added or name in self.roster.index.by_id
        if not self.by or is_decided:
            return {}
        called = sorted(self.roster.called(name), key=lambda person: person.id)
        if is_whole_address(name) and called == [self.roster.guest_for(name)]:
            return {}
        same, alike = self._known.match(name)
        people = {each.id: each for each in (*called, same, *alike) if each}
        first = islice(people.values(), MAX_LISTED_KEYS)
        return {each.id: self._described(each) for each in first}

    def _described(self, person: Person) -> str:
        """People with a company account choose their own names, so the reader has to know."""
        described = namesakes.described(person, self.roster.now)
        return described if person.identity.is_local else f"{described}, a company account"

    def _person(self, asked: api.Assignment) -> Person:
        """A name that nobody has adds a guest."""
        name = composed(asked.person)
        if name in self._added:
            return self._added[name]
        if not asked.is_namesake:
            with suppress(NotFound):
                return self.roster.find(asked.person)
        validation.check_person(name)
        if not asked.is_namesake:
            self._require_unknown(name)
        added = {each.identity for each in self._added.values()}
        guest = self.roster.new_guest(name, beside=added)
        self._added[name] = guest
        self._added[guest.id] = guest  # A refusal of a later row advises to give the id.
        self._known.add(guest)
        return guest

    def _require_unknown(self, name: str) -> None:
        same, alike = self._known.match(name)
        if same:
            raise namesakes.is_known(name, same, self.roster.now, "use one spelling")
        if alike:
            hint = "give the id of that person, or first add a namesake as a person"
            raise namesakes.is_in_doubt(name, alike, self.roster.now, hint)


def _question(asked: api.Assignment, peer: KnownPeer, choices: dict[str, str]) -> Row:
    result = api.AssignmentResult(
        device=peer.name,
        problem=f"a name alone does not tell who {asked.person} is",
        public_key=peer.public_key,
        choices=choices,
    )
    return Row(result)


def _ends_key(asked: PersonAssign | api.Assignment, peer: KnownPeer) -> bool:
    """Tell whether a device that changes hands loses its key. Raises Conflict if nobody has said.

    The state refuses to keep the key of a person's device.
    """
    if asked.keep_key or asked.end_key:
        return asked.end_key
    has_file = not is_placeholder(peer.public_key)
    if peer.identity is None and has_file:
        raise Conflict(
            f"somebody may have a copy of the file of {peer.name}",
            changed=False,
            hint="add --keep-key, if it stays in the same hands; or --end-key, and send a new file",
        )
    if peer.state is PeerState.ACTIVE and has_file:
        raise Conflict(
            f"{peer.person_name} may have a copy of the file of {peer.name}, so its key has to end",
            changed=False,
            hint="add --end-key, and send a new file; if two entries are one human, run nefia "
            "person merge",
        )
    return peer.identity is not None


def rights_after(
    command: GiveDevice, after: Tunnels, roster: Roster, *, is_disabled: bool
) -> api.Rights:
    """Return what is in force for a device in `after`, the rehearsal of its assignment."""
    assert command.identity is not None
    place = command.service, command.next_key
    record = after.table.records[place]
    terms = rule.terms(record, after.profiles.of(*place), after.people.records, roster.now)
    state = PeerState.DISABLED if is_disabled else terms.state
    name = after.person(command.identity).name or roster.named(command.identity).name
    return api.Rights(name, state.value, terms.group or None, roster.instant(terms.expires_ms))


def suggest(
    peers: Iterable[KnownPeer], directory: PeerDirectory, roster: Roster
) -> api.Suggestions:
    """Pair each machine with its owner label, if it has one. It is for somebody to check.

    A machine that shares its name is given by its key, since the name may select the other device.
    """
    spellings: defaultdict[str, set[str]] = defaultdict(set)
    for person in roster.everybody:
        spellings[person.name.casefold()].add(person.name)
    found = []
    for peer in peers:
        if not (peer.identity or peer.source == FILE or peer.state is PeerState.REMOVED):
            known = spellings[peer.owner.casefold()]
            if not known:
                known.add(peer.owner)
            device = peer.public_key if len(directory.all_called(peer.name)) > 1 else peer.name
            found.append(api.Suggestion(device, min(known) if len(known) == 1 else peer.owner))
    found.sort(key=lambda each: (not each.person, each.person.casefold(), each.device))
    return api.Suggestions(found[: api.MAX_ASSIGNMENTS], len(found))
