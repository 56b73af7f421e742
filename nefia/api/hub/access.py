"""The actions on a tunnel's access rules.

A rule lets the peers of a *group* open connections to a *target*, such as `10.1.0.0/16`, perhaps
only on some ports. A *name* stands for a list of networks, and the *default* applies to peers
without a group. All of this together is the tunnel's *policy* (`access_policy`).
"""

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_interface
from typing import Annotated, Self, TypeAlias

from msgspec import UNSET, Meta, Struct, UnsetType

from nefia.api.action import Change, Read, ReadResult
from nefia.api.hub.access_answers import Advice, Effect, Reachers
from nefia.api.hub.access_policy import Policy
from nefia.api.losses import Accept
from nefia.api.values import DEFAULT_PAGE_RECORDS, Cursor, Name, PageLimit
from nefia.base.errors import InvalidArgument
from nefia.base.text import PEER_NAME, PEER_NAME_LETTERS, is_printable, quoted

# The state enforces these too, so they may change only with a new feature level.
MAX_RULES = 1_000
MAX_GROUP_RULES = 200
MAX_EXCLUDED_NETWORKS = 2_000
MAX_NAMED_NETWORKS = 1_000
MAX_INCLUSIONS = 200
MAX_EXPECTATIONS = 200
MAX_ONLY_GROUPS = 1_000
MAX_FILE_ID_CHARACTERS = 40
MAX_COMMENT_BYTES = 200
ANY = "any"
NONE = "none"
HUB = "hub"
PEERS = "peers"
INTERNET = "internet"
NAMED_TARGETS = (ANY, HUB, PEERS, INTERNET)
OF_GROUP = "group:"
UNRESTRICTED = "unrestricted"
"""The default of a policy whose rules are off."""
NO_GROUP = "(no group)"
"""How people read and write the peers without a group. It is no valid name of a group."""

_NAME = rf"(?![0-9])[{PEER_NAME_LETTERS}][{PEER_NAME_LETTERS}_-]{{0,39}}"
"""A name has no dot, colon or leading digit, so that it cannot be taken for a host or an address.
"""
_HOST_NAME = re.compile(r"(?:[\w-]+\.)*[0-9]*[a-z_-][\w-]*\.?", re.ASCII | re.IGNORECASE)
_PORTS = re.compile(r"(?:([1-9][0-9]{0,4})(?:-([1-9][0-9]{0,4}))?/)?(tcp|udp)|(icmp)")
ALL_PORTS = 0, 65_535

Tunnel: TypeAlias = Annotated[
    str, Meta(description="The name of the tunnel. Optional if there is only one.")
]
Targets: TypeAlias = Annotated[tuple[str, ...], Meta(max_length=MAX_GROUP_RULES)]
Default: TypeAlias = Annotated[
    str,
    Meta(
        description="What peers without a group may reach: `any`, `none`, or `group:NAME` for "
        "the same as that group."
    ),
]
DryRun: TypeAlias = Annotated[
    bool, Meta(description="Change nothing, but tell who would gain and lose what.")
]
SameHands: TypeAlias = Annotated[
    bool,
    Meta(description="It is the same human, so the files of a guest's devices are to stay valid."),
]


def is_name(text: str) -> bool:
    """Tell whether this can be a name for addresses and networks."""
    return text not in (*NAMED_TARGETS, NONE) and re.fullmatch(_NAME, text) is not None


def checked_group(text: str) -> str:
    if not re.fullmatch(PEER_NAME, text):
        hint = "write 1 to 40 letters, digits and ._@- that begin with a letter or digit"
        raise InvalidArgument(f"{quoted(text)} is not a group's name", hint=hint)
    return text


def checked_name(text: str) -> str:
    if not is_name(text):
        raise InvalidArgument(
            f"{quoted(text)} cannot be a name",
            hint="use up to 40 letters, digits, _ and -, beginning with a letter; any, none, hub, "
            "peers and internet are taken",
        )
    return text


def checked_comment(text: str) -> str:
    text = text.strip(" \n")
    if not is_printable(text) or len(text.encode()) > MAX_COMMENT_BYTES:
        hint = f"write one line of ordinary text, in up to {MAX_COMMENT_BYTES} bytes"
        raise InvalidArgument(f"{quoted(text)} cannot be a comment", hint=hint)
    return text


def is_network(target: str) -> bool:
    """Tell whether a target, as it is stored, is a network or an address."""
    return "/" in target


def in_short(target: str) -> str:
    """Return a target for people to read, in which a single address has no prefix length."""
    return target.removesuffix("/128" if ":" in target else "/32")


