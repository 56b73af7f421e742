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
from nefia.api.hub.tunnels import Handover, PeerResult, TunnelSet
from nefia.base.errors import Conflict, InvalidArgument, NotFound, TooLarge
from nefia.config.tunnel.peer_names import composed
from nefia.hub.actions.gate import Gate
from nefia.hub.actions.peer_admin import PeerAdmin
from nefia.hub.actions.regrouping import peer_in
from nefia.hub.actions.together import Attempt, Plan, unless_denied
from nefia.hub.hubs import Hubs
from nefia.hub.peers.known_peer import KnownPeer
from nefia.hub.peers.peer_directory import PeerDirectory
from nefia.hub.peers.peer_settings import require_in_cluster
from nefia.hub.peers.person_names import is_guest_added_as
from nefia.hub.people import holder
from nefia.hub.people.assignment_plan import Planner, Row, rights_after, suggest
from nefia.hub.people.listing import Roster
from nefia.hub.service import Tunnel
from nefia.state.commands import GiveDevice, Step
from nefia.state.records import Person
from nefia.state.tunnels.together import excerpt_for, take


class _Effects(Struct, frozen=True):
    """The part of an answer that a repeat could not work out again."""

    key: str
    """The device's key afterwards."""
    changed: bool
    regroupings: Regroupings
    handover: Handover


class Assigning:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._hubs = gate.hubs

    @performs(PersonAssign)
    async def person_assign(self, request: PersonAssign) -> PeerResult:
        return await _assign_one(self._hubs, request, Attempt.of(self._hubs, request))

    @performs(TunnelSet)
    async def tunnel_set(self, request: TunnelSet) -> PeerResult:
        """An `owner` that the device has already changes nothing, so a script can run again."""
        hubs = self._hubs
        settings = replace(request, owner="")
        if not request.owner:
            return await PeerAdmin(hubs).set(settings)
        if not settings.has_settings:
            return await _assign_to_owner(hubs, request)
        _, directory = await hubs.find_as_leader(request.service)
        peer = await hubs.in_thread(lambda: require_in_cluster(directory, request.name))
        owner = composed(request.owner)
        is_theirs = is_guest_added_as(peer.identity, owner) or peer.owner == owner
        if request.end_key or not is_theirs:
            raise InvalidArgument(
                f"another owner hands {peer.name} on, which is a change of its own",
                hint="give --owner and the other settings to two commands",
            )
        return await PeerAdmin(hubs).set(settings)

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
            return visit.changed(
                await _assign_one(self._hubs, asked, visit.attempt, visit.grant.hash)
            )

    @performs(api.PersonUnassigned)
    async def person_unassigned(self, request: api.PersonUnassigned) -> api.Suggestions:
        await self._hubs.context.machine(request)
        _, directory = await self._hubs.find(request.service)
        roster = Roster.of(self._hubs)
        return await self._hubs.in_thread(lambda: suggest(directory.peers, directory, roster))

    @performs(api.PortalUnassigned)
    async def portal_unassigned(self, request: api.PortalUnassigned) -> api.Suggestions:
        async with self._gate.visit(request, admin=True) as visit:
            roster = Roster.of(self._hubs)
            directory = visit.directory
            return await self._hubs.in_thread(
                lambda: suggest(
                    (p for p in directory.peers if not visit.lock_of(p)), directory, roster
                )
            )

    @performs(api.PersonAssignMany)
    async def person_assign_many(self, request: api.PersonAssignMany) -> api.Assigned:
        tunnel, directory = await self._hubs.find_as_leader(request.service)
        planner = _planner(self._hubs, tunnel, directory)
        attempt = Attempt.of(self._hubs, request)
        return await self._assign_many(request, planner, lambda _: None, attempt)

    @performs(api.PortalAssignMany)
    async def portal_assign_many(self, request: api.PortalAssignMany) -> api.Assigned:
        async with self._gate.visit(request, admin=True) as visit:
            planner = _planner(self._hubs, visit.tunnel, visit.directory, visit.grant.hash)
            return await self._assign_many(
                request, planner, visit.require_assignable, visit.attempt
            )

    async def _assign_many(
        self,
        request: api.PersonAssignMany | api.PortalAssignMany,
        planner: Planner,
        require_allowed: Callable[[KnownPeer], None],
        attempt: Attempt,
    ) -> api.Assigned:
        if not request.dry_run and (first := attempt.first_answer(api.Assigned)):
            return replace(first, in_effect=await self._hubs.sync_all())
        directory = planner.directory
        rows = await self._hubs.in_thread(
            lambda: planner.rows(request.assignments, require_allowed)
        )
        rows = self._tried(rows)
        results = [each.result for each in rows]
        wrong = next((each for each in results if each.problem), None)
        if wrong and not request.dry_run:
            raise Conflict(f"{wrong.device} cannot be assigned: {wrong.problem}", changed=False)
        plan = await Plan.of(self._hubs, [step for row in rows for step in row.steps])
        for row in rows:
            if row.steps and isinstance(command := row.steps[-1], GiveDevice):
                is_disabled = command.public_key in directory.registry.disabled
                row.result.after = rights_after(
                    command, plan.after, planner.roster, is_disabled=is_disabled
                )
        may_reach = _reach_by_group(directory, results)
        answer = api.Assigned(results, regroupings=plan.regroupings, may_reach=may_reach)
        if request.dry_run:
            return answer
        answer = await attempt.commit(plan, replace(answer, changed=bool(plan.steps)))
        return replace(answer, in_effect=await self._hubs.sync_all())

    def _tried(self, rows: Sequence[Row]) -> list[Row]:
        """Try the rows in turn on a copy of the state, so that each gets its own problem."""
        steps = [step for row in rows for step in row.steps]
        trial = excerpt_for(self._hubs.node.machine.tunnels, steps)
        tried = []
        for row in rows:
            try:
                unless_denied(take(trial, row.steps, self._hubs.now()))
            except (Conflict, NotFound, TooLarge) as error:
                tried.append(row.refused(error))
            else:
                tried.append(row)
        return tried


