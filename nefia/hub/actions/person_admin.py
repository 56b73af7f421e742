"""The actions on people. The portal's administrators share them, within limits.

An *operator* calls the `person_*` actions on the admin socket. A *visitor* is an administrator who
calls the `portal_*` actions. A visitor's command names their sign-in in `by`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Literal, TypeAlias

from attrs import evolve
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import PersonChanged, new_settings
from nefia.api.hub import people as api
from nefia.api.hub.portal import refusal
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.regrouping import GroupChange
from nefia.hub.actions.visit import Visit, check_settings
from nefia.hub.dns.settings import lost_upstreams
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.lost_keys import is_placeholder
from nefia.hub.peers.peer_settings import duration_ms
from nefia.hub.people.listing import Roster, find_person
from nefia.state.commands import ChangePerson
from nefia.state.records import GrantKind, Identity, PeerState, Person, TunnelPeer, unless_refused
from nefia.state.tunnels import group_sources, rule
from nefia.state.tunnels.people import People

Verb: TypeAlias = Literal["added", "changed", "suspended", "resumed", "removed"]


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
        name = composed(request.name)
        identity = Identity.local(name)
        if request.subject:
            if (openid := self._grants.portal()[0].openid) is None:
                hint = "leave out the subject, or add openid to the portal"
                raise InvalidConfiguration("the portal has no provider", hint=hint)
            identity = Identity(openid.issuer, request.subject)
        return await self._add(ChangePerson(identity, name), request.request_id)

    @performs(api.PersonSet)
    async def person_set(self, request: api.PersonSet) -> api.PersonDetail:
        return await self._for_operator(request, "changed", request.request_id)

    @performs(api.PersonSuspend)
    async def person_suspend(self, request: api.PersonSuspend) -> api.PersonDetail:
        return await self._for_operator(request, "suspended", request.request_id)

    @performs(api.PersonResume)
    async def person_resume(self, request: api.PersonResume) -> api.PersonDetail:
        return await self._for_operator(request, "resumed", request.request_id)

    @performs(api.PersonRemove)
    async def person_remove(self, request: api.PersonRemove) -> api.PersonDetail:
        return await self._for_operator(request, "removed", request.request_id)

    @performs(api.PortalPeople)
    async def portal_people(self, request: api.PortalPeople) -> api.PersonPage:
        async with self._gate.visit(request, admin=True):
            return await self._page(request)

    @performs(api.PortalPerson)
    async def portal_person(self, request: api.PortalPerson) -> api.PersonDetail:
        async with self._gate.visit(request, admin=True) as visit:
            person = await find_person(self._hubs, request.who)
            return _within(visit.grant.service, await self._detail(person))

    @performs(api.PortalAddPerson)
    async def portal_add_person(self, request: api.PortalAddPerson) -> api.PersonDetail:
        async with self._gate.visit(request, admin=True) as visit:
            name = composed(request.name)
            command = ChangePerson(Identity.local(name), name, by=visit.grant.hash)
            return _within(visit.grant.service, await self._add(command))

    @performs(api.PortalSetPerson)
    async def portal_set_person(self, request: api.PortalSetPerson) -> api.PersonDetail:
        check_settings("", request.group)
        return await self._for_visitor(request, "changed")

    @performs(api.PortalSuspendPerson)
    async def portal_suspend_person(self, request: api.PortalSuspendPerson) -> api.PersonDetail:
        return await self._for_visitor(request, "suspended")

    @performs(api.PortalResumePerson)
    async def portal_resume_person(self, request: api.PortalResumePerson) -> api.PersonDetail:
        return await self._for_visitor(request, "resumed")

    @performs(api.PortalRemovePerson)
    async def portal_remove_person(self, request: api.PortalRemovePerson) -> api.PersonDetail:
        return await self._for_visitor(request, "removed")

    async def _add(self, command: ChangePerson, request_id: str = "") -> api.PersonDetail:
        """A person may exist without a record, so `changed` does not tell whether they are new."""
        roster = Roster.of(self._hubs)
        is_retry = self._node.machine.remembers(request_id)
        known = await self._hubs.in_thread(lambda: {each.identity for each in roster.everybody})
        detail = await self.change(command, "added", request_id)
        return replace(detail, existed=command.identity in known and not is_retry)

    async def _for_operator(self, asked: api.Who, verb: Verb, request_id: str) -> api.PersonDetail:
        await self._node.replica.read()
        person = await find_person(self._hubs, asked.who)
        command = _command(person, asked, verb)
        if isinstance(asked, api.PersonSettings) and asked.dry_run:
            return await self._try(command)
        return await self.change(command, verb, request_id)

    async def _for_visitor(
        self, asked: api.PortalOnPerson | api.PortalSetPerson, verb: Verb
    ) -> api.PersonDetail:
        async with self._gate.visit(asked, admin=True) as visit:
            person = await find_person(self._hubs, asked.who)
            grant = visit.grant
            # A suspension opens nothing and destroys nothing, so it may reach locked peers too.
            suspends_another = verb == "suspended" and person.identity != grant.holder
            if not suspends_another:
                self.require_changeable(visit, person)
            command = replace(_command(person, asked, verb), by=grant.hash)
            if isinstance(asked, api.PersonSettings) and asked.dry_run:
                return _within(grant.service, await self._try(command))
            return _within(grant.service, await self.change(command, verb))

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

    async def change(
        self, command: ChangePerson, verb: Verb, request_id: str = ""
    ) -> api.PersonDetail:
        """Commit the command, update the tunnels, and announce a guarded gain."""
        self._hubs.require_people()
        who = command.identity
        old_devices = self._people.devices(who)
        old_groups = self._groups_of_devices(who, self._people)
        registries = {name: it.store.registry() for name, it in self._hubs.tunnels().items()}
        changes_group = bool(command.group) or "group" in command.unset
        is_retry = changes_group and self._node.machine.remembers(request_id)
        change = GroupChange(self._hubs, people=[who], is_retry=is_retry)
        changed = await self.commit(command, verb, request_id)
        regroupings = await change.announce()
        in_effect = await self._hubs.sync_all()
        return replace(
            await self._detail(self._people.tunnels.person(who)),
            changed=changed,
            in_effect=in_effect,
            regrouped=_regrouped(old_groups, self._groups_of_devices(who, self._people)),
            warnings=await self._lost_upstreams(old_devices, registries),
            regroupings=regroupings,
        )

    async def commit(self, command: ChangePerson, verb: Verb, request_id: str = "") -> bool:
        """Return whether the command has changed anything. Only then does the history get it."""
        who = command.identity
        old = self._people.tunnels.person(who)
        old_devices = self._people.devices(who)
        await self._grants.commit(command, request_id)
        new = self._people.tunnels.person(who)
        if new == old and self._people.devices(who) == old_devices:
            return False
        roster = Roster.of(self._hubs)
        was = roster.shown(old, 0)
        now = roster.shown(new, 0)
        settings = new_settings(was, now, "group", "expires_at", "device_limit")
        await self._hubs.record(PersonChanged(new.name, new.id, verb, settings))
        return True

    async def _try(self, command: ChangePerson) -> api.PersonDetail:
        """Return the answer to a dry run."""
        self._hubs.require_people()
        command.check()
        who = command.identity
        change = GroupChange(self._hubs, people=[who])
        trial = People(change.trial())
        unless_refused(trial.change(replace(command, by=""), self._hubs.now()))
        old_groups = self._groups_of_devices(who, self._people)
        return replace(
            await self._detail(trial.tunnels.person(who)),
            regrouped=_regrouped(old_groups, self._groups_of_devices(who, trial)),
            regroupings=await change.effects(trial.tunnels),
        )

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
        return {it: self._device(it, person, roster).group or "" for it in people.devices(who)}

    async def _page(self, asked: api.PersonFilter) -> api.PersonPage:
        roster = Roster.of(self._hubs)
        return await self._hubs.in_thread(lambda: roster.page(asked))

    async def _detail(self, person: Person) -> api.PersonDetail:
        roster = Roster.of(self._hubs)
        who = person.identity
        devices = [self._device(each, person, roster) for each in self._people.devices(who)]
        grants = self._people.grants(who, roster.now)
        admitted = await self._hubs.in_thread(lambda: roster.admitted_by(who))
        same_owner = await self._hubs.in_thread(lambda: roster.with_same_owner(person))
        return api.PersonDetail(
            person=roster.shown(person, len(devices)),
            devices=devices,
            sign_ins=sum(each.kind in (GrantKind.LINK, GrantKind.SIGN_IN) for each in grants),
            invitations=sorted(each.name for each in grants if each.kind is GrantKind.INVITATION),
            admitted=admitted[: api.MAX_LISTED_NAMES],
            admitted_count=len(admitted),
            same_owner=tuple(same_owner[: api.MAX_LISTED_NAMES]),
        )

    def _device(self, peer: TunnelPeer, person: Person, roster: Roster) -> api.PersonDevice:
        """`person` is the device's, and may be as a dry run would leave them."""
        tunnels = self._node.machine.tunnels
        key = peer.public_key
        profile = roster.profiles[peer.service, key]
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


def _command(person: Person, asked: api.Who, verb: Verb) -> ChangePerson:
    """Removing a person suspends them and also removes their devices."""
    command = ChangePerson(person.identity, person.name)
    if not isinstance(asked, api.PersonSettings):
        return replace(command, is_suspended=verb != "resumed", removes_devices=verb == "removed")
    return replace(
        command,
        group=as_stored(asked.group),
        lifetime_ms=duration_ms("expires", asked.expires),
        device_limit=asked.device_limit,
        unset=tuple(sorted(set(asked.unset))),
    )


def _regrouped(old: Mapping[TunnelPeer, str], new: Mapping[TunnelPeer, str]) -> tuple[str, ...]:
    """Return the names of the devices that have another group. The mappings have their groups."""
    return tuple([peer.name for peer, group in new.items() if old.get(peer, group) != group])


def _within(service: str, detail: api.PersonDetail) -> api.PersonDetail:
    """The portal sees the peers of its own tunnel only."""
    return replace(
        detail,
        devices=[each for each in detail.devices if each.service == service],
        regroupings=tuple([each for each in detail.regroupings if each.service == service]),
    )
