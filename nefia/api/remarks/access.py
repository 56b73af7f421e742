"""The warnings about access rules, and about the groups of devices."""

from typing import ClassVar

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, StatusWarning
from nefia.api.remarks.tunnels import TunnelListWarning


class AccessNotApplied(StatusWarning, tag="access_not_applied"):
    """The kernel lacks a change of the access rules or of the peers' groups."""

    headline = "{service}: a change of access is not in force"
    step = (
        "repair nftables on the leader. If the change cannot wait, move the hub with `nefia "
        "cluster transfer-leader`"
    )
    says = (
        "{service}: a change of access is not in force, since {error}. Until it is, the earlier "
        "rules apply, and no peer is added"
    )
    service: Public[str]
    error: str


class _DeviceList(TunnelListWarning):
    """Devices that share one problem."""

    problem: ClassVar[str]

    def fact(self) -> str:
        more = f" and {self.count - len(self.first)} more" if self.count > len(self.first) else ""
        return f"{self.service}: {self.problem.format(', '.join(self.first) + more)}"


class GroupLost(_DeviceList, tag="access_group_lost"):
    """Some devices have left a person, or have lost the group that they had of their own. They
    reach nothing until they get a group."""

    headline = "{service}: devices have lost their group, and reach nothing"
    step = (
        "give a machine a group with `nefia tunnel set`, and a device's person with `nefia person "
        "set`, or disable the device"
    )
    scope = "cluster"
    impact = Impact.LIMITATION
    problem = "these devices have lost their group, and reach nothing: {}"


class GroupMissing(_DeviceList, tag="access_group_missing"):
    """Some people's devices get the tunnel's default by an oversight. Another device of their
    person has a group that reaches less, or their person is at the provider, whose claims are meant
    to give the group. They are from an older release, or the settings have changed since."""

    level = "fault"  # type: ignore[assignment]
    headline = "{service}: devices lack their person's group"
    step = (
        "give each device's person a group with `nefia person set WHO --group NAME`. Staff also "
        "get one at their next sign-in"
    )
    scope = "cluster"
    problem = "these devices get the default access, although their person should have a group: {}"


class GroupsWithoutRules(TunnelListWarning, tag="access_groups_without_rules"):
    """Some peers are in a group that no access rule mentions, perhaps because of a typo."""

    headline = "{service}: a group has no access rules, and reaches nothing"
    step = "see `nefia tunnel access show`, and correct the peers' group or add a rule for it"
    scope = "cluster"
    similar: Public[tuple[str, ...]] = ()
    """The groups with rules whose names differ from one of these only in case."""

    def fact(self) -> str:
        said = self._says("the group {} has no access rules and reaches nothing")
        if self.similar:
            return f"{said}; it differs from {', '.join(self.similar)} only in case"
        return said

    def chosen_step(self) -> str:
        if self.similar:
            return "if that is a typo, give its people and devices the group {meant}"
        return self.step

    @property
    def meant(self) -> str:
        return self.similar[0]


class NothingBehindGateway(StatusWarning, tag="access_nothing_behind_gateway"):
    """A gateway has peers, but no access rule opens a network behind it. A new hub starts like that
    if its first peer is added without a route, as by its public key."""

    headline = "{service}: no rule opens anything behind the gateway"
    says = "{service} is a gateway, but no access rule opens a network behind it"
    step = (
        "open one with `nefia tunnel access allow {group} NETWORK --service {service}`. If the "
        "devices need only each other, run `nefia tunnel defaults --route '' --service {service}`"
    )
    scope = "cluster"
    impact = Impact.LIMITATION
    service: Public[str]
    group: Public[str]
    """The group whose rules the peers without a group get, or else `staff`."""


class AccessRulesOrphaned(StatusWarning, tag="access_rules_orphaned"):
    """A tunnel is unrestricted, and there are rules for one that may be its former name."""

    step = (
        "if you have renamed the tunnel, undo that or add the rules again. Once no tunnel needs "
        "the old rules, delete them with `nefia tunnel access off --service {former}`"
    )
    scope = "cluster"
    says = "{service} has no access rules, while those of {former} apply to no tunnel"
    service: Public[str]
    former: Public[str]
    """The tunnel that has the rules, but is not configured."""


class NamesDiffer(StatusWarning, tag="access_name_differs_in_dns"):
    """A name has other addresses in the hub's DNS than in the access rules. So the rules may guard
    an address that the server has left."""

    headline = "{service}: DNS and the access rules disagree on {name}"
    step = (
        "give the name the server's addresses with `nefia tunnel access name {name} ADDRESS`. Once "
        "the rules have them, let DNS follow with `nefia tunnel dns name {name}`"
    )
    scope = "cluster"
    subject_fields = ("service", "name")
    says = "{service}: {dns_name} is {in_dns}, but in the access rules {name} is {in_rules}"
    service: Public[str]
    name: Public[str]
    """The name in the access rules."""
    dns_name: Public[str]
    """The full name in DNS."""
    in_dns: Public[str]
    """Its addresses."""
    in_rules: Public[str]
    """The first addresses and networks of `name`."""


class PublishedNameUnanswered(StatusWarning, tag="access_published_name_unanswered"):
    """A name in the hub's DNS follows a name of the access rules that is missing, or that DNS
    cannot hold. A restore can cause that, if it adds another cluster's DNS to this one's rules."""

    headline = "{service}: {name} has no address"
    step = (
        "give the name that it follows a server's addresses with `nefia tunnel access name`. If "
        "nobody needs the name any more, run `nefia tunnel dns unname {name}`"
    )
    scope = "cluster"
    subject_fields = ("service", "name")
    says = "{service}: {name} has no address, since {why}"
    service: Public[str]
    name: Public[str]
    """The full name in DNS."""
    why: Public[str]
    """What is wrong with the name that it follows."""