async def _assign_to_owner(hubs: Hubs, request: TunnelSet) -> PeerResult:
    """Give a device to the person that the request's `owner` is or makes."""
    asked = PersonAssign(
        request.name,
        request.service,
        who=request.owner,
        end_key=request.end_key,
        keep_key=request.keep_key,
        dry_run=request.dry_run,
    )

    def find(roster: Roster, owner: str) -> Person:
        return holder.for_owner(owner, roster, is_namesake=request.is_namesake)

    return await _assign_one(hubs, asked, Attempt.of(hubs, request), find=find)


async def _assign_one(
    hubs: Hubs,
    asked: PersonAssign,
    attempt: Attempt,
    by: str = "",
    find: Callable[[Roster, str], Person] = Roster.find,
) -> PeerResult:
    """Give a device to the person whom `find` returns, or to nobody if `asked.who` is empty."""
    tunnel, directory = await hubs.find_as_leader(asked.service)
    planner = _planner(hubs, tunnel, directory, by)

    def plan_steps() -> tuple[list[Step], Handover]:
        peer = require_in_cluster(directory, asked.name)
        person = find(planner.roster, asked.who) if asked.who else None
        return planner.steps(asked, peer, person), planner.handover(asked, peer, person)

    async def planned() -> tuple[Plan, _Effects]:
        steps, handover = await hubs.in_thread(plan_steps)
        plan = await Plan.of(hubs, steps)
        command = steps[-1]
        assert isinstance(command, GiveDevice)
        return plan, _Effects(command.next_key, bool(plan.events), plan.regroupings, handover)

    if asked.dry_run:
        plan, effects = await planned()
        after = peer_in(plan.after, directory, effects.key)
        in_effect = True
    else:
        effects = attempt.first_answer(_Effects) or await attempt.commit(*await planned())
        after = peer_in(hubs.node.machine.tunnels, directory, effects.key)
        in_effect = await hubs.sync_all() and not tunnel.is_left_out(effects.key)
    return PeerResult(
        hubs.view(tunnel, after),
        effects.changed and not asked.dry_run,
        in_effect,
        may_reach=directory.registry.may_reach(directory.service, after.group),
        regroupings=effects.regroupings or UNSET,
        handover=effects.handover,
    )


def _planner(hubs: Hubs, tunnel: Tunnel, directory: PeerDirectory, by: str = "") -> Planner:
    return Planner(directory, Roster.of(hubs), [*tunnel.store.configured()], by)


def _reach_by_group(
    directory: PeerDirectory, results: Sequence[api.AssignmentResult]
) -> dict[str, str]:
    access = directory.registry.access.get(directory.service)
    if access is None:
        return {}
    groups = {each.after.group or "" for each in results if each.after}
    return {group: described(access.may_reach(group)) for group in sorted(groups)}
