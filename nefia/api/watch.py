"""The events about a node and its cluster that the action `watch` reports, by their `event`."""

from typing import TypeAlias

from msgspec import Struct

from nefia.api.eligibility import Fitness
from nefia.api.members import MemberAddress
from nefia.api.remarks import Coded


class RoleEvent(Struct, tag_field="event", tag="role"):
    """This node's role has changed."""

    state: str
    """This node's new role."""
    term: int
    """This node's term."""
    reason: str
    """The reason for the change, as a clause."""
    cause: Coded | None = None
    """The reason for the change, with its code and data."""


class LeaderEvent(Struct, tag_field="event", tag="leader"):
    """The leader that this node knows has changed, or it knows none any more."""

    leader_id: str | None
    """The leader's id, or null if this node knows no leader."""
    leader_addr: str | None
    """The leader's address."""
    term: int
    """This node's term."""


class MembershipEvent(Struct, tag_field="event", tag="membership"):
    """The members have changed."""

    members: list[MemberAddress]
    """All members."""
    committed: bool
    """False when the change reaches the log, and true when it is committed."""


class FitnessEvent(Fitness, tag_field="event", tag="fitness", kw_only=True):
    """A member's eligibility to lead has changed. This event belongs to the kind `membership`."""

    id: str
    """The member's id."""


class ServiceEvent(Struct, tag_field="event", tag="service"):
    """The state of a service on this node has changed."""

    name: str
    """The service's name."""
    state: str
    """The service's new state."""
    term: int | None
    """The term in which the service was started."""
    error: str | None
    """The reason why the service has failed."""


class MissedEvent(Struct, tag_field="event", tag="missed"):
    """Some events are missing, because the client has read too slowly or the whole state was
    replaced."""

    count: int | None
    """The number of dropped events, or null if that is unknown."""


NodeEvent: TypeAlias = (
    RoleEvent | LeaderEvent | MembershipEvent | FitnessEvent | ServiceEvent | MissedEvent
)
