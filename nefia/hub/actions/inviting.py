"""The actions with which the help desk invites one person or a list, and says what binds them."""

from hashlib import sha256

from msgspec import json
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.hub import grants, guests
from nefia.api.hub.people import PortalInvitePerson
from nefia.api.hub.portal import Reason, refusal
from nefia.base.errors import Conflict, InvalidArgument, Permission
from nefia.base.text import MAX_LISTED_KEYS
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import INVITATION_MS, hash_of, new_secret, other_names
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.together import Plan
from nefia.hub.actions.visit import Visit, check, check_settings
from nefia.hub.peers.peer_settings import duration_ms
from nefia.hub.people import comparison, namesakes
from nefia.hub.people.listing import Roster, known_people
from nefia.hub.people.namesakes import KnownPeople
from nefia.state.commands import ChangePerson, Step
from nefia.state.records import Grant, GrantKind, Identity, Person
from nefia.state.tunnels import rule, validation
from nefia.state.tunnels.people import People, changed


class Inviting:
    def __init__(self, gate: Gate, people: PersonAdmin) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._people = people

    @performs(PortalInvitePerson)
    async def portal_invite_person(self, request: PortalInvitePerson) -> grants.Invited:
        async with self._gate.visit(request, admin=True) as visit:
            person = await self._invitee(request)
            change = await self._checked_change(visit, request, person)
            asked = grants.TunnelInvite(
                request.name, request.valid, request.expires, group=request.group
            )
            secret = request.new_secret or new_secret()
            invitation, warnings = await self._grants.prepare_invitation(asked, secret)
            return await self._grants.store_invitation(
                replace(invitation, invitee=person.identity),
                secret,
                request.valid,
                visit.grant.hash,
                warnings,
                first=[change] if request.new_person or _decides(change) else [],
                attempt=visit.attempt,
            )

    async def _invitee(self, request: PortalInvitePerson) -> Person:
        roster = Roster.of(self._hubs)
        if not request.new_person:
            return await self._hubs.in_thread(lambda: roster.find(request.person))
        first = self._hubs.node.machine.tunnels.grants.table.records.get(
            hash_of(request.new_secret)
        )
        if first:  # A repeat must not add a further namesake.
            return await self._hubs.in_thread(lambda: roster.named(first.holder))
        if request.is_namesake:
            return await self._hubs.in_thread(lambda: roster.new_guest(*_typed_names(request)))
        person, alike = self._new_guest(request, await known_people(self._hubs))
        if alike:
            raise namesakes.is_in_doubt(person.name, alike, self._hubs.now())
        return person

    @performs(guests.PortalInviteMany)
    async def portal_invite_many(self, request: guests.PortalInviteMany) -> guests.InvitedMany:
        async with self._gate.visit(request, admin=True) as visit:
            secrets = [each.new_secret or new_secret() for each in request.guests]
            answer = visit.attempt.first_answer(guests.InvitedMany)
            answer = answer or await self._invite_many(visit, request, secrets)
            # The state remembers the answer, and must not have the secrets.
            for result, secret in zip(answer.results, secrets, strict=True):
                if (
                    result.is_invited
                    and hash_of(secret) in visit.rules.tunnels.grants.table.records
                ):
                    result.url = visit.portal.url + grants.INVITATION_PATH + secret
            return answer

    async def _invite_many(
        self, visit: Visit, request: guests.PortalInviteMany, secrets: list[str]
    ) -> guests.InvitedMany:
        """The preview has the gains of the rows in doubt too, since these may be ticked."""
        known = await known_people(self._hubs)
        rows = [await self._row(visit, request, each, known) for each in request.guests]
        results = [result for result, _ in rows]
        changes = {at: change for at, (_, change) in enumerate(rows) if change}
        steps, warnings = await self._steps(visit, request, changes, secrets)
        plan = await Plan.of(self._hubs, [step for both in steps.values() for step in both])
        promised = [(each.problem, each.alike, each.replaces_link) for each in results]
        gains = [each.openings for each in plan.regroupings if each.openings]
        valid_ms = request.valid.ms if request.valid else INVITATION_MS
        preview = guests.InvitedMany(
            results=results,
            digest=sha256(json.encode((promised, gains))).hexdigest(),
            expires_at=self._grants.instant(self._hubs.now() + valid_ms),
            regroupings=plan.regroupings_in(visit.grant.service),
            warnings=warnings,
        )
        if request.confirmed != preview.digest and not visit.attempt.is_repeat:
            return preview
        chosen = [at for at in steps if request.guests[at].is_namesake or not results[at].alike]
        for at in chosen:
            results[at].is_invited = True
        plan = await Plan.of(self._hubs, [step for at in chosen for step in steps[at]])
        regroupings = plan.regroupings_in(visit.grant.service)
        answer = replace(preview, changed=True, regroupings=regroupings)
        answer = await visit.attempt.commit(plan, answer)
        await self._hubs.sync_all()
        return answer

    async def _row(
        self, visit: Visit, many: guests.PortalInviteMany, guest: guests.Guest, known: KnownPeople
    ) -> tuple[guests.GuestResult, ChangePerson | None]:
        """Check a row like a single invitation. Return no change if it has a problem."""
        request = PortalInvitePerson(
            name=guest.name,
            new_person=guest.name,
            person_name=guest.person_name,
            person_group=guest.group,
            person_expires=many.person_expires,
            secret=many.secret,
        )
        try:
            person, alike = self._new_guest(request, known)
            change = await self._checked_change(visit, request, person)
        except (Conflict, InvalidArgument, Permission) as error:
            return guests.GuestResult(problem=error.message), None
        known.add(person)
        now = self._hubs.now()
        opened = visit.rules.tunnels.grants.invitations(visit.grant.service, now)
        result = guests.GuestResult(
            alike=tuple([namesakes.described(each, now) for each in alike[:MAX_LISTED_KEYS]]),
            replaces_link=any(each.name == as_stored(guest.name) for each in opened),
        )
        return result, change

    async def _steps(
        self,
        visit: Visit,
        request: guests.PortalInviteMany,
        changes: dict[int, ChangePerson],
        secrets: list[str],
    ) -> tuple[dict[int, tuple[Step, Step]], tuple[str, ...]]:
        """Return the steps for each of these rows, and the warnings about all their links."""
        if not changes:
            return {}, ()
        names = {at: as_stored(request.guests[at].name) for at in changes}
        first, *others = names.values()
        asked = grants.TunnelInvite(first, request.valid)
        pattern, warnings = await self._grants.prepare_invitation(asked, "", beside=others)
        steps: dict[int, tuple[Step, Step]] = {}
        for at, change in changes.items():
            invitation = replace(
                pattern,
                hash=hash_of(secrets[at]),
                name=names[at],
                invitee=change.identity,
            )
            steps[at] = change, self._grants.inviting(invitation, request.valid, visit.grant.hash)
        return steps, warnings

    def _new_guest(
        self, request: PortalInvitePerson, known: KnownPeople
    ) -> tuple[Person, list[Person]]:
        """Return the guest, and the known people who may be the same human.

        A new guest must not get the group or the devices of a stranger with the same name. A guest
        who is only invited so far can be entered again, for example to correct their group, unless
        somebody else has or had that name too.
        """
        subject, name = _typed_names(request)
        identity = Identity.local(subject)
        same, alike = known.match(subject, name)
        if same is None:
            return Person(identity.issuer, subject, name), alike
        tunnels = self._hubs.node.machine.tunnels
        now = self._hubs.now()
        is_only_invited = rule.standing(same, now) == "active" and not People(tunnels).devices(
            identity
        )
        inherits_group = same.group and not request.person_group
        has_namesake = any(each.identity != identity for each in known.called(subject))
        if same.identity != identity or has_namesake or inherits_group or not is_only_invited:
            raise namesakes.is_known(name, same, now)
        stored = tunnels.person(identity)
        return same if stored.name and not stored.is_forgotten else replace(same, name=name), []

    async def _checked_change(
        self, visit: Visit, request: PortalInvitePerson, person: Person
    ) -> ChangePerson:
        """Return what the request decides about the person. Refuse a link that could not work."""
        check("bad_name", validation.check_name, as_stored(request.name))
        check_settings("", request.person_group)
        check("bad_device_group", validation.check_owner_and_group, "", as_stored(request.group))
        change = ChangePerson(
            person.identity,
            person.name,
            group=as_stored(request.person_group),
            lifetime_ms=duration_ms("expires", request.person_expires),
            unset=tuple(sorted(set(request.person_unset))),
            by=visit.grant.hash,
        )
        if _decides(change):
            self._people.require_changeable(visit, person)
        afterwards = changed(person, change, self._hubs.now())
        if rule.standing(afterwards, self._hubs.now()) != "active":
            raise refusal("suspended")
        self._grants.require_group(afterwards)
        tunnels = self._hubs.node.machine.tunnels
        if not People(tunnels).has_room(person.identity):
            raise refusal("no_room")
        await self._require_free_name(visit, as_stored(request.name), person)
        invitation = Grant(
            hash="",
            kind=GrantKind.INVITATION,
            service=visit.grant.service,
            name=as_stored(request.name),
            group=as_stored(request.group),
            lifetime_ms=duration_ms("expires", request.expires),
            invitee=person.identity,
        )
        comparison.require_stated_terms(invitation, afterwards, tunnels, self._hubs.now())
        return change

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


def _typed_names(request: PortalInvitePerson) -> tuple[str, str]:
    """Return the subject and the name of a new guest."""
    subject = composed(request.new_person)
    name = composed(request.person_name) or subject
    check("bad_owner", validation.check_person, subject, name)
    check_settings(name, "")
    return subject, name


def _decides(change: ChangePerson) -> bool:
    return bool(change.group or change.lifetime_ms or change.unset)
