"""Serves the groups to the portal's administrators, and moves several people to another."""

from collections.abc import Sequence

from nefia.admin.actions.action import performs
from nefia.api.hub import groups as api
from nefia.api.hub.portal import refusal
from nefia.base.errors import Permission
from nefia.config.tunnel.peer_names import as_stored
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.name_servers import survey_of
from nefia.hub.actions.person_admin import PersonAdmin
from nefia.hub.actions.regrouping import Move, effects_of
from nefia.hub.actions.together import Plan
from nefia.hub.actions.visit import Visit, check_settings
from nefia.hub.people.groups import Groups
from nefia.hub.people.listing import Roster
from nefia.state.commands import ChangePerson
from nefia.state.records import Person


class GroupAdmin:
    def __init__(self, gate: Gate, people: PersonAdmin) -> None:
        self._gate = gate
        self._hubs = gate.hubs
        self._people = people

    @performs(api.PortalGroupList)
    async def portal_group_list(self, request: api.PortalGroupList) -> api.GroupPage:
        async with self._gate.visit(request, admin=True) as visit:
            groups = await self._groups(visit)
            return await self._hubs.in_thread(lambda: groups.page(request.limit, request.cursor))

    @performs(api.PortalGroup)
    async def portal_group(self, request: api.PortalGroup) -> api.GroupDetail:
        async with self._gate.visit(request, admin=True) as visit:
            groups = await self._groups(visit)
            return await self._hubs.in_thread(lambda: groups.detail(as_stored(request.group)))

    async def _groups(self, visit: Visit) -> Groups:
        return Groups(await survey_of(self._hubs, visit.grant.service), Roster.of(self._hubs))

    @performs(api.PortalNewcomers)
    async def portal_newcomers(self, request: api.PortalNewcomers) -> api.GroupEffects:
        async with self._gate.visit(request, admin=True) as visit:
            service = visit.grant.service
            moves = [
                Move(service, f"the new device {as_stored(name)}", None, as_stored(group))
                for name, group in request.devices.items()
            ]
            return api.GroupEffects(await effects_of(self._hubs, moves))

    @performs(api.PortalMovePeople)
    async def portal_move_people(self, request: api.PortalMovePeople) -> api.GroupEffects:
        async with self._gate.visit(request, admin=True) as visit:
            check_settings("", request.group)
            group = as_stored(request.group)
            if not group:
                raise refusal("bad_group")
            people = await self._changeable(visit, request.people)
            by = visit.grant.hash
            steps = [ChangePerson(each.identity, each.name, group, by=by) for each in people]
            plan = await Plan.of(self._hubs, steps)
            effects = api.GroupEffects(plan.regroupings_in(visit.grant.service))
            if not request.dry_run:
                effects = await visit.attempt.commit(plan, effects)
                effects.in_effect = await self._hubs.sync_all()
            return effects

    async def _changeable(self, visit: Visit, ids: Sequence[str]) -> list[Person]:
        """Return these people, or raise a refusal that names one whom the portal cannot change."""
        roster = Roster.of(self._hubs)
        people = await self._hubs.in_thread(lambda: [*dict.fromkeys(map(roster.find, ids))])
        for person in people:
            try:
                self._people.require_changeable(visit, person)
            except Permission as error:
                error.details["person"] = person.name
                raise
        return people
