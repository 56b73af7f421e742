"""The action with which the help desk invites a person, and says what binds that person."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.hub import grants
from nefia.api.hub.people import PortalInvitePerson
from nefia.api.hub.portal import Reason, refusal
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import new_secret, other_names
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.visit import Visit, check, check_settings
from nefia.hub.peers.peer_settings import duration_ms, require_unbound
from nefia.hub.people.listing import Roster, find_person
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
            has_gained = False
            if is_changed or request.new_person:
                is_known = self._hubs.node.machine.tunnels.person(person.identity).name
                detail = await self._people.change(change, "changed" if is_known else "added")
                has_gained = any(each.guarded for each in detail.regroupings)
            invitation = replace(invitation, invitee=person.identity)
            return await self._gate.grants.store_invitation(
                invitation,
                secret,
                request.valid,
                visit.grant.hash,
                warnings,
                is_gain_recorded=has_gained,
            )

    async def _invitee(self, request: PortalInvitePerson) -> Person:
        """Return the known person whom the administrator has chosen, or else a new guest.

        A new guest must not get the group or the devices of a stranger with the same name. A guest
        who is only invited so far can be entered again, for example to correct their group.
        """
        if not request.new_person:
            return await find_person(self._hubs, request.person)
        subject = composed(request.new_person)
        name = composed(request.person_name) or subject
        check("bad_owner", validation.check_person, subject, name)
        check_settings(name, "")
        tunnels = self._hubs.node.machine.tunnels
        person = tunnels.person(Identity.local(subject))
        has_namesake = await self._has_namesake(subject, name)
        inherits_group = person.group and not request.person_group
        if has_namesake or inherits_group or People(tunnels).devices(person.identity):
            raise refusal("known_person")
        return replace(person, name=person.name or name)

    async def _has_namesake(self, subject: str, name: str) -> bool:
        """Tell whether another guest is identified by this subject or name, ignoring case.

        A pasted list identifies a guest by the device's name, and the form by the name as it is
        typed. So one human may be known under either.
        """
        roster = Roster.of(self._hubs)
        for text in dict.fromkeys((subject, name)):
            for other in await self._hubs.in_thread(partial(roster.alike, text)):
                is_another_guest = other.identity.is_local and other.subject != subject
                if is_another_guest and other.subject.casefold() == text.casefold():
                    return True
        return False

    async def _require_free_name(self, visit: Visit, name: str, person: Person) -> None:
        """Refuse a name that a peer or another person's invitation has, and propose a free name.

        A second invitation for a name would end the first.
        """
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
