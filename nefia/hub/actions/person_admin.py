"""The actions on people. The portal's administrators share them, within limits.

An *operator* calls the `person_*` actions on the admin socket. A *visitor* is an administrator who
calls the `portal_*` actions. A visitor's command names their sign-in in `by`.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeAlias

from attrs import evolve
from msgspec import Struct
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import PersonChanged
from nefia.api.hub import losses
from nefia.api.hub import people as api
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.portal import refusal
from nefia.api.hub.subjects import is_address
from nefia.api.losses import require_accepted
from nefia.base.errors import Conflict, InvalidArgument, InvalidConfiguration, NefiaError
from nefia.base.text import listed
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.together import Attempt, Plan, commit_with_history, unless_denied
from nefia.hub.actions.visit import Visit, check_settings
from nefia.hub.dns.settings import lost_upstreams
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.peers.peer_settings import duration_ms
from nefia.hub.people import namesakes
from nefia.hub.people.left_behind import restricted
from nefia.hub.people.listing import Roster, find_person, known_people
from nefia.state.commands import ChangePerson, MovePerson
from nefia.state.records import GrantKind, Identity, PeerState, Person, TunnelPeer
from nefia.state.tunnels import group_sources, rule
from nefia.state.tunnels.moves import move_person
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People
from nefia.state.tunnels.together import excerpt

OperatorAsked: TypeAlias = (
    api.PersonSet
    | api.PersonSuspend
    | api.PersonResume
    | api.PersonRemove
    | api.PersonRename
    | api.PersonDelete
)
VisitorAsked: TypeAlias = api.PortalOnPerson | api.PortalSetPerson | api.PortalRenamePerson


class _Effects(Struct, frozen=True):
    """The part of an answer that a repeat could not work out again."""

    identity: Identity
    name: str
    changed: bool
    existed: bool = False
    regrouped: tuple[str, ...] = ()
    regroupings: Regroupings = ()
    ended_invitations: tuple[str, ...] = ()


class PersonAdmin:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._grants = gate.grants
        self._node = gate.hubs.node

    @performs(api.PersonList)
    async def person_list(self, request: api.PersonList) -> api.PersonPage:
        await self._hubs.context.machine(request)
        return await self._page(request)

    @performs(api.PersonShow)
    async def person_show(self, request: api.PersonShow) -> api.PersonDetail:
        await self._hubs.context.machine(request)
        return await self._detail(await find_person(self._hubs, request.who))

    @performs(api.PersonAdd)
    async def person_add(self, request: api.PersonAdd) -> api.PersonDetail:
        await self._node.replica.read()
        account = None
        if request.subject:
            if (openid := self._grants.portal()[0].openid) is None:
                hint = "leave out the subject, or add openid to the portal"
                raise InvalidConfiguration("the portal has no provider", hint=hint)
            account = Identity(openid.issuer, request.subject)
        return await self._add(request, account, Attempt.of(self._hubs, request), by="")

    @performs(api.PersonSet)
    async def person_set(self, request: api.PersonSet) -> api.PersonDetail:
        return await self._for_operator(request, **_settings(request))

    @performs(api.PersonSuspend)
    async def person_suspend(self, request: api.PersonSuspend) -> api.PersonDetail:
        return await self._for_operator(request, is_suspended=True)

    @performs(api.PersonResume)
    async def person_resume(self, request: api.PersonResume) -> api.PersonDetail:
        return await self._for_operator(request, is_suspended=False)

    @performs(api.PersonRemove)
    async def person_remove(self, request: api.PersonRemove) -> api.PersonDetail:
        return await self._for_operator(request, is_suspended=True, removes_devices=True)

    @performs(api.PersonRename)
    async def person_rename(self, request: api.PersonRename) -> api.PersonDetail:
        return await self._for_operator(request, new_name=composed(request.name))

    @performs(api.PersonDelete)
    async def person_delete(self, request: api.PersonDelete) -> api.PersonDetail:
        return await self._for_operator(request, deletes=True)

    @performs(api.PersonMerge)
    async def person_merge(self, request: api.PersonMerge) -> api.PersonDetail:
        hubs = self._hubs
        machine = await self._node.replica.read()
        into = await find_person(hubs, request.into)
        effects = _Effects(into.identity, into.name, changed=True)
        if machine.remembers(request.request_id) and not request.dry_run:
            return await self._answer(effects)  # The guest is gone.
        guest = await find_person(hubs, request.who)
        if guest == into or not guest.identity.is_local:
            raise InvalidArgument(
                "only a guest can be merged, and only into somebody else",
                hint="name the guest first; for two accounts of staff, use nefia person move",
            )
        command = MovePerson(guest.identity, into.identity, guest.name)
        trial = excerpt(machine.tunnels, [guest.identity, into.identity], ())
        unless_denied(move_person(trial, command, hubs.now()))
        if request.dry_run:
            return await self._detail(trial.person(into.identity), trial)
        merged = PersonChanged(
            guest.name, guest.id, "changed", (f"id: {into.id}", f"name: {into.name}")
        )
        await commit_with_history(hubs, [command], [merged], request.request_id)
        return await self._answer(effects)

    @performs(api.PortalPeople)
    async def portal_people(self, request: api.PortalPeople) -> api.PersonPage:
        async with self._gate.visit(request, admin=True):
            return await self._page(request)

    @performs(api.PortalPerson)
    async def portal_person(self, request: api.PortalPerson) -> api.PersonDetail:
        async with self._gate.visit(request, admin=True) as visit:
            person = await find_person(self._hubs, request.who)
            return await _within(visit, await self._detail(person))

    @performs(api.PortalAddPerson)
    async def portal_add_person(self, request: api.PortalAddPerson) -> api.PersonDetail:
        async with self._gate.visit(request, admin=True) as visit:
            added = await self._add(request, None, visit.attempt, visit.grant.hash)
            return await _within(visit, added)

    @performs(api.PortalSetPerson)
    async def portal_set_person(self, request: api.PortalSetPerson) -> api.PersonDetail:
        check_settings("", request.group)
        return await self._for_visitor(request, **_settings(request))

    @performs(api.PortalSuspendPerson)
    async def portal_suspend_person(self, request: api.PortalSuspendPerson) -> api.PersonDetail:
        return await self._for_visitor(request, is_suspended=True)

    @performs(api.PortalResumePerson)
    async def portal_resume_person(self, request: api.PortalResumePerson) -> api.PersonDetail:
        return await self._for_visitor(request, is_suspended=False)

    @performs(api.PortalRemovePerson)
    async def portal_remove_person(self, request: api.PortalRemovePerson) -> api.PersonDetail:
        return await self._for_visitor(request, is_suspended=True, removes_devices=True)

    @performs(api.PortalRenamePerson)
    async def portal_rename_person(self, request: api.PortalRenamePerson) -> api.PersonDetail:
        return await self._for_visitor(request, new_name=composed(request.name))

    @performs(api.PortalDeletePerson)
    async def portal_delete_person(self, request: api.PortalDeletePerson) -> api.PersonDetail:
        return await self._for_visitor(request, deletes=True)

    async def _add(
        self,
        request: api.PersonAdd | api.PortalAddPerson,
        account: Identity | None,
        attempt: Attempt,
        by: str,
    ) -> api.PersonDetail:
        """Add the person with this `account` at the provider, or else a guest."""
        if first := attempt.first_answer(_Effects):
            return await self._answer(first)
        name = composed(request.name)
        roster = Roster.of(self._hubs)
        guest = roster.new_guest if request.is_namesake else roster.guest_for
        identity = account or (await self._hubs.in_thread(lambda: guest(name))).identity
        known = await self._hubs.in_thread(lambda: roster.with_identity(identity))
        if known and known.is_deleted and known.is_suspended:
            raise namesakes.is_known(name, known, roster.now)
        # Two humans may share a name, and a script would go on to give the first one a new group.
        is_by_name = identity.is_local and not is_address(name)
        if known and is_by_name and not attempt.is_repeat:
            raise namesakes.is_known(name, known, roster.now)
        if identity.is_local and not known:
            await self._require_own_name(name, identity, is_namesake=request.is_namesake)
        command = ChangePerson(identity, name, by=by)
        return await self._change(command, attempt, existed=bool(known) and not attempt.is_repeat)

    async def _require_own_name(self, name: str, who: Identity, *, is_namesake: bool) -> None:
        """Refuse a name that stands for another person, or may."""
        if is_namesake:
            return
        same, alike = (await known_people(self._hubs, but=who)).match(name)
        if same:
            raise namesakes.is_known(name, same, self._hubs.now(), for_another="add --namesake")
        if alike:
            hint = "if it is somebody else, add --namesake"
            raise namesakes.is_in_doubt(name, alike, self._hubs.now(), hint)

    async def _for_operator(self, asked: OperatorAsked, **decided: Any) -> api.PersonDetail:
        """`decided` has the fields of a `ChangePerson`."""
        await self._node.replica.read()
        attempt = Attempt.of(self._hubs, asked)
        if first := self._first_answer(asked, attempt):
            return await self._answer(first)
        person = await find_person(self._hubs, asked.who)
        command = ChangePerson(person.identity, person.name, **decided)
        return await self._decide(asked, command, attempt)

    async def _for_visitor(self, asked: VisitorAsked, **decided: Any) -> api.PersonDetail:
        async with self._gate.visit(asked, admin=True) as visit:
            grant = visit.grant
            if first := self._first_answer(asked, visit.attempt):
                return await _within(visit, await self._answer(first))
            person = await find_person(self._hubs, asked.who)
            # A suspension opens nothing and destroys nothing, so it may reach locked peers too.
            is_suspension = isinstance(asked, api.PortalSuspendPerson)
            if not is_suspension or person.identity == grant.holder:
                self.require_changeable(visit, person)
            command = ChangePerson(person.identity, person.name, by=grant.hash, **decided)
            return await _within(visit, await self._decide(asked, command, visit.attempt))

    def _first_answer(self, asked: api.Who, attempt: Attempt) -> _Effects | None:
        """A repeat may not find the person, who has another name by now or is deleted."""
        return None if _is_dry_run(asked) else attempt.first_answer(_Effects)

    async def _decide(
        self, asked: api.Who, command: ChangePerson, attempt: Attempt
    ) -> api.PersonDetail:
        if command.deletes:
            self._require_present_issuer(command)
        if isinstance(asked, api.PersonDelete):  # The portal's form is bound to what it has shown.
            detail = await self._detail(await find_person(self._hubs, command.identity.id))
            require_accepted(losses.of_deletion(detail), asked.accept)
        if isinstance(asked, api.NewName) and command.new_name != command.name:
            who = command.identity
            await self._require_own_name(command.new_name, who, is_namesake=asked.is_namesake)
            if not asked.keep_key:
                self._require_same_guest(command)
        if not _is_dry_run(asked):
            return await self._change(command, attempt)
        plan = await Plan.of(self._hubs, [command])
        if command.removes_devices:
            return await self._try_removal(plan.after.person(command.identity))
        return replace(
            await self._detail(plan.after.person(command.identity), plan.after),
            warnings=self._dropped_groups(command.identity, plan.after),
            regrouped=self._regrouped(command.identity, plan.after),
            regroupings=plan.regroupings,
        )

    async def _try_removal(self, suspended: Person) -> api.PersonDetail:
        """Return the answer to a dry run, with the devices that the person still has."""
        warnings: list[str] = []
        for device in self._people.devices(suspended.identity):
            with suppress(NefiaError):  # Its tunnel may be gone.
                _, directory = await self._hubs.find(device.service)
                peer = directory.of_record(device)
                removed = evolve(peer, state=PeerState.REMOVED)
                warnings += lost_upstreams(directory.dns, peer, removed)
        return replace(await self._detail(suspended), warnings=tuple(warnings))

    def _require_same_guest(self, renaming: ChangePerson) -> None:
        """Only a name identifies a guest, so a renaming can turn one guest into the next."""
        who = renaming.identity
        if not who.is_local:
            return
        invited = [each.name for each in self._people.invitations(who, self._hubs.now())]
        if devices := [each.name for each in self._people.devices(who)] + sorted(invited):
            raise Conflict(
                f"{renaming.name} may have a copy of the file of {listed(devices)}, which a new "
                "name does not end",
                changed=False,
                hint="for the same human, add --keep-key; otherwise hand the device on with nefia "
                "person assign WHO DEVICE --end-key",
                reason="other_hands",
            )

    def _require_present_issuer(self, command: ChangePerson) -> None:
        """A deleted person stays suspended, and at a former issuer that keeps all newcomers out."""
        portal = self._grants.configured()
        who = command.identity
        if who.is_local or not (portal and portal.openid) or who.issuer == portal.openid.issuer:
            return
        if who not in restricted(self._node.machine.tunnels.people.records):
            raise Conflict(
                f"{command.name} belongs to a former issuer",
                hint="merge them into their present identity with nefia person move",
            )

    def require_changeable(self, visit: Visit, person: Person) -> None:
        """Refuse a change that an administrator must not make in the portal."""
        if person.identity == visit.grant.holder:
            raise refusal("not_allowed")  # Nobody lifts their own limits.
        for peer in self._people.devices(person.identity):
            if peer.service != visit.grant.service:
                raise refusal("shared")
            if reason := visit.lock_of(visit.directory.of_record(peer)):
                raise refusal(reason)

    @property
    def _people(self) -> People:
        return People(self._node.machine.tunnels)

    async def _change(
        self, command: ChangePerson, attempt: Attempt, *, existed: bool = False
    ) -> api.PersonDetail:
        who = command.identity
        old_devices = self._people.devices(who)
        registries = {name: it.store.registry() for name, it in self._hubs.tunnels().items()}
        plan = await Plan.of(self._hubs, [command])
        regrouped = self._regrouped(who, plan.after)
        ended = tuple(self._invitations(who)) if command.is_suspended or command.deletes else ()
        effects = _Effects(
            who, command.name, bool(plan.events), existed, regrouped, plan.regroupings, ended
        )
        dropped = self._dropped_groups(who, plan.after)
        detail = await self._answer(await attempt.commit(plan, effects))
        return replace(
            detail, warnings=dropped + await self._lost_upstreams(old_devices, registries)
        )

    def _dropped_groups(self, who: Identity, after: Tunnels) -> tuple[str, ...]:
        """Say which devices lose a group of their own, which an older release has stored."""
        said = []
        for peer in People(after).devices(who):
            place = peer.service, peer.public_key
            own_group = group_sources.own_group(self._people.tunnels.profiles.of(*place))
            if own_group and not group_sources.own_group(after.profiles.of(*place)):
                said.append(f"The group {own_group} that {peer.name} has of its own is deleted.")
        return tuple(said)

    async def _answer(self, effects: _Effects) -> api.PersonDetail:
        """Bring the hubs up to date, and describe the person as they are now."""
        in_effect = await self._hubs.sync_all()
        person = self._people.tunnels.person(effects.identity)
        detail = await self._detail(person)
        if person.is_forgotten and not detail.devices:
            detail.person = replace(detail.person, name=effects.name, state="deleted")
        return replace(
            detail,
            changed=effects.changed,
            in_effect=in_effect,
            existed=effects.existed,
            regrouped=effects.regrouped,
            regroupings=effects.regroupings,
            ended_invitations=effects.ended_invitations,
        )

    def _invitations(self, who: Identity) -> list[str]:
        """Return the names in the open invitations to and by a person."""
        grants = self._people.grants(who, self._hubs.now())
        return sorted(each.name for each in grants if each.kind is GrantKind.INVITATION)

    def _regrouped(self, who: Identity, after: Tunnels) -> tuple[str, ...]:
        """Return the names of the person's devices that get another group."""
        old = self._groups_of_devices(who, self._people)
        new = self._groups_of_devices(who, People(after))
        return tuple([peer.name for peer, group in new.items() if old.get(peer, group) != group])

    async def _lost_upstreams(
        self, devices: Sequence[TunnelPeer], registries: Mapping[str, PeerRegistry]
    ) -> tuple[str, ...]:
        """The arguments are from before the change. `registries` has one for each tunnel."""
        warnings: list[str] = []
        for old in devices:
            registry = registries.get(old.service)
            if registry is None or old.service not in registry.dns:
                continue
            with suppress(NefiaError):  # The change is made, and its answer must not be lost.
                _, after = await self._hubs.find(old.service)
                before = evolve(after, registry=registry)
                new = after.registry.peers.get((old.service, old.public_key), old)
                warnings += lost_upstreams(after.dns, before.of_record(old), after.of_record(new))
        return tuple(warnings)

    def _groups_of_devices(self, who: Identity, people: People) -> dict[TunnelPeer, str]:
        roster = Roster.of(self._hubs)
        person = people.tunnels.person(who)
        return {
            it: self._device(it, person, people, roster).group or "" for it in people.devices(who)
        }

    async def _page(self, asked: api.PersonFilter) -> api.PersonPage:
        roster = Roster.of(self._hubs)
        return await self._hubs.in_thread(lambda: roster.page(asked))

    async def _detail(self, person: Person, trial: Tunnels | None = None) -> api.PersonDetail:
        """`trial` has the person's devices as a dry run would leave them."""
        roster = Roster.of(self._hubs)
        who = person.identity
        people = People(trial) if trial else self._people
        devices = [self._device(each, person, people, roster) for each in people.devices(who)]
        grants = self._people.grants(who, roster.now)
        admitted = await self._hubs.in_thread(lambda: roster.admitted_by(who))
        left_open = []
        if person.is_suspended:
            disabled = self._node.machine.tunnels.disabled.records
            left_open = await self._hubs.in_thread(lambda: roster.labelled(disabled))
        first_admitted = admitted[: api.MAX_LISTED_NAMES]
        first_left_open = left_open[: api.MAX_LISTED_NAMES]
        return api.PersonDetail(
            person=roster.shown(person, len(devices)),
            devices=devices,
            sign_ins=sum(each.kind in (GrantKind.LINK, GrantKind.SIGN_IN) for each in grants),
            invitations=self._invitations(who),
            passkeys=len(self._people.passkeys(who)),
            admitted=[each.name for each in first_admitted],
            admitted_keys=tuple([each.public_key for each in first_admitted]),
            admitted_count=len(admitted),
            left_open=tuple([each.name for each in first_left_open]),
            left_open_keys=tuple([each.public_key for each in first_left_open]),
        )

    def _device(
        self, peer: TunnelPeer, person: Person, people: People, roster: Roster
    ) -> api.PersonDevice:
        """`person` is the device's. Both may be as a dry run would leave them in `people`."""
        tunnels = self._node.machine.tunnels
        key = peer.public_key
        profile = people.tunnels.profiles.of(peer.service, key)
        terms = rule.terms(peer, profile, {(person.issuer, person.subject): person}, roster.now)
        access = tunnels.access.table.records.get(peer.service)
        return api.PersonDevice(
            service=peer.service,
            name=peer.name,
            public_key=key,
            state=(PeerState.DISABLED if key in tunnels.disabled.records else terms.state).value,
            group=terms.group or None,
            group_from=terms.group_from,
            expires_at=roster.instant(terms.expires_ms),
            may_reach=access.may_reach(terms.group) if access else None,
            own_group=group_sources.own_group(profile) or None,
            needs_file=is_placeholder(key),
        )


