"""The faults of a role that exactly one node should have (`can_run_is_role`).

Every server shows them. Only the leader reports them, since a follower's report may be seconds old.
"""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, Impact


class RoleVacant(Fault, tag="role_vacant"):
    """No node has had a service's role for `role_grace`, as when a database has no primary."""

    says = "no reachable node has the role that {service} follows; {service} is on {leader}"
    headline = "no node has the role that {service} follows"
    step = (
        "look at the program that assigns the role, such as the database's manager. If a machine "
        "has the role, check that nefia runs there. `nefia cluster members -o wide` shows what "
        "each node's check has answered"
    )
    scope = "cluster"
    impact = Impact.OUTAGE
    is_replicated = True
    service: Public[str]
    leader: Public[str]
    """The node that runs the services without the role."""


class RoleContested(Fault, tag="role_contested"):
    """Several nodes have a service's role, as when a database has two primaries."""

    says = "several nodes have the role that {service} follows ({nodes}); {service} is on {leader}"
    headline = "several nodes have the role that {service} follows"
    step = (
        "ask the program that assigns the role which node is right, since nefia cannot tell. Once "
        "you know, take the role from the others with that program. If only one has the role, "
        "correct the check: each node must ask about itself, not through the virtual IP"
    )
    scope = "cluster"
    impact = Impact.SUSPECTED_OUTAGE
    is_replicated = True
    service: Public[str]
    nodes: Public[tuple[str, ...]]
    """The nodes on which the check passes."""
    leader: Public[str]


class RoleNotFollowed(Fault, tag="role_not_followed"):
    """One node has a service's role, but cannot take over the services."""

    says = "{holder} has the role that {service} follows, but {service} is still on {leader}"
    headline = "{service} has not followed its role to {holder}"
    step = (
        "resume {holder} if it is drained, repair it if it is not eligible to lead, or give the "
        "role to another node. `nefia cluster members -o wide` shows which applies"
    )
    scope = "cluster"
    impact = Impact.OUTAGE
    is_replicated = True
    service: Public[str]
    holder: Public[str]
    """The node with the role."""
    leader: Public[str]
