"""The events about a node and its cluster that the action `watch` reports, by their `event`."""

from __future__ import annotations

from typing import TypeAlias

from msgspec import Struct

from nefia.api.eligibility import Fitness
from nefia.api.members import MemberAddress
from nefia.api.remarks import Coded


class RoleEvent(Struct, tag_field="event", tag="role"):
    """This node's role has changed."""

    state: str
    """The new role."""
    term: int
    """Its term."""
    reason: str
    """Why, as a clause."""
    cause: Coded | None = None
    """The same, with its code and data."""


class LeaderEvent(Struct, tag_field="event", tag="leader"):
    """This node knows another leader, or none."""

    leader_id: str | None
    """The leader."""
    leader_addr: str | None
    """Its address."""
    term: int
    """Its term."""


class MembershipEvent(Struct, tag_field="event", tag="membership"):
    """The members have changed."""

    members: list[MemberAddress]
    """All members."""
    committed: bool
    """False when the change reaches the log, and true when it is committed."""


class FitnessEvent(Fitness, tag_field="event", tag="fitness", kw_only=True):
    """A member's eligibility to lead has changed. It belongs to the kind `membership`."""

    id: str
    """The member."""


class ServiceEvent(Struct, tag_field="event", tag="service"):
    """The state of a service on this node has changed."""

    name: str
    """The service."""
    state: str
    """Its new state."""
    term: int | None
    """The term in which it was started."""
    error: str | None
    """Why it has failed."""


class MissedEvent(Struct, tag_field="event", tag="missed"):
    """The client has read too slowly, or the whole state was replaced."""

    count: int | None
    """How many events were dropped, if that is known."""


NodeEvent: TypeAlias = (
    RoleEvent | LeaderEvent | MembershipEvent | FitnessEvent | ServiceEvent | MissedEvent
)
