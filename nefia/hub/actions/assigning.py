"""The actions that give peers to people: one, or many at once.

After an import, a hub has many devices that belong to nobody. The `unassigned` actions suggest a
person for each device, and the `assign_many` actions apply such a list. Each action exists twice:
for the command line, and for the portal's administrators.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.history import DeviceAssigned, PersonChanged
from nefia.api.hub import assignments as api
from nefia.api.hub.access import described
from nefia.api.hub.people import PersonAssign, PortalAssign
from nefia.api.hub.portal import Changed, refusal
from nefia.api.hub.tunnels import PeerResult
from nefia.base.errors import Conflict, NefiaError
from nefia.base.feature_levels import SOURCES_LEVEL
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.regrouping import GroupChange, peer_in
from nefia.hub.hubs import Hubs
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import needs_newer_members, require_in_cluster
from nefia.hub.people import handover
from nefia.hub.people.assignment_plan import Planner, Step, suggest
from nefia.hub.people.listing import Roster, find_person
from nefia.state.commands import AssignDevice, ChangePerson
from nefia.state.records import Denial, unless_refused
from nefia.state.tunnels.peers import Tunnels
from nefia.state.tunnels.people import People


class Assigning:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs

    @performs(PersonAssign)
    async def person_assign(self, request: PersonAssign) -> PeerResult:
        return await self._assign_one(request)

    @performs(PortalAssign)
    async def portal_assign(self, request: PortalAssign) -> Changed:
        async with self._gate.visit(request, admin=True) as visit:
            peer = await visit.find(request.name)
            visit.require_assignable(peer)
            asked = PersonAssign(
                peer.public_key,
                visit.grant.service,
                who=request.who,
                drop_group=request.drop_group,
                end_key=request.end_key,
                keep_key=request.keep_key,
                dry_run=request.dry_run,
            )
            return visit.changed(await self._assign_one(asked, visit.grant.hash))

    async def _assign_one(self, asked: PersonAssign, by: str = "") -> PeerResult:
        """Give a device to a person, or to nobody if `asked.who` is empty."""
        hubs = self._hubs
        tunnel, directory = await hubs.find_as_leader(asked.service)
        hubs.require_people()
        peer = await hubs.in_thread(lambda: require_in_cluster(directory, asked.name))
        command = await self._command_for(asked, peer, directory)
        change = _change_by(hubs, [command], is_retry=hubs.node.machine.remembers(asked.request_id))
        changed = False
        in_effect = True
        if asked.dry_run:
            trial = change.trial(*filter(None, [command.identity]))
            outcome = unless_refused(People(trial).assign(command, hubs.now()))
            if isinstance(outcome, Denial):
                raise refusal(outcome.reason)
            after = _assigned_peer(trial, directory, command)
            regroupings = await change.effects(trial)
        else:
            await self._gate.grants.commit(replace(command, by=by), asked.request_id)
            after = _assigned_peer(hubs.node.machine.tunnels, directory, command)
            profiles = hubs.node.machine.tunnels.profiles.table.records
            old_profile = directory.registry.profiles.get((command.service, peer.public_key))
            new_profile = profiles.get((command.service, after.public_key))
            changed = new_profile != old_profile or after.public_key != peer.public_key
            if changed:
                await self._record(command, peer, after)
            regroupings = await change.announce()
            in_effect = await hubs.sync_all() and not tunnel.is_left_out(after.public_key)
        return PeerResult(
            hubs.view(tunnel, after),
            changed,
            in_effect,
            may_reach=directory.registry.may_reach(command.service, after.group),
            regroupings=regroupings or UNSET,
            handover=handover.handover_of(command, peer, directory, hubs.now()),
        )

    async def _command_for(
        self, asked: PersonAssign, peer: KnownPeer, directory: PeerDirectory
    ) -> AssignDevice:
        hubs = self._hubs
        level = hubs.node.replica.feature_level
        plain = AssignDevice(
            directory.service,
            peer.public_key,
            (await find_person(hubs, asked.who)).identity if asked.who else None,
            copies_nothing=level >= SOURCES_LEVEL,
            drops_group=asked.drop_group,
        )
        now = hubs.now()
        command = await hubs.in_thread(
            lambda: handover.settling_key(plain, asked, peer, directory, now, level)
        )
        handover.require_known_to_all(command, level)
        return command

    @performs(api.PersonUnassigned)
    async def person_unassigned(self, request: api.PersonUnassigned) -> api.Suggestions:
        await self._hubs.context.machine(request)
        _, directory = await self._hubs.find(request.service)
        roster = Roster.of(self._hubs)
        return await self._hubs.in_thread(lambda: suggest(directory.peers, roster))

    @performs(api.PortalUnassigned)
    async def portal_unassigned(self, request: api.PortalUnassigned) -> api.Suggestions:
        async with self._gate.visit(request, admin=True) as visit:
            roster = Roster.of(self._hubs)
            return await self._hubs.in_thread(
                lambda: suggest((p for p in visit.directory.peers if not visit.lock_of(p)), roster)
            )

    @performs(api.PersonAssignMany)
    async def person_assign_many(self, request: api.PersonAssignMany) -> api.Assigned:
        _, directory = await self._hubs.find_as_leader(request.service)
        return await self._assign_many(request, directory, lambda _: None, by="")

    @performs(api.PortalAssignMany)
    async def portal_assign_many(self, request: api.PortalAssignMany) -> api.Assigned:
        async with self._gate.visit(request, admin=True) as visit:
            allowed = visit.require_assignable
            return await self._assign_many(request, visit.directory, allowed, by=visit.grant.hash)

    async def _assign_many(
        self,
        request: api.PersonAssignMany | api.PortalAssignMany,
        directory: PeerDirectory,
        require_allowed: Callable[[KnownPeer], None],
        by: str,
    ) -> api.Assigned:
        """Check the whole list, and then commit it device by device.

        `by` is the hash of the administrator's sign-in, or "" on the command line.
        """
        level = self._hubs.node.replica.feature_level
        if level < SOURCES_LEVEL:
            raise needs_newer_members("assign a list of devices", "assign them one by one")
        roster = Roster.of(self._hubs)
        steps = await self._hubs.in_thread(
            lambda: Planner(directory, roster, require_allowed, level).plan(request.assignments)
        )
        commands = [each.command for each in steps if each.command]
        for command in commands:
            handover.require_known_to_all(command, level)
        results = [each.result for each in steps]
        answer = api.Assigned(results, may_reach=_reach_by_group(directory, results))
        change = _change_by(self._hubs, commands)
        if request.dry_run:
            trial = change.trial(*{each.identity for each in commands if each.identity})
            for command in commands:
                People(trial).assign(command, roster.now)
            return replace(answer, regroupings=await change.effects(trial))
        if wrong := next((each for each in results if each.problem), None):
            raise Conflict(f"{wrong.device} cannot be assigned: {wrong.problem}", changed=False)
        try:
            await self._commit(directory, [each for each in steps if each.command], by)
        finally:  # A part of the list may be assigned.
            regroupings = await change.announce()
        in_effect = await self._hubs.sync_all()
        return replace(answer, changed=bool(commands), in_effect=in_effect, regroupings=regroupings)

    async def _commit(self, directory: PeerDirectory, steps: Sequence[Step], by: str) -> None:
        grants = self._gate.grants
        added = set()
        for done, step in enumerate(steps):
            person = step.person
            assert person is not None
            assert step.command is not None
            try:
                if step.result.is_new_person and person.identity not in added:
                    await grants.commit(ChangePerson(person.identity, person.name, by=by))
                    await self._hubs.record(PersonChanged(person.name, person.id, "added"))
                    added.add(person.identity)
                await grants.commit(replace(step.command, by=by))
            except NefiaError as error:
                if not done and not added:
                    raise
                raise error.with_unknown_outcome() from None
            old = directory.of_record(directory.records[step.command.public_key])
            new = _assigned_peer(self._hubs.node.machine.tunnels, directory, step.command)
            await self._record(step.command, old, new)

    async def _record(self, command: AssignDevice, old: KnownPeer, new: KnownPeer) -> None:
        ended = []
        if command.drops_group:
            ended.append("own group")
        if new.public_key != old.public_key:
            ended.append("key")
        has_left = old.identity not in (None, new.identity)
        event = DeviceAssigned(
            command.service,
            new.name,
            new.person or "nobody",
            new.person_name,
            former=f"{old.person} ({old.person_name})" if has_left else "",
            ended=tuple(ended),
        )
        await self._hubs.record(event)


def _assigned_peer(state: Tunnels, directory: PeerDirectory, command: AssignDevice) -> KnownPeer:
    """Return the device after the command. A retry's own placeholder is never stored."""
    is_key_ended = (command.service, command.placeholder_key) in state.table.records
    key = command.placeholder_key if is_key_ended else command.public_key
    return peer_in(state, directory, key)


def _change_by(
    hubs: Hubs, commands: Sequence[AssignDevice], *, is_retry: bool = False
) -> GroupChange:
    places = [(each.service, each.public_key) for each in commands]
    new_keys = {
        (each.service, each.public_key): (each.service, each.placeholder_key)
        for each in commands
        if each.placeholder_key
    }
    same = [(each.service, each.public_key) for each in commands if each.is_same_human]
    return GroupChange(
        hubs, devices=places, in_same_hands=same, new_keys=new_keys, is_retry=is_retry
    )


def _reach_by_group(
    directory: PeerDirectory, results: Sequence[api.AssignmentResult]
) -> dict[str, str]:
    access = directory.registry.access.get(directory.service)
    if access is None:
        return {}
    groups = {each.after.group or "" for each in results if each.after}
    return {group: described(access.may_reach(group)) for group in sorted(groups)}
