"""Finds out what holds at the moment of a message: whether clients are served, and what's wrong."""

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto

from attrs import field, frozen

from nefia.api.conditions import concerned_node
from nefia.api.history import ConditionKey, DevicesBack, Failover
from nefia.api.judgement import (
    Judgement,
    can_hit_clients,
    impact_of,
    impact_of_service,
    is_vital,
    judge,
)
from nefia.api.members import Members
from nefia.api.remarks import Impact
from nefia.api.remarks.causes import LacksRole
from nefia.api.remarks.faults import MemberUnreachable, ServiceDown
from nefia.api.services import ServiceDetail, ServiceStatus
from nefia.node.monitors.crash_loops import CRASHES
from nefia.node.node import Node
from nefia.services.supervisor import STABLE_SECONDS
from nefia.state.cluster.conditions import LocatedCondition, open_conditions
from nefia.state.cluster.events import what_happened
from nefia.state.records import Event

RECENT_MOVE_MS = 300_000
"""For this long, devices that have not followed a move are a reason for doubt. By then the hub's
watch has either raised a condition, or has taken them for switched off."""
LISTED_DEVICES = 100
"""A tunnel's status lists only so many of the devices that it has heard."""


class Clients(Enum):
    """The `Impact`, together with the doubts that only the history gives."""

    SERVED = auto()
    """There is no outage. A few clients may still lack something."""
    UNPROVEN = auto()
    """No client is seen to fail, but after a move or an outage, too few have shown success."""
    IN_DOUBT = auto()
    """Devices are silent, the leader lacks a role, or an open outage cannot be checked yet."""
    PARTLY_SERVED = auto()
    """The clients get no answer from one network or name server."""
    NOT_SERVED = auto()
    """A vital service does not run, or is known to be of no use."""

    @property
    def is_bad(self) -> bool:
        return self not in (Clients.SERVED, Clients.UNPROVEN)


_BY_IMPACT = {
    Impact.SUSPECTED_OUTAGE: Clients.IN_DOUBT,
    Impact.PARTIAL_OUTAGE: Clients.PARTLY_SERVED,
    Impact.OUTAGE: Clients.NOT_SERVED,
}


@frozen(kw_only=True)
class Situation:
    """The cluster at the moment of a message. Ignored warnings are left out."""

    cluster: str
    leader: str
    services: Sequence[ServiceStatus]
    """Those of the leader."""
    is_last_majority: bool = False
    """A voter is missing, and the cluster would not survive the loss of another."""
    open: Sequence[LocatedCondition] = ()
    """What the history leaves open."""
    holding: Mapping[ConditionKey, LocatedCondition] = field(factory=dict)
    """What holds now, whether it is recorded or not."""
    notices: Sequence[LocatedCondition] = ()
    """The leader's notices. Most never alert, but they may say that some clients are affected."""
    gone: Collection[ConditionKey] = ()
    """What is known not to hold now. An open condition that is neither here nor in
    `holding` cannot be checked."""
    drained: Collection[str] = ()
    missing_devices: DevicesBack | None = None
    """The count so far, if most devices have not followed the move to this leader."""
    is_move_recent: bool = False
    is_calling_devices: bool = False
    """The move is not recorded yet, so nobody knows how many devices follow it."""
    lacked_role: LacksRole | None = None
    """The leader lacks a role that a service follows. That is a fault only after a grace period."""

    @property
    def down(self) -> list[ServiceStatus]:
        """The services that clients miss."""
        return [each for each in self.services if impact_of_service(each) is not Impact.NONE]

    @property
    def unrecorded(self) -> list[LocatedCondition]:
        """What holds, but has not lasted yet."""
        recorded = {each.key for each in self.open}
        return [each for key, each in self.holding.items() if key not in recorded]

    @property
    def open_outages(self) -> list[LocatedCondition]:
        return [*filter(self.hits_clients, self.open)]

    def hits_clients(self, located: LocatedCondition) -> bool:
        """Return whether the condition is an outage while it holds, even if it does not now."""
        if located.kind is ServiceDown:
            service = self._service_of(located)
            return service is not None and is_vital(service)
        is_outage = impact_of(located.condition).is_outage
        return is_outage and can_hit_clients(located.node_id, self.leader)

    def stopped_service(self, located: LocatedCondition) -> str:
        """Return the service whose fault has ended only because an operator has stopped it."""
        service = self._service_of(located)
        return service.name if service and not service.wanted else ""

    def _service_of(self, located: LocatedCondition) -> ServiceStatus | None:
        fault = located.condition.read(ServiceDown)
        return next((it for it in self.services if fault and it.name == fault.service), None)

    @property
    def judgement(self) -> Judgement:
        present = (*self.holding.values(), *self.notices)
        return judge(self.leader, self.services, ((it.node_id, it.condition) for it in present))

    @property
    def clients(self) -> Clients:
        impact = self.judgement.impact
        if impact.is_outage:
            return _BY_IMPACT[impact]
        if self.lacked_role or self._has_unchecked_outage():
            return Clients.IN_DOUBT
        if self.missing_devices and self.is_move_recent:
            return Clients.IN_DOUBT
        if self.missing_devices or self.is_calling_devices or self._may_lack_traffic():
            return Clients.UNPROVEN
        return Clients.SERVED

    def _has_unchecked_outage(self) -> bool:
        """Return whether an outage is open that a new leader cannot rule out yet.

        A service that was down does not count, since the leader knows at once whether it runs.
        """
        inherited = (each for each in self.open_outages if each.kind is not ServiceDown)
        return any(each.key not in self.gone for each in inherited)

    def _may_lack_traffic(self) -> bool:
        """A silent network is no longer seen, perhaps because its clients have given up."""
        return any(each.kind.needs_traffic for each in self.open_outages)

    @property
    def is_clear(self) -> bool:
        is_down = any(each.wanted for each in self.down)
        is_missing = self.is_last_majority or any(it.is_dead_machine for it in self.unrecorded)
        return self.clients is Clients.SERVED and not (self.open or is_down or is_missing)


