"""The health checks for load balancers. Each returns the reasons why it fails, or an empty list."""

from nefia.api.status import Status
from nefia.diagnosis.why import services_down


def not_ready(status: Status) -> list[str]:
    """Check that this node is a member, and leads with a valid lease or follows a leader."""
    state = status.state
    if state in ("Uninitialized", "Removed"):
        return [f"this node is not a member: its state is {state}"]
    if status.leader_id is None:
        return ["no leader is known"]
    return not_leading(status) if state == "Leader" else not_following(status)


def not_leading(status: Status) -> list[str]:
    """Check that this node leads with a valid lease, since a deposed leader must get no traffic."""
    if status.state != "Leader":
        return [f"this node is not the leader: its state is {status.state}"]
    left_ms = status.evidence.lease_left_ms
    return [] if left_ms is not None and left_ms > 0 else ["the lease has expired"]


def not_serving(status: Status) -> list[str]:
    """Check that this node leads and runs every service that no operator has stopped."""
    if reasons := not_leading(status):
        return reasons
    fitness = status.evidence.fitness
    if fitness.fitness in ("witness", "drained"):
        return [f"it runs no services: {fitness.unfit_because}"]
    return services_down(status)


def not_following(status: Status) -> list[str]:
    """Check that the leader was heard within `heartbeat_timeout`, so that reads are fresh."""
    if status.state not in ("Follower", "Learner"):
        return [f"this node is not a follower: its state is {status.state}"]
    if status.leader_id is None:
        return ["no leader is known"]
    heard_ms, limit_ms = status.last_contact_ms, status.evidence.heartbeat_timeout_ms
    if heard_ms is None or heard_ms >= limit_ms:
        return [f"the leader was not heard within {limit_ms} ms"]
    return []
