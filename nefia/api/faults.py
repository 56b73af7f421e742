"""Finds the faults in a node's status.

The functions are pure, so the command line can apply them to a daemon of any version. On a follower
the caller may pass the leader's services, since only the leader knows whether they run.
"""

from collections.abc import Sequence
from typing import TypeAlias

from nefia.api.remarks import Coded, Fault
from nefia.api.remarks.faults import (
    DiskHangs,
    LogInRepair,
    MemberUnreachable,
    NodeUnfit,
    NoLeader,
    NotAVoter,
    ServiceDown,
    ServiceMissing,
    VotersSilent,
    WorkerAwaitsJobs,
)
from nefia.api.services import ServiceStatus
from nefia.api.status import PeerLink, Status

LeaderServices: TypeAlias = Sequence[ServiceStatus] | None
"""The leader's services, which a follower has fetched; None if it has not."""

MOVING_MS = 10_000
"""How long a follower takes a service that has not failed to be part of a switchover."""
IDLE_WORKER_MS = 1_000
"""A worker without a job stops within this time. With one, a switchover can take hours."""


def faults_of(status: Status, leader_services: LeaderServices = None) -> list[Fault]:
    """Return the faults that follow from the status, the most urgent first.

    A follower leaves out services that are merely moving, so that a switchover raises no alarm.
    """
    found: list[Fault] = []
    if status.state in ("Uninitialized", "Removed", "Learner"):
        found.append(NotAVoter(status.node_id, status.state))
    elif status.leader_id is None:
        found.append(NoLeader())
    if status.state != "Removed":  # The members refuse a removed node.
        found += map(unreachable, silent_voters(status))
    found += logs_in_repair(status)
    has_warning = status.evidence.stalled or status.evidence.not_storing
    if not (status.healthy or found or has_warning):
        found.append(VotersSilent())
    if hung := hung_disk(status):
        found.append(hung)
    fitness = status.evidence.fitness
    if fitness.is_fault:
        cause = fitness.cause or Coded("", "cause", fitness.unfit_because or "")
        found.append(NodeUnfit(status.node_id, cause))
    return services_down(status, leader_services, ignore_moving=True) + found


def services_down(
    status: Status, leader_services: LeaderServices = None, *, ignore_moving: bool = False
) -> list[Fault]:
    """Return a fault for each service that should run on the leader and does not."""
    leader = status.leader_id or ""
    services: Sequence[ServiceStatus]
    if status.state == "Leader":
        services = status.services
        missing = status.services_left_out
        ignore_moving = False
    elif leader_services is not None:
        services = leader_services
        names = {each.name for each in leader_services}
        missing = [each.name for each in status.services if each.wanted and each.name not in names]
    else:
        return []
    down = [
        _why_down(each, leader, services)
        for each in _without_idle_workers(services)
        if (each.wanted or each.awaits_jobs) and each.state != "running"
        if not (ignore_moving and _is_moving(each))
    ]
    return [*down, *(ServiceMissing(name, leader) for name in missing)]


def _without_idle_workers(services: Sequence[ServiceStatus]) -> Sequence[ServiceStatus]:
    """While one worker finishes its jobs, the others only wait for it."""
    if any(each.awaits_jobs and each.state == "stopping" for each in services):
        return [each for each in services if each.state == "stopping" or not each.awaits_jobs]
    return services


def _why_down(service: ServiceStatus, leader: str, services: Sequence[ServiceStatus]) -> Fault:
    if service.awaits_jobs:
        return WorkerAwaitsJobs(service.name, leader)
    served = {queue for each in services if each.state == "running" for queue in each.queues}
    return ServiceDown(
        service=service.name,
        state=service.state,
        leader=leader,
        error=service.error or "",
        waits_for=service.waits_for,
        held_up_by=service.held_up_by,
        holds_up=tuple(each.name for each in services if each.held_up_by == service.name),
        queues=tuple(queue for queue in service.queues if queue not in served),
    )


def _is_moving(service: ServiceStatus) -> bool:
    """Return whether a service that is not running may be starting or stopping as planned."""
    state = service.state
    error = service.error
    if service.awaits_jobs:
        return service.since_ms < IDLE_WORKER_MS
    if error and state in ("waiting", "starting"):
        return False
    if state == "stopped" and not error:
        return True  # A new leader has not begun its tenure, and `since_ms` is from before.
    # The error of a service that stops, or has just stopped, may be from long ago.
    return service.since_ms < MOVING_MS


def silent_voters(status: Status) -> list[PeerLink]:
    """The leader judges by answers to its heartbeats. Other nodes see only their connections."""
    evidence = status.evidence
    limit_ms = evidence.heartbeat_timeout_ms
    silent = []
    for peer in evidence.peers:
        heard_ms = peer.heard_ms
        if status.state == "Leader":
            answers = heard_ms is not None and heard_ms < limit_ms
            answers |= peer.id in status.evidence.stalled
        else:
            answers = peer.connected
        if peer.id in evidence.voters and not answers:
            silent.append(peer)
    return silent


def unreachable(peer: PeerLink) -> MemberUnreachable:
    """Return the fault of a peer that does not answer."""
    return MemberUnreachable(
        node=peer.id,
        address=peer.address,
        silent_ms=peer.heard_ms if peer.connected else peer.since_ms,
        is_connected=peer.connected,
        is_stopped=peer.said_goodbye,
        link_error=peer.error.removeprefix(f"{peer.address}: ").replace(f"{peer.address} ", "it "),
        dials_in=bool(peer.dials_in) and not (peer.connected or peer.said_goodbye),
    )


def logs_in_repair(status: Status) -> list[LogInRepair]:
    evidence = status.evidence
    nodes = [*([status.node_id] if evidence.healing else []), *evidence.healing_members]
    return [*map(LogInRepair, nodes)]


def hung_disk(status: Status) -> DiskHangs | None:
    pending_ms = status.evidence.write_out_ms
    if pending_ms is None or pending_ms < status.evidence.heartbeat_timeout_ms:
        return None
    if status.node_id in status.evidence.starved:  # A warning names that cause.
        return None
    return DiskHangs(status.node_id, pending_ms)