def is_crashing(service: ServiceStatus) -> bool:
    """It has failed again and again right after its start, and this start has not lasted yet."""
    return service.failures >= CRASHES and service.since_ms < 1000 * STABLE_SECONDS


def is_serving(node: Node) -> bool:
    """Return whether the leader may call the heartbeat. Only a certain, whole outage stops that."""
    services = node.services
    if not (services.has_tenure and services.has_no_failure):
        return False
    if any(not each.wanted or is_crashing(each) for each in filter(is_vital, services.status())):
        return False
    # A service that is down has been judged above, where a start or a restart is no outage.
    own = (it for it in node.conditions.current() if it.code != ServiceDown.code())
    return judge(node.node_id, (), (("", each) for each in own)).impact is not Impact.OUTAGE


async def situation_of(node: Node, cluster: str = "") -> Situation:
    """A follower asks the leader, and learns only of the members and the services.

    Raises NefiaError if no leader answers.
    """
    machine = await node.replica.applier.consistent_machine()
    history = machine.history_after(0)
    members = await node.list_members()
    if members.source != node.leader_id:
        raise node.replica.not_leader()
    voters = [each for each in members.members if each.voter]
    working = [it for it in voters if it.reachable and not (it.disk_stalled or it.lacks_cpu)]
    known = [it for it in open_conditions(history) if it.condition.level != "ignored"]
    holding, gone = _present(node, members)
    moves = [it for it in history if it.kind == Failover.kind() and it.term == node.term]
    now_ms = node.replica.cluster_ms(node.history.clock.now())
    is_recent = bool(moves) and now_ms < moves[-1].time_ms + RECENT_MOVE_MS
    cause = next((each.cause for each in members.members if each.id == members.source), None)
    return Situation(
        cluster=cluster,
        leader=members.source,
        services=members.services,
        is_last_majority=len(working) < len(voters) and len(working) - 1 <= len(voters) // 2,
        open=known,
        holding=holding,
        notices=_notices(node),
        gone=gone,
        drained=node.member_health.placement.drained,
        missing_devices=_missing_devices(moves[-1], members.services, is_recent) if moves else None,
        is_move_recent=is_recent,
        is_calling_devices=node.failovers.is_pending and bool(members.services),
        lacked_role=cause.read(LacksRole) if cause else None,
    )


def _present(
    node: Node, members: Members
) -> tuple[dict[ConditionKey, LocatedCondition], set[ConditionKey]]:
    """Return what is known to hold, and what is known to be gone."""
    survey = node.survey_conditions()
    holding: dict[ConditionKey, LocatedCondition] = {
        key: each for key, each in survey.holding.items() if each.condition.level != "ignored"
    }
    gone = {*survey.gone}
    for member in members.members:
        dead = LocatedCondition(member.id, MemberUnreachable(member.id).coded(), (member.id,))
        if member.reachable:
            gone.add(dead.key)
        else:
            holding.setdefault(dead.key, dead)
    return holding, gone


def _notices(node: Node) -> list[LocatedCondition]:
    own = (each for each in node.conditions.current() if each.level == "notice")
    return [LocatedCondition(concerned_node(each, node.node_id), each) for each in own]


def _missing_devices(
    move: Event, services: Sequence[ServiceStatus], is_recent: bool
) -> DevicesBack | None:
    """A few devices are always away. Those that have connected since the record count too."""
    failover = what_happened(move)
    if not isinstance(failover, Failover) or failover.devices is None:
        return None
    heard = sum(_heard(each.detail) for each in services if each.detail)
    answered = max(failover.devices.answered, heard)
    expected = failover.devices.connected
    is_enough = 2 * answered > expected or (answered >= LISTED_DEVICES and not is_recent)
    return None if is_enough else DevicesBack(expected, answered)


def _heard(tunnel: ServiceDetail) -> int:
    """A device that has followed the move still counts when it is switched off for the night."""
    listed = sum(each.latest_handshake is not None for each in tunnel.peers or ())
    return max(listed, tunnel.connected_count or 0)