def group_in_words(group: str) -> str:
    return group or "devices without a group"


def in_other_case(group: str, others: Iterable[str]) -> str:
    """Return the one of `others` whose name differs from `group` only in case, or ""."""
    alike = (each for each in others if each != group and each.casefold() == group.casefold())
    return min(alike, default="")


def case_advice(group: str, with_rules: str) -> str:
    return (
        f"The groups {group} and {with_rules} differ only in case, and only {with_rules} has "
        f"rules. If they are meant to be one, move those in {group} to {with_rules}."
    )


def named_group(text: str) -> str:
    """Return the NAME of `group:NAME`, or "" for any other target or default."""
    return text.removeprefix(OF_GROUP) if re.fullmatch(OF_GROUP + PEER_NAME, text) else ""


def parse_ports(text: str) -> tuple[str, int, int]:
    """Return the protocol, and the first and last port. Raises InvalidArgument."""
    if found := _PORTS.fullmatch(text):
        first_text, last_text, tcp_or_udp, icmp = found.groups()
        first, last = ALL_PORTS
        if first_text:
            first = int(first_text)
            last = int(last_text or first_text)
        if first <= last <= ALL_PORTS[1]:
            return tcp_or_udp or icmp, first, last
    raise InvalidArgument(
        'Ports are written as "443/tcp", "8000-8100/udp", "tcp", "udp" or "icmp".'
    )


def checked_ports(text: str) -> str:
    """Return ports as they are stored. Raises InvalidArgument, which names the value."""
    with suppress(InvalidArgument):
        parse_ports(text.lower())
        return text.lower()
    hint = "write 443/tcp, 8000-8100/udp, tcp, udp or icmp"
    if not all(0 < int(each) <= ALL_PORTS[1] for each in re.findall("[0-9]{1,9}", text)):
        cause = f"is out of range: ports go from 1 to {ALL_PORTS[1]}"
    elif _PORTS.fullmatch(text.lower()):
        cause = "ends before it begins"
    elif _PORTS.fullmatch(f"{text}/tcp"):
        cause = "names no protocol"
        hint = f"write {text}/tcp or {text}/udp"
    elif "," in text:
        cause = "is a list"
        hint = "give each port separately, as in --port 80/tcp --port 443/tcp"
    else:
        cause = "is not a port with its protocol"
    raise InvalidArgument(f"{quoted(text)} {cause}", hint=hint)


def check_default(text: str) -> None:
    if text not in (ANY, NONE) and not named_group(text):
        raise InvalidArgument('The default is "any", "none" or "group:NAME".')


def checked_target(text: str) -> str:
    """Return a target with its network as it is stored. Raises InvalidArgument."""
    if text in NAMED_TARGETS or named_group(text) or is_name(text):
        return text
    hint = "give an address, a network, a name, hub, peers, group:NAME, internet or any"
    return _network(text, "target", hint)


def checked_question(text: str) -> str:
    """Like `checked_target`, but a name in DNS will do too."""
    return text if _HOST_NAME.fullmatch(text) else checked_target(text)


def checked_exception(text: str) -> str:
    if is_name(text):
        return text
    return _network(text, "exception", "give an address, a network or a name")


def checked_network(text: str) -> str:
    return _network(text, "address", "give an IP address, or a network such as 10.1.0.0/24")


def _network(text: str, kind: str, hint: str) -> str:
    try:
        given = ip_interface(text.replace("%", " "))  # This refuses a scope.
    except ValueError:
        raise InvalidArgument(f"{quoted(text)} is not a valid {kind}", hint=hint) from None
    if given.ip != given.network.network_address:
        hint = f"give {given.network} for the network, or {given.ip} for that host"
        raise InvalidArgument(f"{quoted(text)} has host bits", hint=hint)
    return str(given.network)


