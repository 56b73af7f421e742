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
from nefia.api.history import DeviceAssigned, PersonChanged, new_settings
from nefia.api.hub import people as api
from nefia.api.hub.portal import Changed, refusal
from nefia.api.hub.tunnels import PeerResult
from nefia.base.errors import InvalidConfiguration, NefiaError
from nefia.base.feature_levels import SOURCES_LEVEL
from nefia.config.tunnel.peer_names import as_stored, composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.visit import Visit, check_settings
from nefia.hub.dns.settings import lost_upstreams
from nefia.hub.peers.admission import PeerRegistry
from nefia.hub.peers.peer_settings import duration_ms, require_in_cluster
from nefia.hub.people.listing import Roster, find_person
from nefia.state.commands import AssignDevice, ChangePerson
from nefia.state.records import GrantKind, Identity, PeerState, Person, TunnelPeer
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

    @performs(api.PersonAssign)
    async def person_assign(self, request: api.PersonAssign) -> PeerResult:
        return await self._assign(request)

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

    @performs(api.PortalAssign)
    async def portal_assign(self, request: api.PortalAssign) -> Changed:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            visit.require_assignable(peer)
            asked = api.PersonAssign(peer.public_key, visit.grant.service, who=request.who)
            return visit.changed(await self._assign(asked, visit.grant.hash))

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
        return await self.change(_command(person, asked, verb), verb, request_id)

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
        """Commit the command and update the tunnels. The history gets only a real change."""

        def stored() -> tuple[Person, list[TunnelPeer]]:
            people = self._people
            return people.tunnels.person(command.identity), people.devices(command.identity)

        self._hubs.require_people()
        before = stored()
        old_groups = self._groups_of_devices(command.identity)
        _, old_devices = before
        registries = {name: it.store.registry() for name, it in self._hubs.tunnels().items()}
        await self._grants.commit(command, request_id)
        after = stored()
        person, _ = after
        new_groups = self._groups_of_devices(command.identity)
        regrouped = [
            it.name
            for it, group in new_groups.items()
            if it in old_groups and old_groups[it] != group
        ]
        in_effect = await self._hubs.sync_all()
        if after != before:
            roster = Roster.of(self._hubs)
            old_person, _ = before
            was = roster.shown(old_person, 0)
            now = roster.shown(person, 0)
            settings = new_settings(was, now, "group", "expires_at", "device_limit")
            await self._hubs.record(PersonChanged(person.name, person.id, verb, settings))
        return replace(
            await self._detail(person),
            changed=after != before,
            in_effect=in_effect,
            regrouped=tuple(regrouped),
            warnings=await self._lost_upstreams(old_devices, registries),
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

    def _groups_of_devices(self, who: Identity) -> dict[TunnelPeer, str]:
        roster = Roster.of(self._hubs)
        return {it: self._device(it, roster).group or "" for it in self._people.devices(who)}

    async def _assign(self, asked: api.PersonAssign, by: str = "") -> PeerResult:
        """Give a device to a person, or to nobody if `asked.who` is empty."""
        hubs = self._hubs
        tunnel, directory = await hubs.find_as_leader(asked.service)
        hubs.require_people()
        peer = await hubs.in_thread(lambda: require_in_cluster(directory, asked.name))
        identity = (await find_person(hubs, asked.who)).identity if asked.who else None
        service = directory.service
        key = peer.public_key
        copies_nothing = self._node.replica.feature_level >= SOURCES_LEVEL
        command = AssignDevice(service, key, identity, by, copies_nothing)
        await self._grants.commit(command, asked.request_id)
        in_effect = await hubs.sync_all() and not tunnel.is_left_out(key)
        _, after = await hubs.find(service)
        now = after.of_record(after.registry.peers[service, key])
        if changed := now.identity != peer.identity:
            await hubs.record(DeviceAssigned(service, now.name, now.person or "nobody"))
        rules = after.registry.may_reach(service, now.group)
        return PeerResult(hubs.view(tunnel, now), changed, in_effect, may_reach=rules)

    async def _page(self, asked: api.PersonFilter) -> api.PersonPage:
        roster = Roster.of(self._hubs)
        return await self._hubs.in_thread(lambda: roster.page(asked))

    async def _detail(self, person: Person) -> api.PersonDetail:
        roster = Roster.of(self._hubs)
        who = person.identity
        devices = [self._device(each, roster) for each in self._people.devices(who)]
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

    def _device(self, peer: TunnelPeer, roster: Roster) -> api.PersonDevice:
        tunnels = self._node.machine.tunnels
        key = peer.public_key
        profile = roster.profiles[peer.service, key]
        terms = rule.terms(peer, profile, roster.records, roster.now)
        access = tunnels.access.table.records.get(peer.service)
        return api.PersonDevice(
            service=peer.service,
            name=peer.name,
            public_key=key,
            state=(PeerState.DISABLED if key in tunnels.disabled.records else terms.state).value,
            group=terms.group or None,
            group_from=terms.group_from,
            expires_at=roster.instant(terms.expires_ms),
            may_reach=access.shown_for(terms.group) if access else None,
            own_group=group_sources.own_group(profile) or None,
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


def _within(service: str, detail: api.PersonDetail) -> api.PersonDetail:
    """The portal sees the peers of its own tunnel only."""
    return replace(detail, devices=[each for each in detail.devices if each.service == service])
