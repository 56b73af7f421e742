"""The results of two questions about a tunnel's access rules.

`Reachers` answers "who can reach 10.1.0.5 on port 22?" with the groups, their rules and their
devices. `Effect` answers "what does this change of the rules do?" with what each group gains and
loses. `Regrouping` answers the same for a change of a device's group or person. The other classes
are parts of these.
"""

from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct

from nefia.api.action import ReadResult
from nefia.api.hub.access_policy import WrittenRule
from nefia.api.values import NextCursor

MAX_DIFFERENCES = 200
MAX_REGROUPINGS = 20
MAX_REGROUPED_DIFFERENCES = 20
MAX_REGROUPED_GUARDED = 30
MAX_LISTED_PLACES = 12
MAX_NAMED_MEMBERS = 5
UNCHECKED = "addresses that nefia could not check"
MORE_GUARDED = "this opens more addresses that an exception or an expectation guards"


class Destinations(Struct, frozen=True, kw_only=True):
    """Some ports at some addresses."""

    text: str
    """All of this in words, with the policy's names."""
    to: tuple[str, ...]
    """Networks, or one of `hub`, `peers`, `group:NAME`, `internet` and `any`."""
    excluded: tuple[str, ...]
    """The parts of `to` that are not meant."""
    ports: tuple[str, ...]
    """Such as `443/tcp` or `icmp`. Empty for all protocols."""
    excluded_ports: tuple[str, ...]
    """If `ports` is empty, the ports that are not meant."""
    is_cut: bool
    """A list had more than 12 items, and has only the first."""


class GroupMembers(Struct, frozen=True):
    """The active devices of a group, and their people."""

    group: str | None
    """Its name. Null for the devices without a group."""
    devices: int
    """The number of the devices."""
    people: int
    """The number of the people to whom they belong."""
    device_names: tuple[str, ...]
    """The names of the first 5 devices."""
    person_names: tuple[str, ...]
    """The names of the first 5 people."""
    inactive_devices: int
    """The number of its further devices that are disabled or expired, and may return."""

    def __str__(self) -> str:
        text = _counted(self.devices, "device", "devices", self.device_names)
        if self.people:
            text += f" of {_counted(self.people, 'person', 'people', self.person_names)}"
        if self.inactive_devices:
            text += f", besides {self.inactive_devices} disabled or expired"
        return text


def _counted(count: int, one: str, many: str, names: tuple[str, ...]) -> str:
    if not count:
        return f"no {one}"
    more = f" and {count - len(names)} more" if count > len(names) else ""
    return f"{count} {one if count == 1 else many} ({', '.join(names)}{more})"


class AccessDifference(Struct, frozen=True):
    """Something that a group reaches only before a change, or only after it."""

    group: str | None
    """The group. Null for the devices without one."""
    change: Literal["gains", "loses"]
    """Which of the two it is."""
    what: Destinations
    """What the group gains or loses."""
    is_protected: bool
    """These are members' ports or link-local addresses, which only a rule that names them opens. If
    false, none of those is meant, even where `what` has some."""

    def __str__(self) -> str:
        remark = ", which is closed unless a rule names it" if self.is_protected else ""
        return f"{self.change} {self.what.text}{remark}"


class GuardedGain(Struct, frozen=True):
    """A part of a gain that an exception or an expectation keeps from some group."""

    group: str | None
    """The group that gains it. Null for the devices without one."""
    what: Destinations
    """That part."""
    guard: str
    """The exception or the expectation, as a clause."""
    place: str = ""
    """The name or the network that it guards, as it is written."""

    def __str__(self) -> str:
        return f"this opens {self.what.text}, although {self.guard}"

    def told(self, whom: str) -> str:
        """Return the same clause, with those who gain."""
        return f"this opens {self.what.text} to {whom}, although {self.guard}"