class Rule(Struct, frozen=True):
    """Something to which a peer may open connections."""

    to: str
    """A network, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: str | None = None
    """Such as `443/tcp`, `8000-8100/udp`, `tcp` or `icmp`. Null means all protocols."""
    excluded: tuple[str, ...] | UnsetType = UNSET
    """The networks that this rule does not open. Present if there are some."""
    in_names: str | UnsetType = UNSET
    """The target and its exceptions as they are written, such as `office except payroll`. Present
    in a `may_reach` if the rule uses a name."""


def described(rules: Sequence[Rule]) -> str:
    """Return what these rules open, such as `10.1.0.0/16 (22/tcp, icmp), hub`.

    After an exception, a comma would read as if the next target were excepted too.
    """
    lines = described_lines(rules)
    return ("; " if any(" except " in each for each in lines[:-1]) else ", ").join(lines)


def described_lines(rules: Sequence[Rule]) -> list[str]:
    """Return a line for each target that these rules open."""
    ports: dict[str, list[str | None]] = {}
    # An exception that another rule opens whole would read as if it were closed.
    whole = {rule.to for rule in rules if not rule.ports and not rule.excluded}
    for rule in rules:
        excluded = [each for each in rule.excluded or () if each not in whole]
        but = f" except {' and '.join(excluded)}" if excluded else ""
        ports.setdefault(rule.in_names or rule.to + but, []).append(rule.ports)
    lines = [
        to if None in some else f"{to} ({', '.join(dict.fromkeys(filter(None, some)))})"
        for to, some in ports.items()
    ]
    return lines or ["nothing"]


class GroupAccess(Struct):
    """A group that has rules or peers."""

    group: str
    """Its name."""
    peers: int
    """The number of its peers that are not removed."""
    rules: tuple[Rule, ...]
    """What they may reach, with names and included groups resolved. Without any, they reach
    nothing."""


class AccessRules(ReadResult):
    """A tunnel's access rules."""

    service: str
    """The name of the tunnel."""
    default: str | None
    """What peers without a group may reach: `any`, `none` or `group:NAME`. Null if access is not
    restricted at all."""
    ungrouped_peers: int
    """The number of peers without a group that are not removed, with those of the tunnel's file."""
    groups: list[GroupAccess]
    """The groups, sorted by name."""
    policy: Policy
    """The same as it was written."""
    warnings: tuple[str, ...] = ()
    """Likely mistakes in the policy. After a change, `effect` has them instead."""
    is_editable: bool | UnsetType = UNSET
    """Present for the portal: whether its administrators may change the rules."""
    published: dict[str, str] = {}  # noqa: RUF012
    """The names in the hub's DNS that follow a name of the policy, each with that name."""
    advice: tuple[Advice, ...] = ()
    """The `warnings` again, each with its remedy apart."""
    version: str = ""
    """Identifies the policy, for `based_on`. Empty from a leader before 0.10.0."""
    is_new_hub: bool = False
    """The tunnel has never had a peer, and nobody has decided on its rules. So it gets its first
    rules with its first peer."""


class AccessResult(Struct):
    """A tunnel's access rules after a change."""

    access: AccessRules
    """The rules as they are now, or would be after a dry run."""
    changed: bool
    """False if they were so already, and after a dry run."""
    in_effect: bool
    """If false, the change is committed, but the hub is down or has not applied it yet."""
    effect: Effect | None = None
    """Who gains and loses what. Null for a retry."""


class AccessShow(Read[AccessRules]):
    """Return a tunnel's access rules."""

    action = "tunnel_access"

    service: Tunnel = ""


class AccessWho(Read[Reachers]):
    """List the groups and devices that the access rules let reach a target, or a part of it."""

    action = "tunnel_access_who"

    to: Name
    """An address, a network, a name of the policy or of the hub's DNS, `hub`, `peers`,
    `group:NAME`, `internet` or `any`."""
    ports: Targets = ()
    """Such as `443/tcp`. Reaching one of them counts. By default any port does."""
    service: Tunnel = ""
    limit: PageLimit = DEFAULT_PAGE_RECORDS
    cursor: Cursor = ""

    def check(self) -> Self:
        self.to = checked_question(self.to)
        self.ports = tuple(map(checked_ports, self.ports))
        return self


class _OnRules(Change[AccessResult]):
    group: Name
    """The group of peers that the rules are for."""
    to: Targets = ()
    """Addresses, networks, names, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: Targets = ()
    """Such as `443/tcp`, `8000-8100/udp`, `tcp` or `icmp`."""
    service: Tunnel = ""

    def check(self) -> Self:
        self.to = tuple(map(checked_target, self.to))
        self.ports = tuple(map(checked_ports, self.ports))
        return self


class AccessAllow(_OnRules):
    """Add a rule for each target and port. Without `ports`, they open all protocols. The first rule
    restricts all peers of the tunnel, and needs `default` if some have no group. If it leaves a
    group without rules, that is the loss `groups_cut_off`."""

    action = "tunnel_access_allow"

    to: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_GROUP_RULES)]
    """Addresses, networks, names, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    default: Default = ""
    excluded: Targets = ()
    """Addresses, networks and names that the group does not reach afterwards, on these ports. Each
    rule of the group that opens them there gets them besides its other exceptions. It is refused
    if the group would still reach one by a group that it includes."""
    reset_exceptions: bool = False
    """Give the rule none of the earlier exceptions, neither its own nor those of its group."""
    dry_run: DryRun = False
    comment: str = ""
    """Why the rules are there (feature level 9). Without it, a rule that exists keeps its own."""
    accept: Accept = ()

    def check(self) -> Self:
        checked_comment(self.comment)
        self.excluded = tuple(map(checked_exception, self.excluded))
        check_default(self.default or NONE)
        return super().check()


