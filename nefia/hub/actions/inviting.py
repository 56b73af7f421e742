"""The actions with which the help desk invites one person or a list, and says what binds them."""

from collections.abc import Container
from functools import partial
from hashlib import sha256

from attrs import field, frozen
from msgspec import json
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.hub import grants, guests, subjects
from nefia.api.hub.people import PortalInvitePerson
from nefia.api.hub.portal import Reason, refusal
from nefia.base.errors import Conflict, InvalidArgument, Permission
from nefia.base.text import MAX_LISTED_KEYS, MAX_PEER_NAME_CHARACTERS
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.grants import INVITATION_MS, hash_of, new_secret, other_names
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.together import Plan
from nefia.hub.actions.visit import Visit, check, check_settings
from nefia.hub.peers.peer_settings import duration_ms
from nefia.hub.peers.person_names import typed_subject
from nefia.hub.people import comparison, namesakes
from nefia.hub.people.listing import Roster, known_people
from nefia.hub.people.namesakes import KnownPeople
from nefia.state.commands import ChangePerson, Step
from nefia.state.records import Grant, GrantKind, Identity, Person
from nefia.state.tunnels import rule, validation
from nefia.state.tunnels.people import People, changed


@frozen
class _EarlierRows:
    """What the rows of a list have taken so far."""

    people: KnownPeople
    """Everybody, with the guests of those rows."""
    identities: set[Identity] = field(factory=set)
    devices: set[str] = field(factory=set)

    def add(self, person: Person, device: str) -> None:
        self.people.add(person)
        self.identities.add(person.identity)
        self.devices.add(device)


