"""The actions by which the portal's administrators see the groups, and move people between them.

A *group* is only a name that access rules, people and devices share. It exists while one of them
has it. In requests, `""` stands for no group.
"""

from typing import Annotated

from msgspec import Meta, Struct

from nefia.api.hub.access import DryRun, Rule
from nefia.api.hub.access_answers import Regroupings
from nefia.api.hub.grants import PersonName
from nefia.api.hub.people import Person
from nefia.api.hub.portal import SmallPageLimit, WithSecret
from nefia.api.hub.tunnels import GroupName
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, NextCursor

MAX_LISTED = 200
"""The most people, and the most devices, that a request or an answer lists."""


class GroupSummary(Struct, kw_only=True):
    """A group, with who is in it and what it reaches."""

    name: str
    """The group's name. Empty for the people and devices without a group."""
    people: int
    """The number of people who have the group, or a device in it."""
    person_names: dict[str, str]
    """The names of the first 5 of those people, by id."""
    devices: int
    """The number of devices in the group that are not removed."""
    may_reach: tuple[Rule, ...] | None
    """What the access rules open to the group. Null if the tunnel has none."""
    guarded: tuple[str, ...]
    """The names and networks within its reach that an exception or an expectation guards."""
    similar_group: str | None
    """If the group has no rules, a group with rules whose name differs from it only in case."""


class GroupPage(Struct):
    """Some of the tunnel's groups."""

    groups: list[GroupSummary]
    """The groups, sorted by name without regard to case."""
    cursor: NextCursor


class PortalGroupList(WithSecret[GroupPage]):
    """List the groups that have rules, people or devices. For administrators. Internal."""

    action = "portal_group_list"
    reads_only = True

    limit: SmallPageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""


class GroupPerson(Struct):
    """A person in a group."""

    person: Person
    """The person."""
    devices: tuple[str, ...]
    """The names of the person's devices that are in the group."""


class GroupDetail(Struct):
    """A group with its members."""

    group: GroupSummary
    """The group."""
    people: list[GroupPerson]
    """The first 200 of the group's people, sorted by name."""
    unowned_devices: dict[str, str]
    """The names of the first 200 devices in the group that belong to nobody, by public key."""
    overridden_devices: dict[str, str]
    """The names of the first 200 devices that have this group as their own, but are in their
    person's, by public key. They return if that is cleared."""


class PortalGroup(WithSecret[GroupDetail]):
    """Return a group with its people. For administrators. Internal."""

    action = "portal_group"
    reads_only = True

    group: GroupName = ""


class GroupEffects(Struct):
    """What going into a group does to the access of people and devices."""

    regroupings: Regroupings
    in_effect: bool = True
    """If false, the change is committed, but a hub is down or has not applied it yet."""


class PortalNewcomers(WithSecret[GroupEffects]):
    """Say which guarded addresses these new devices would reach. For
    administrators. Internal."""

    action = "portal_newcomers"
    reads_only = True

    devices: Annotated[dict[str, str], Meta(max_length=MAX_LISTED)]
    """The group of each device, by the device's name."""


class PortalMovePeople(WithSecret[GroupEffects]):
    """Like `portal_set_person` with a group, for several people. It is one change, so if one of
    them cannot be changed, nobody is. For administrators. Internal."""

    action = "portal_move_people"

    people: Annotated[tuple[PersonName, ...], Meta(min_length=1, max_length=MAX_LISTED)]
    """The ids of the people."""
    group: str
    """The group of all of their devices from now on."""
    dry_run: DryRun = False
