"""Shows the machines to the portal's administrators, and lets them maintain one at a time.

*Maintenance* is the portal's word for a drain: the machine gives up the services, so that somebody
can switch it off. The portal refuses a drain if the cluster cannot do without the machine.
"""

from itertools import islice

from msgspec.structs import replace

from nefia.admin.actions.action import performs
from nefia.admin.actions.cluster import recorded_conditions
from nefia.admin.redaction import redacted
from nefia.api.conditions import Condition
from nefia.api.history import Failover, HistoryEvent
from nefia.api.hub import machines as api
from nefia.api.hub.portal import Reason, refusal
from nefia.api.members import Changed, Member
from nefia.api.portal_words import in_portal_words
from nefia.api.public import public, public_data
from nefia.api.remarks import Cause
from nefia.api.remarks.alerts import AlertChannelFails, AlertChannelsUnreadable, AlertRefused
from nefia.api.remarks.causes import Requested
from nefia.api.remarks.faults import MemberUnreachable
from nefia.config.schema.portal import PortalConfig
from nefia.diagnosis.verdict import Verdict, verdict_of
from nefia.hub.actions.gate import Gate
from nefia.node.node import Node
from nefia.state.cluster.events import shown, what_happened
from nefia.state.cluster.placement import BY_PORTAL
from nefia.state.records import Event

ALERT_FAULTS = {AlertChannelFails.code(), AlertChannelsUnreadable.code(), AlertRefused.code()}


def public_verdict(leader: Node, without_service: str = "") -> Verdict:
    """Return the verdict without anything that a program has printed."""
    recorded = redacted(recorded_conditions(leader, leader.machine))
    status = redacted(leader.status())
    services = [each for each in status.services if each.name != without_service]
    return verdict_of(replace(status, services=services), recorded=recorded.conditions)


def is_demo(node: Node, portal: PortalConfig, service: str) -> bool:
    """The demo runs without root, so its tunnel is always stopped. That is no fault."""
    return portal.is_in_development and service in node.member_health.placement.stopped


class MachineActions:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._node = gate.hubs.node

    @performs(api.PortalMachines)
    async def portal_machines(self, request: api.PortalMachines) -> api.Machines:
        async with self._gate.turn(request):
            await self._gate.admin(request.secret)
            node = self._node
            alert_channels = await node.alert_channels()
            members = (await node.list_members()).members
            portal, service = self._gate.grants.portal()
            obstacles = node.takeover.obstacles()
            events = node.machine.history_after(0)
            demo = is_demo(node, portal, service)
            verdict = public_verdict(node, without_service=service if demo else "")
            conditions = [*map(_reworded_condition, verdict.conditions)]
            return api.Machines(
                machines=[self._machine(it, obstacles.get(it.id), portal) for it in members],
                allows_maintenance=portal.maintenance,
                service_tolerance=node.takeover.tolerance(),
                is_up=demo or self._gate.hubs.tunnel(service).is_up,
                are_clients_affected=verdict.affected == "clients",
                summary=verdict.summary,
                conditions=[each for each in conditions if each.level != "ignored"],
                failovers=_last_failovers(events),
                alert_channels=alert_channels,
                do_alerts_fail=any(each.code in ALERT_FAULTS for each in conditions),
                last_backup=node.backups.last(),
                are_backups_watched=node.backups.max_age_ms() is not None,
                is_demo=demo,
            )

    def _machine(self, member: Member, obstacle: Cause | None, portal: PortalConfig) -> api.Machine:
        is_drained = member.id in self._node.placement_requests.drains()
        is_needed = member.local or not self._node.takeover.is_majority_without(member.id)
        machine = api.Machine(
            id=member.id,
            role="standby",
            version=member.version,
            is_down=not member.reachable,
            is_drained=is_drained,
            must_stay_on=is_drained and member.reachable and is_needed,
            obstacle=in_portal_words(public(obstacle.coded()).message) if obstacle else None,
            maintenance_refusal=self._objection(member.id, portal),
        )
        if member.local:
            machine.role = "hub"
        elif not member.voter:
            machine.role = "joining"
            machine.obstacle = "it does not vote yet"
        elif self._node.takeover.is_witness(member.id):
            machine.role = "witness"
        return machine

    @performs(api.PortalDrain)
    async def portal_drain(self, request: api.PortalDrain) -> Changed:
        return await self._set_drained(request, is_drained=True)

    @performs(api.PortalResume)
    async def portal_resume(self, request: api.PortalResume) -> Changed:
        return await self._set_drained(request, is_drained=False)

    async def _set_drained(self, request: api.OnMachine, *, is_drained: bool) -> Changed:
        async with self._gate.visit(request, admin=True) as visit:
            if not visit.portal.maintenance:
                raise refusal("maintenance_off")

            def require() -> None:
                if reason := self._objection(request.id, visit.portal):
                    raise refusal(reason)

            return await self._node.placement_requests.set_by_portal(
                request.id, is_drained=is_drained, require=require
            )

    def _objection(self, node_id: str, portal: PortalConfig) -> Reason | None:
        """Say why this member cannot be drained now, or resumed if it is drained."""
        drains = self._node.placement_requests.drains()
        takeover = self._node.takeover
        if not portal.maintenance:
            return "maintenance_off"
        if node_id in drains:
            return None if drains[node_id] == BY_PORTAL else "drained_by_operator"
        if drains:
            return "other_drained"
        # Maintenance is for switching the machine off, so its vote must not be needed either.
        is_leader = node_id == self._node.node_id
        is_spare = takeover.tolerance() > 0 if is_leader else takeover.is_majority_without(node_id)
        return None if is_spare and takeover.can_another_serve(node_id) else "indispensable"


def _reworded_condition(condition: Condition) -> Condition:
    fault = condition.read(MemberUnreachable)
    if fault is None:
        return replace(condition, message=in_portal_words(condition.message))
    # Leave out what was true only in the first seconds. `since` says how long it has lasted.
    coded = replace(fault, silent_ms=None, is_connected=False).coded()
    return replace(condition, message=coded.message, data=coded.data)


def _last_failovers(events: list[Event]) -> list[HistoryEvent]:
    recent = (each for each in reversed(events) if each.kind == Failover.kind())
    return [_public_failover(each) for each in islice(recent, api.MAX_FAILOVERS)]


def _public_failover(event: Event) -> HistoryEvent:
    what = public_data(what_happened(event))
    if isinstance(what, Failover):
        causes = (Requested() if isinstance(each, Requested) else each for each in what.causes)
        what = replace(what, causes=tuple(causes))
    return replace(shown(event), detail=in_portal_words(str(what)), reason="", data=what.data())