class AccessRevoke(_OnRules):
    """Remove a group's rules: those with these targets and ports, or else all, with the groups that
    it includes. This also stops what its peers send on open connections, but not what a server
    sends to them. It is refused if a target or port has no such rule."""

    action = "tunnel_access_revoke"

    dry_run: DryRun = False


class AccessSetDefault(Change[AccessResult]):
    """Set what peers without a group may reach. Like a first rule, it restricts all peers. That may
    be the loss `groups_cut_off`."""

    action = "tunnel_access_default"

    default: Default
    service: Tunnel = ""
    dry_run: DryRun = False
    accept: Accept = ()

    def check(self) -> Self:
        check_default(self.default)
        return self


class AccessOff(Change[AccessResult]):
    """Delete a tunnel's whole policy, so that all its peers reach everything again. If it has
    rules, that is the loss `access_rules`."""

    action = "tunnel_access_off"

    service: Tunnel = ""
    dry_run: DryRun = False
    accept: Accept = ()


class AccessName(Change[AccessResult]):
    """Give a name to addresses and networks, or change what it stands for in all rules."""

    action = "tunnel_access_name"

    name: Name
    """Up to 40 letters, digits, `_` and `-`, beginning with a letter."""
    networks: Annotated[tuple[str, ...], Meta(min_length=1, max_length=MAX_GROUP_RULES)]
    """All addresses and networks for which it stands."""
    service: Tunnel = ""
    dry_run: DryRun = False

    def check(self) -> Self:
        checked_name(self.name)
        self.networks = tuple(map(checked_network, self.networks))
        return self


class AccessUnname(Change[AccessResult]):
    """Delete a name that no rule and no expectation uses."""

    action = "tunnel_access_unname"

    name: Name
    """The name."""
    service: Tunnel = ""
    dry_run: DryRun = False


class _OnInclusions(Change[AccessResult]):
    group: Name
    """The group that has the rules of the others."""
    included: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=MAX_INCLUSIONS)]
    """The other groups."""
    service: Tunnel = ""
    dry_run: DryRun = False


class AccessInclude(_OnInclusions):
    """Let a group reach all that other groups reach, now and later. A cycle is refused."""

    action = "tunnel_access_include"


class AccessUninclude(_OnInclusions):
    """Undo `tunnel_access_include`."""

    action = "tunnel_access_uninclude"


class AccessApply(Change[AccessResult]):
    """Replace a tunnel's whole policy in one commit, with its expectations. If one part of it is
    refused, the error has that part in words as `entry`. A policy that would undo a change which it
    has not seen is refused with `conflict`. Switching the rules on or off may be the loss
    `groups_cut_off` or `access_rules`."""

    action = "tunnel_access_apply"

    policy: Policy
    """The new policy."""
    service: Tunnel = ""
    dry_run: DryRun = False
    keep_guarded_names: bool = False
    """Refuse a policy that deletes or moves a name that an exception or an expectation guards, as
    an outdated file would."""
    based_on: Annotated[str, Meta(max_length=MAX_FILE_ID_CHARACTERS)] = ""
    """The `version` of the rules from which this policy was made."""
    file_id: Annotated[str, Meta(max_length=MAX_FILE_ID_CHARACTERS)] = ""
    """Identifies the policy's file through all its edits. Whichever file was applied last may be
    applied again, as long as it has each change that was made in another way since."""
    overwrite: bool = False
    """Also undo the changes that the policy has not seen."""
    saved_at: Annotated[int, Meta(ge=0, le=2**40)] = 0
    """When the file was last saved, in Unix seconds. It is refused if it is older than the file
    that has made the last change."""
    accept: Accept = ()


SwitchingChange: TypeAlias = AccessAllow | AccessSetDefault | AccessOff | AccessApply
"""The changes that can switch a tunnel's rules on or off."""
PolicyChange: TypeAlias = (
    SwitchingChange | AccessRevoke | AccessName | AccessUnname | AccessInclude | AccessUninclude
)
