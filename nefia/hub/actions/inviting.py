"""The action with which the help desk invites a person, and says what binds that person."""

from __future__ import annotations

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api import grants
from nefia.api.people import PortalInvitePerson
from nefia.api.portal import Reason, refusal
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import new_secret, other_names
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.visit import Visit, check, check_settings
from nefia.hub.peers.peer_settings import duration_ms, require_unbound
from nefia.hub.people.roster import Roster, find_person
from nefia.state.commands import ChangePerson
from nefia.state.records import Identity, Person
from nefia.state.tunnels import rule, validation
from nefia.state.tunnels.people import People, changed


class Inviting:
    def __init__(self, gate: Gate, people: PersonAdmin) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._people = people

    @performs(PortalInvitePerson)
    async def portal_invite_person(self, request: PortalInvitePerson) -> grants.Invited:
        """Everything is checked first, and the person is bound before any link of theirs works."""
        async with self._gate.visit(request, admin=True) as visit:
            self._hubs.require_people()
            check("bad_name", validation.check_name, as_stored(request.name))
            check_settings("", request.person_group)
            check(
                "bad_device_group", validation.check_owner_and_group, "", as_stored(request.group)
            )
            person = await self._invitee(request)
            change = _change(request, person, by=visit.grant.hash)
            is_changed = change != ChangePerson(person.identity, person.name, by=change.by)
            if is_changed:
                self._people.require_changeable(visit, person)
            self._require_room(changed(person, change, self._hubs.now()), as_stored(request.group))
            asked = grants.TunnelInvite(
                request.name, request.valid, request.expires, person.name, request.group
            )
            await self._require_free_name(visit, as_stored(request.name), person)
            secret = request.new_secret or new_secret()
            invitation, warnings = await self._gate.grants.prepare_invitation(asked, secret)
            if is_changed or request.new_person:
                is_known = self._hubs.node.machine.tunnels.person(person.identity).name
                await self._people.change(change, "changed" if is_known else "added")
            invitation = replace(invitation, invitee=person.identity)
            return await self._gate.grants.store_invitation(
                invitation, secret, request.valid, visit.grant.hash, warnings
            )

    async def _invitee(self, request: PortalInvitePerson) -> Person:
        if not request.new_person:
            return await find_person(self._hubs, request.person)
        subject = composed(request.new_person)
        name = composed(request.person_name) or subject
        check("bad_owner", validation.check_person, subject, name)
        check_settings(name, "")
        tunnels = self._hubs.node.machine.tunnels
        person = tunnels.person(Identity.local(subject))
        roster = Roster.of(self._hubs)
        alike = await self._hubs.in_thread(lambda: roster.alike(subject))
        # A guest who is only invited so far can be invited again, as to correct a group. Anybody
        # else might be a stranger of the same name.
        guests = {each.subject for each in alike if each.identity.is_local}
        is_misspelled = any(it != subject and it.casefold() == subject.casefold() for it in guests)
        # A list identifies a person by the device's name, and the form by the name as it is typed.
        by_name = await self._hubs.in_thread(lambda: roster.alike(name)) if name != subject else []
        is_entered_by_name = any(
            each.identity.is_local and each.subject.casefold() == name.casefold()
            for each in by_name
            if each.subject != subject
        )
        inherits_group = person.group and not request.person_group
        is_somebody_else = is_misspelled or is_entered_by_name
        if is_somebody_else or inherits_group or People(tunnels).devices(person.identity):
            raise refusal("known_person")
        return replace(person, name=person.name or name)

    async def _require_free_name(self, visit: Visit, name: str, person: Person) -> None:
        """A new invitation would end another person's of that name. Propose a name that is free."""
        opened = visit.rules.tunnels.grants.invitations(visit.grant.service, self._hubs.now())
        of_others = {each.name for each in opened if each.invitee != person.identity}

        def objection(wanted: str) -> Reason | None:
            if visit.directory.has_name(wanted):
                return "name_taken"
            return "name_invited" if wanted in of_others else None

        def look() -> None:
            if reason := objection(name):
                error = refusal(reason)
                free = (each for each in other_names(name, person) if not objection(each))
                error.details["free_name"] = next(free, "")
                raise error

        await self._hubs.in_thread(look)

    def _require_room(self, person: Person, device_group: str) -> None:
        """Refuse a link that could not be used. `person` is as the request would leave them."""
        if rule.standing(person, self._hubs.now()) != "active":
            raise refusal("suspended")
        require_unbound(person, device_group)
        if not People(self._hubs.node.machine.tunnels).has_room(person.identity):
            raise refusal("no_room")


def _change(request: PortalInvitePerson, person: Person, by: str) -> ChangePerson:
    return ChangePerson(
        person.identity,
        person.name,
        group=as_stored(request.person_group),
        lifetime_ms=duration_ms("expires", request.person_expires),
        unset=tuple(sorted(set(request.person_unset))),
        by=by,
    )