class Regrouping(Struct, frozen=True, kw_only=True):
    """What some devices gain and lose by going from one group to another. A new device, and a
    device that changes hands, gain all that their group reaches."""

    service: str
    """The name of the devices' tunnel."""
    whom: str
    """The first 5 devices with their people, in words. A person without a device stands alone."""
    group: str | None
    """The group afterwards. Null for no group."""
    old_group: str | None
    """The group before. Null for no group, and if `is_newcomer`."""
    is_newcomer: bool
    """The devices are new, or have changed hands. Only their `guarded` gains are listed."""
    differences: tuple[AccessDifference, ...]
    """The first 20 gains and losses."""
    guarded: tuple[GuardedGain, ...]
    """The first 30 guarded addresses within all gains."""
    has_more_differences: bool = False
    """Some gains or losses are left out, of these devices or of further pairs of groups."""
    has_more_guarded: bool = False
    """Some guarded gains are left out, of these devices or of further pairs of groups."""
    reaches_nothing: bool = False
    """No rule applies to `group`."""
    similar_group: str | None = None
    """If `group` has no rules, a group with rules whose name differs from it only in case."""
    why_incomplete: str | None = None
    """Why the leader could not look up the addresses of the hub and of the devices. Gains and
    losses of those addresses are then missing, also guarded ones."""

    def __str__(self) -> str:
        new = self.group or "no group"
        if self.is_newcomer:
            return f"{self.whom}, in {new}"
        return f"{self.whom}, from {self.old_group or 'no group'} to {new}"

    @property
    def openings(self) -> list[str]:
        """A clause for each guarded gain, and one if there may be gains that are not known."""
        clauses = [each.told(self.whom) for each in self.guarded]
        if self.why_incomplete:
            clauses.append(f"this may open {UNCHECKED} to {self.whom}: {self.why_incomplete}")
        return [*clauses, MORE_GUARDED] if self.has_more_guarded else clauses


Regroupings: TypeAlias = Annotated[
    tuple[Regrouping, ...],
    Meta(
        description="Who gains and loses what, for the first 20 pairs of groups. Those with "
        "guarded gains come first."
    ),
]


class Advice(Struct, frozen=True):
    """A warning about a likely mistake in a policy."""

    text: str
    """What is wrong."""
    remedy: str = ""
    """A sentence with the command that corrects it, if `rules` or `needs_group` is set."""
    rules: tuple[WrittenRule, ...] = ()
    """The rules that are missing."""
    needs_group: bool = False
    """No rule can help, since the devices have no group."""

    def __str__(self) -> str:
        return f"{self.text} {self.remedy}" if self.remedy else self.text


class Effect(Struct, kw_only=True):
    """What a change of the access policy does."""

    edits: list[str]
    """A clause for each of the first 200 changes in the policy as it is written."""
    differences: list[AccessDifference]
    """The gains, and then the losses. Of more than 200, each group has its share."""
    more_differences: int
    """The number of those that are left out."""
    groups: list[GroupMembers]
    """Who is in each group that `differences` or `guarded` names."""
    warnings: list[str]
    """Likely mistakes in the changed policy, such as an exception that another rule undoes."""
    guarded: tuple[GuardedGain, ...] = ()
    """The guarded addresses within all gains. Of more than 200, each group has its share."""
    has_more_guarded: bool = False
    """Some of those are left out."""
    caused: tuple[Advice, ...] | None = None
    """The likely mistakes that the policy has only after the change."""
    advice: tuple[Advice, ...] = ()
    """The `warnings` with their remedies apart."""
    moved: tuple[str, ...] = ()
    """The `warnings` that say of a guarded name that it is more open at its new address."""


class Way(Struct):
    """A rule by which a group reaches a target."""

    rule: WrittenRule | None
    """The rule, which may be another group's. Null if the rules are off, or for the default
    `any`."""
    text: str
    """The rule in words."""
    only: Destinations | None
    """The part of the target and the ports that the rule opens. Null if it opens all."""


class ReachingGroup(Struct):
    """A group that reaches at least a part of a target."""

    members: GroupMembers
    """The group, and who is in it."""
    ways: list[Way]
    """The rules that let it in."""
    joined_ways: tuple[Way, ...] = ()
    """The same for people to read, with one way for the targets and ports that were written
    together. Its `rule` is the first of those. Empty if `ways` has none to join."""


class ReachingDevice(Struct):
    """An active device whose group reaches a target."""

    name: str
    """The peer's name."""
    group: str | None
    """Its group."""
    person: str | None
    """The id of its person."""
    person_name: str | None
    """That person's name."""
    source: str
    """`file` or `cluster`."""
    allowed_ips: tuple[str, ...]
    """Its addresses, and the networks behind it, whose hosts reach the same."""
    public_key: str = ""
    """Its public key."""


class Reachers(ReadResult):
    """Who may open connections to a target. All pages have the same groups."""

    service: str
    """The name of the tunnel."""
    target: str
    """The target and the ports in words."""
    groups: list[ReachingGroup]
    """The groups that reach it."""
    kept_out: list[str | None]
    """The other groups. Null stands for the devices without a group."""
    devices: list[ReachingDevice]
    """The devices that reach it, sorted by name."""
    cursor: NextCursor
    warnings: tuple[str, ...] = ()
    """What the answer leaves out: another tunnel whose devices reach the target too, or another
    address that the name has in DNS."""