class Inviting:
    def __init__(self, gate: Gate, people: PersonAdmin) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._people = people

    @performs(PortalInvitePerson)
    async def portal_invite_person(self, request: PortalInvitePerson) -> grants.Invited:
        async with self._gate.visit(request, admin=True) as visit:
            person = await self._invitee(visit, request)
            change = await self._checked_change(visit, request, person)
            await self._free_name(visit, as_stored(request.name), person)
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

    async def _invitee(self, visit: Visit, request: PortalInvitePerson) -> Person:
        """A new person is never a known one, except in the repeat of the request that made them."""
        roster = Roster.of(self._hubs)
        if not request.new_person:
            return await self._hubs.in_thread(lambda: roster.find(request.person))
        if first := visit.rules.tunnels.grants.table.records.get(hash_of(request.new_secret)):
            return await self._hubs.in_thread(lambda: roster.named(first.holder))
        if visit.attempt.is_repeat:
            raise refusal("bad_link")  # The link that it has made has ended since.
        subject, name = _typed_names(request)
        if not request.is_namesake:
            same, alike = (await known_people(self._hubs)).match(subject, name)
            if same:
                raise namesakes.is_known(name, same, roster.now)
            if alike:
                raise namesakes.is_in_doubt(name, alike, roster.now)
        return await self._hubs.in_thread(lambda: roster.new_guest(subject, name))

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
        earlier = _EarlierRows(await known_people(self._hubs))
        rows = [await self._row(visit, request, each, earlier) for each in request.guests]
        results = [result for result, _ in rows]
        changes = {at: change for at, (_, change) in enumerate(rows) if change}
        names = {at: results[at].device for at in changes}
        steps, warnings = await self._steps(visit, request, changes, names, secrets)
        plan = await Plan.of(self._hubs, [step for both in steps.values() for step in both])
        gains = [each.openings for each in plan.regroupings if each.openings]
        valid_ms = request.valid.ms if request.valid else INVITATION_MS
        preview = guests.InvitedMany(
            results=results,
            digest=sha256(json.encode(([*map(_promise_of, results)], gains))).hexdigest(),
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
        self,
        visit: Visit,
        many: guests.PortalInviteMany,
        guest: guests.Guest,
        earlier: _EarlierRows,
    ) -> tuple[guests.GuestResult, ChangePerson | None]:
        """Check a row like a single invitation. Return no change if it has a problem."""
        request = PortalInvitePerson(
            name=guest.name,
            new_person=guest.subject or guest.name,
            person_name=guest.person_name,
            person_group=guest.group,
            person_expires=many.person_expires,
            secret=many.secret,
        )
        roster = Roster.of(self._hubs)
        wanted = as_stored(guest.name)
        try:
            subject, name = _typed_names(request)
            known, alike = self._whom_a_row_means(request, earlier.people)
            person = known or await self._hubs.in_thread(
                partial(roster.new_guest, subject, name, beside=earlier.identities)
            )
            if person.identity in earlier.identities:
                raise Conflict("this person is in the list twice")
            change = await self._checked_change(visit, request, person)
            # A namesake, or another address with the same beginning, has the same device name.
            is_cut = len(wanted) == MAX_PEER_NAME_CHARACTERS
            may_differ = bool(alike) or is_cut or wanted in earlier.devices
            device = await self._free_name(
                visit, wanted, person, beside=earlier.devices, may_differ=may_differ
            )
        except (Conflict, InvalidArgument, Permission) as error:
            return guests.GuestResult(problem=error.message), None
        earlier.add(person, device)
        opened = visit.rules.tunnels.grants.invitations(visit.grant.service, roster.now)
        result = guests.GuestResult(
            device=device,
            person=person.id,
            known=roster.shown(known, devices=0) if known else None,
            alike=tuple([namesakes.described(it, roster.now) for it in alike[:MAX_LISTED_KEYS]]),
            replaces_link=any(each.name == device for each in opened),
        )
        return result, change

    async def _steps(
        self,
        visit: Visit,
        request: guests.PortalInviteMany,
        changes: dict[int, ChangePerson],
        names: dict[int, str],
        secrets: list[str],
    ) -> tuple[dict[int, tuple[Step, Step]], tuple[str, ...]]:
        """Return the steps for each of these rows, and the warnings about all their links."""
        if not changes:
            return {}, ()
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

    def _whom_a_row_means(
        self, request: PortalInvitePerson, people: KnownPeople
    ) -> tuple[Person | None, list[Person]]:
        """Return the known guest whom a row selects, or else the people whom it may mean.

        Only a whole address selects, and only a guest without devices, for example to correct their
        group. A name may be a stranger's too, who must not share that guest's group.
        """
        subject, name = _typed_names(request)
        same, alike = people.match(subject, name)
        if same is None:
            return None, alike
        now = self._hubs.now()
        if rule.standing(same, now) != "active":
            raise namesakes.is_known(name, same, now)
        address = typed_subject(same.identity)
        if not (subjects.is_address(subject) and guests.is_whole_address(address)):
            return None, [same]
        has_devices = People(self._hubs.node.machine.tunnels).devices(same.identity)
        inherits_group = same.group and not request.person_group
        has_namesake = any(each.identity != same.identity for each in people.called(subject))
        is_other_address = address.casefold() != subject.casefold()
        if is_other_address or has_namesake or inherits_group or has_devices:
            raise namesakes.is_known(name, same, now)
        has_name = self._hubs.node.machine.tunnels.person(same.identity).name
        return same if has_name else replace(same, name=name), []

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

    async def _free_name(
        self,
        visit: Visit,
        name: str,
        person: Person,
        *,
        beside: Container[str] = (),
        may_differ: bool = False,
    ) -> str:
        """Return `name`, unless a peer, another link or a row `beside` this one has it.

        A free name is then returned if it `may_differ`, and otherwise proposed in the refusal. Only
        the person's own invitation may have the name, since a second one for a name ends the first.
        """
        opened = visit.rules.tunnels.grants.invitations(visit.grant.service, self._hubs.now())
        of_others = {it.name for it in opened if it.replaces or it.invitee != person.identity}

        def objection(wanted: str) -> Reason | None:
            if visit.directory.has_name(wanted):
                return "name_taken"
            return "name_invited" if wanted in of_others or wanted in beside else None

        def look() -> str:
            reason = objection(name)
            if reason is None:
                return name
            free = next((each for each in other_names(name, person) if not objection(each)), "")
            if free and may_differ:
                return free
            error = refusal(reason)
            error.details["free_name"] = free
            raise error

        return await self._hubs.in_thread(look)


def _promise_of(result: guests.GuestResult) -> object:
    """Return what the preview says of a row. If that changes, the administrator is asked again."""
    known = result.known
    # The instant of a last day varies by milliseconds from node to node.
    settings = known and (known.group, (known.expires_at or "")[: len("2030-12-31T23")])
    return (
        result.problem,
        result.alike,
        result.replaces_link,
        result.device,
        result.person,
        settings,
    )


def _typed_names(request: PortalInvitePerson) -> tuple[str, str]:
    """Return the subject and the name of a new guest."""
    subject = composed(request.new_person)
    name = composed(request.person_name) or subject
    check("bad_owner", validation.check_person, subject, name)
    check_settings(name, "")
    return subject, name


def _decides(change: ChangePerson) -> bool:
    return bool(change.group or change.lifetime_ms or change.unset)