def _settings(asked: api.PersonSettings) -> dict[str, Any]:
    return {
        "group": as_stored(asked.group),
        "lifetime_ms": duration_ms("expires", asked.expires),
        "device_limit": asked.device_limit,
        "unset": tuple(sorted(set(asked.unset))),
    }


def _is_dry_run(asked: api.Who) -> bool:
    return isinstance(asked, api.PersonSettings | api.PersonRemove) and asked.dry_run


async def _within(visit: Visit, detail: api.PersonDetail) -> api.PersonDetail:
    """The portal sees the peers of its own tunnel only."""
    service = visit.grant.service
    devices = [each for each in detail.devices if each.service == service]
    cut = replace(
        detail,
        devices=devices,
        regroupings=tuple([each for each in detail.regroupings if each.service == service]),
    )
    if devices != detail.devices:
        cut.warnings = ()  # These sentences may name any of the person's devices.
    if detail.left_open or detail.admitted:
        here = await visit.hubs.in_thread(lambda: visit.directory.records)
        cut.admitted_keys = tuple([key for key in detail.admitted_keys if key in here])
        cut.admitted = [here[key].name for key in cut.admitted_keys]
        cut.left_open_keys = tuple([key for key in detail.left_open_keys if key in here])
        cut.left_open = tuple([here[key].name for key in cut.left_open_keys])
        cut.is_left_open_elsewhere = cut.left_open != detail.left_open
    return cut
