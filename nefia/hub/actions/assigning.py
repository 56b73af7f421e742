"""The actions that give peers to people: one, or many at once.

After an import, a hub has many devices that belong to nobody. The `unassigned` actions suggest a
person for each device, and the `assign_many` actions apply such a list. Each action exists twice:
for the command line, and for the portal's administrators.
"""

from collections.abc import Callable, Sequence

from msgspec import UNSET, Struct
from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.api.hub import assignments as api
from nefia.api.hub.access import described
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.people import PersonAssign, PortalAssign
from nefia.api.hub.portal import Changed
from nefia.api.hub.tunnels import Handover, PeerResult
from nefia.base.errors import Conflict
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.regrouping import peer_in
from nefia.hub.actions.together import Attempt, Plan
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import require_in_cluster
from nefia.hub.people import comparison, handover
from nefia.hub.people.assignment_plan import (
    Planner,
    Row,
    rights_after,
    suggest,
    without_stale_owner,
)
from nefia.hub.people.listing import Roster, find_person
from nefia.state.commands import AssignDevice
from nefia.state.records import Person
from nefia.state.tunnels.peers import Tunnels


class _Effects(Struct, frozen=True):
    """The part of an answer that a repeat could not work out again."""

    keys: tuple[str, str]
    """The device's key before, and the one that it has if the state has ended that."""
    changed: bool
    regroupings: Regroupings
    handover: Handover


class Assigning:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs

    @performs(PersonAssign)
    async def person_assign(self, request: PersonAssign) -> PeerResult:
        return await self._assign_one(request, Attempt.of(self._hubs, request))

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
            return visit.changed(await self._assign_one(asked, visit.attempt, visit.grant.hash))

    async def _assign_one(self, asked: PersonAssign, attempt: Attempt, by: str = "") -> PeerResult:
        """Give a device to a person, or to nobody if `asked.who` is empty."""
        hubs = self._hubs
        tunnel, directory = await hubs.find_as_leader(asked.service)
        if asked.dry_run:
            plan, effects = await self._plan_one(asked, directory, by)
            after = _assigned_peer(plan.after, directory, effects)
            in_effect = True
        else:
            first = attempt.first_answer(_Effects)
            effects = first or await attempt.commit(*await self._plan_one(asked, directory, by))
            after = _assigned_peer(hubs.node.machine.tunnels, directory, effects)
            in_effect = await hubs.sync_all() and not tunnel.is_left_out(after.public_key)
        return PeerResult(
            hubs.view(tunnel, after),
            effects.changed and not asked.dry_run,
            in_effect,
            may_reach=directory.registry.may_reach(directory.service, after.group),
            regroupings=effects.regroupings or UNSET,
            handover=effects.handover,
        )

    async def _plan_one(
        self, asked: PersonAssign, directory: PeerDirectory, by: str
    ) -> tuple[Plan, _Effects]:
        peer = await self._hubs.in_thread(lambda: require_in_cluster(directory, asked.name))
        person = await find_person(self._hubs, asked.who) if asked.who else None
        command = await self._command_for(asked, peer, person, directory)
        plan = await Plan.of(self._hubs, [replace(command, by=by)])
        keys = command.public_key, command.placeholder_key
        sighted = self._hubs.node.machine.tunnels.sightings.records
        name = person.name if person else ""
        now = self._hubs.now()
        kept = handover.handover_of(command, peer, name, directory, sighted, now)
        handover.require_decided(asked, peer.name, kept, person, now)
        if person and not by:
            handover.require_no_inherited_gain(peer.name, kept, person, plan.regroupings)
        return plan, _Effects(keys, bool(plan.events), plan.regroupings, kept)

    async def _command_for(
        self, asked: PersonAssign, peer: KnownPeer, person: Person | None, directory: PeerDirectory
    ) -> AssignDevice:
        hubs = self._hubs
        if person and person.identity != peer.identity:
            record = directory.records[peer.public_key]
            roster = Roster.of(hubs)
            await hubs.in_thread(lambda: comparison.require_expiry(record, person, roster))
        plain = AssignDevice(
            directory.service,
            peer.public_key,
            person.identity if person else None,
            copies_nothing=True,
            drops_group=asked.drop_group,
        )
        command = await hubs.in_thread(lambda: handover.settling_key(plain, asked, peer, directory))
        return without_stale_owner(command, peer, person)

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
        attempt = Attempt.of(self._hubs, request)
        return await self._assign_many(request, directory, lambda _: None, attempt, by="")

    @performs(api.PortalAssignMany)
    async def portal_assign_many(self, request: api.PortalAssignMany) -> api.Assigned:
        async with self._gate.visit(request, admin=True) as visit:
            allowed = visit.require_assignable
            return await self._assign_many(
                request, visit.directory, allowed, visit.attempt, visit.grant.hash
            )

    async def _assign_many(
        self,
        request: api.PersonAssignMany | api.PortalAssignMany,
        directory: PeerDirectory,
        require_allowed: Callable[[KnownPeer], None],
        attempt: Attempt,
        by: str,
    ) -> api.Assigned:
        """`by` is the hash of the administrator's sign-in, or "" on the command line."""
        if not request.dry_run and (first := attempt.first_answer(api.Assigned)):
            return replace(first, in_effect=await self._hubs.sync_all())
        roster = Roster.of(self._hubs)
        sighted = self._hubs.node.machine.tunnels.sightings.records

        def plan_rows() -> list[Row]:
            planner = Planner(directory, roster, require_allowed, sighted)
            return planner.plan(request.assignments)

        rows = await self._hubs.in_thread(plan_rows)
        results = [each.result for each in rows]
        wrong = next((each for each in results if each.problem), None)
        if wrong and not request.dry_run:
            raise Conflict(f"{wrong.device} cannot be assigned: {wrong.problem}", changed=False)
        plan = await Plan.of(self._hubs, [replace(it, by=by) for row in rows for it in row.steps])
        for row in rows:
            if row.steps and isinstance(command := row.steps[-1], AssignDevice):
                is_disabled = command.public_key in directory.registry.disabled
                after = rights_after(command, plan.after, roster, is_disabled=is_disabled)
                row.result.after = after
                if (kept := row.result.handover) and command.identity and not by:
                    person = plan.after.person(command.identity)
                    device = row.result.device
                    handover.require_no_inherited_gain(device, kept, person, plan.regroupings)
        may_reach = _reach_by_group(directory, results)
        answer = api.Assigned(results, regroupings=plan.regroupings, may_reach=may_reach)
        if request.dry_run:
            return answer
        answer = await attempt.commit(plan, replace(answer, changed=bool(plan.steps)))
        return replace(answer, in_effect=await self._hubs.sync_all())


def _assigned_peer(state: Tunnels, directory: PeerDirectory, effects: _Effects) -> KnownPeer:
    old_key, placeholder_key = effects.keys
    is_key_ended = (directory.service, placeholder_key) in state.table.records
    return peer_in(state, directory, placeholder_key if is_key_ended else old_key)


def _reach_by_group(
    directory: PeerDirectory, results: Sequence[api.AssignmentResult]
) -> dict[str, str]:
    access = directory.registry.access.get(directory.service)
    if access is None:
        return {}
    groups = {each.after.group or "" for each in results if each.after}
    return {group: described(access.may_reach(group)) for group in sorted(groups)}
