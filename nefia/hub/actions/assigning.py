"""The actions that give many peers to people at once.

After an import, a hub has many devices that belong to nobody. The `unassigned` actions suggest a
person for each device, and the `assign_many` actions apply such a list. Each action exists twice:
for the command line, and for the portal's administrators.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from nefia.admin.actions.action import performs
from nefia.api.history import DeviceAssigned, PersonChanged
from nefia.api.hub import assignments as api
from nefia.base.errors import Conflict, NefiaError
from nefia.base.feature_levels import SOURCES_LEVEL
from nefia.hub.actions.gate import Gate
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import needs_newer_members
from nefia.hub.people.assignment_plan import Planner, Step, suggest
from nefia.hub.people.listing import Roster
from nefia.state.commands import AssignDevice, ChangePerson


class Assigning:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs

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
        return await self._assign(request, directory, lambda _: None, by="")

    @performs(api.PortalAssignMany)
    async def portal_assign_many(self, request: api.PortalAssignMany) -> api.Assigned:
        async with self._gate.visit(request, admin=True) as visit:
            allowed = visit.require_assignable
            return await self._assign(request, visit.directory, allowed, by=visit.grant.hash)

    async def _assign(
        self,
        request: api.PersonAssignMany | api.PortalAssignMany,
        directory: PeerDirectory,
        require_allowed: Callable[[KnownPeer], None],
        by: str,
    ) -> api.Assigned:
        """Check the whole list, and then commit it device by device.

        `by` is the hash of the administrator's sign-in, or "" on the command line.
        """
        if self._hubs.node.replica.feature_level < SOURCES_LEVEL:
            raise needs_newer_members("assign a list of devices", "assign them one by one")
        roster = Roster.of(self._hubs)
        steps = await self._hubs.in_thread(
            lambda: Planner(directory, roster, require_allowed).plan(request.assignments)
        )
        results = [each.result for each in steps]
        if request.dry_run:
            return api.Assigned(results)
        if wrong := next((each for each in results if each.problem), None):
            raise Conflict(f"{wrong.device} cannot be assigned: {wrong.problem}", changed=False)
        due = [each for each in steps if each.result.changes]
        await self._commit(directory.service, due, by)
        return api.Assigned(results, bool(due), await self._hubs.sync_all())

    async def _commit(self, service: str, steps: Sequence[Step], by: str) -> None:
        grants = self._gate.grants
        added = set()
        for done, step in enumerate(steps):
            person = step.person
            assert person is not None
            try:
                if step.result.is_new_person and person.identity not in added:
                    await grants.commit(ChangePerson(person.identity, person.name, by=by))
                    await self._hubs.record(PersonChanged(person.name, person.id, "added"))
                    added.add(person.identity)
                command = AssignDevice(
                    service,
                    step.public_key,
                    person.identity,
                    by,
                    copies_nothing=True,
                    is_same_human=step.is_same_human,
                )
                await grants.commit(command)
            except NefiaError as error:
                if not done and not added:
                    raise
                raise error.with_unknown_outcome() from None
            await self._hubs.record(DeviceAssigned(service, step.result.device, person.id))
