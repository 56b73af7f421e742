"""The actions that give many VPN peers to people at once.

An imported peer is a machine. Once it is *assigned* to a person, that person's group, expiry and
suspension apply to it. `PersonUnassigned` lists the machines, and `PersonAssignMany` applies the
list that an administrator has completed.
"""

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import Change, Params, Read, ReadResult
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import PersonName
from nefia.api.hub.people import DropGroup, EndKey, IsNamesake, KeepKey
from nefia.api.hub.portal import WithSecret
from nefia.api.hub.tunnels import Handover, NameOrKey, TunnelName

MAX_ASSIGNMENTS = 200


class Assignment(Params):
    """A peer, and the person who is to have it."""

    device: NameOrKey
    person: PersonName
    """As in `person_show`. A name that nobody has adds a person without a provider."""
    drop_group: DropGroup = False
    end_key: EndKey = False
    keep_key: KeepKey = False
    is_namesake: IsNamesake = False


AssignmentList: TypeAlias = Annotated[
    tuple[Assignment, ...],
    Meta(min_length=1, max_length=MAX_ASSIGNMENTS, description="The peers and their people."),
]


class Rights(Struct):
    """What is in force for a peer."""

    person: str | None
    """The name of its person."""
    state: str
    """`active`, `disabled` or `expired`."""
    group: str | None
    """Its group, or `(lost)` if it reaches nothing until it gets one."""
    expires_at: str | None
    """The earlier of its own expiry and its person's. Null means never."""


class AssignmentResult(Struct, kw_only=True):
    """What one assignment does."""

    device: str
    """The peer's name, or what was given if there is no such peer."""
    problem: str | None = None
    """Why it cannot be made. The other fields are then unset."""
    person_id: str | None = None
    """The id of the person who gets the peer."""
    issuer: str | None = None
    """That person's provider."""
    is_new_person: bool = False
    """That person is added."""
    changes: bool = False
    """The peer does not belong to that person yet."""
    before: Rights | None = None
    """The peer before."""
    after: Rights | None = None
    """The peer afterwards."""
    handover: Handover | None = None
    """If the assignment `changes` the peer's person, what the peer keeps."""
    public_key: str | None = None
    """The peer's key before. It is also set with a `problem`, if there is such a peer."""
    former_person_id: str | None = None
    """The id of the peer's person before."""
    choices: dict[str, str] = {}
    """In the portal, the first people whom a name may mean, in words by id. The `problem` ends once
    the assignment has an id or `is_namesake`."""


class Assigned(Struct):
    """The result of many assignments."""

    results: list[AssignmentResult]
    """One for each assignment, in the same order."""
    changed: bool = False
    """The request has changed something."""
    in_effect: bool = True
    """If false, the change is committed, but a hub is down or has not applied it yet."""
    regroupings: Regroupings = ()
    may_reach: dict[str, str] = {}
    """What each group that a peer has afterwards may reach, in words. The key `""` stands for no
    group. Empty if the tunnel has no access rules."""


class PersonAssignMany(Change[Assigned]):
    """Give peers to people, and add the people who are missing. It is one change, so if one
    assignment has a `problem`, none is made. A peer that has its person already keeps its group and
    its key."""

    action = "person_assign_many"

    assignments: AssignmentList
    service: TunnelName = ""
    dry_run: bool = False
    """Change nothing, and answer also if there are problems."""


class Suggestion(Struct):
    """A machine, which belongs to nobody."""

    device: str
    """The peer's name, or its public key if another peer has that name too."""
    person: str
    """Its `owner`, in the spelling of an existing person if there is one. It may be empty."""


class Suggestions(ReadResult):
    suggestions: list[Suggestion]
    """The first 200, those with an owner first."""
    count: int
    """The number of all of them."""


class PersonUnassigned(Read[Suggestions]):
    """List the peers that still need a person."""

    action = "person_unassigned"

    service: TunnelName = ""


class PortalAssignMany(WithSecret[Assigned]):
    """Like `person_assign_many`, but a name alone selects no known person. For administrators.
    Internal."""

    action = "portal_assign_many"

    assignments: AssignmentList
    dry_run: bool = False
    """Change nothing, and answer also if there are problems."""


class PortalUnassigned(WithSecret[Suggestions]):
    """Like `person_unassigned`, without `locked` peers. For administrators. Internal."""

    action = "portal_unassigned"
    reads_only = True
