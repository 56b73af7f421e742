"""An access policy as people write it, and the flat rules to which it reduces.

Only `flatten` knows what names, included groups and the default mean. The kernel's tables, and all
answers about who reaches what, are made from its result. It subtracts and merges no networks, so
each target of a flat rule is one that somebody has written.

Log entries are checked with this code, so a change needs a new feature level.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, NamedTuple

from msgspec import UNSET, msgpack
from msgspec.structs import replace

from nefia.api.hub import access
from nefia.base.errors import InvalidArgument, TooLarge
from nefia.state import validation
from nefia.state.levels import Since, trimmed
from nefia.state.records.record import Value
from nefia.state.tunnels import validation as tunnel_validation

_CACHED_POLICIES = 8


class AccessRule(Value, frozen=True, order=True):
    """Lets the peers of `group` open connections. The API's `WrittenRule` describes the fields."""

    group: str
    to: str
    ports: str = ""
    excluded: Annotated[tuple[str, ...], Since(8)] = ()
    comment: Annotated[str, Since(9)] = ""

    def shown(self) -> access.Rule:
        return access.Rule(self.to, self.ports or None, self.excluded or UNSET)

    def __str__(self) -> str:
        text = f"{self.group} may reach {access.in_short(self.to)}"
        if self.excluded:
            text += f" except {' and '.join(map(access.in_short, self.excluded))}"
        return f"{text} on {self.ports}" if self.ports else text


class NamedNetworks(Value, frozen=True, order=True):
    name: str
    networks: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.name} is {', '.join(map(access.in_short, self.networks))}"


class Inclusion(Value, frozen=True, order=True):
    """`group` has all rules of `included`, and of the groups that `included` includes."""

    group: str
    included: str

    def __str__(self) -> str:
        return f"{self.group} includes {self.included}"


class Expectation(Value, frozen=True, order=True):
    """The API's `Expected` describes the fields. The leader judges it before each change."""

    group: str
    to: str
    reaches: bool
    ports: str = ""
    only: Annotated[tuple[str, ...], Since(9)] = ()
    """If set, all groups but these must not reach the target. `group` is then empty."""

    def __str__(self) -> str:
        if self.only:
            claim = f"only {' and '.join(map(access.group_in_words, self.only))} may reach"
        elif self.reaches:
            claim = f"{access.group_in_words(self.group)} must reach"
        else:
            claim = f"{access.group_in_words(self.group)} must not reach"
        text = f"{claim} {access.in_short(self.to)}"
        return f"{text} on {self.ports}" if self.ports else text


class FlatRule(NamedTuple):
    """A rule without names."""

    to: str
    """A network, `hub`, `peers`, `group:NAME`, `internet` or `any`."""
    ports: str = ""
    excluded: tuple[str, ...] = ()
    """Networks."""
    written: AccessRule | None = None
    """The rule from which it comes. None for the default `any`, and while the rules are off."""

    def shown(self) -> access.Rule:
        return access.Rule(self.to, self.ports or None, self.excluded or UNSET)


class FlatPolicy(NamedTuple):
    by_group: Mapping[str, tuple[FlatRule, ...]]
    """The rules of each group that has some. The peers without a group are under ""."""
    of_others: tuple[FlatRule, ...] = ()
    """The rules of any other group. It reaches nothing, unless the tunnel's rules are off."""

    def rules_of(self, group: str) -> tuple[FlatRule, ...]:
        return self.by_group.get(group, self.of_others)

    def shown_for(self, group: str) -> tuple[access.Rule, ...]:
        """A rule that the group has in two ways appears once."""
        return tuple(dict.fromkeys(rule.shown() for rule in self.rules_of(group)))


class AccessPolicy(Value, frozen=True):
    """The API's `Policy` describes the fields. The leader keeps each tuple sorted."""

    default: str = access.UNRESTRICTED
    rules: tuple[AccessRule, ...] = ()
    names: tuple[NamedNetworks, ...] = ()
    inclusions: tuple[Inclusion, ...] = ()
    expectations: tuple[Expectation, ...] = ()

    @property
    def is_restricted(self) -> bool:
        return self.default != access.UNRESTRICTED

    @property
    def digest(self) -> str:
        """Log entries carry it, so a later field must not change it while that is unset."""
        return sha256(msgpack.encode(trimmed(self))).hexdigest()

    @property
    def networks_by_name(self) -> dict[str, tuple[str, ...]]:
        return {each.name: each.networks for each in self.names}

    def resolved(self, target: str) -> tuple[str, ...]:
        """Return the networks of a name, and any other target as it is."""
        return next((each.networks for each in self.names if each.name == target), (target,))

    def may_reach(self, group: str) -> tuple[access.Rule, ...]:
        """Return the rules that apply to a group, each with the names that it was written with."""
        rules = flatten(self).rules_of(group)
        names = self.networks_by_name
        whole = {rule.to for rule in rules if not rule.ports and not rule.excluded}
        shown: dict[access.Rule, access.Rule] = {}
        for rule in rules:
            plain = rule.shown()
            in_names = _in_names(rule.written, names, whole) if rule.written else ""
            shown.setdefault(plain, replace(plain, in_names=in_names or UNSET))
        return tuple(shown.values())

    def check(self) -> None:
        """Raise InvalidArgument or TooLarge. The detail `entry` names the part that is at fault."""
        if self.is_restricted:
            access.check_default(self.default)
        elif entries := (*self.rules, *self.inclusions, *self.expectations):
            raise InvalidArgument(
                "a tunnel whose rules are off can have only names",
                hint="first give it a rule, or the default any, none or group:NAME",
                entry=str(entries[0]),
            )
        _check_names(self)
        _check_rules(self)
        _check_inclusions(self)
        _check_expectations(self)
        flatten(self)


@lru_cache(maxsize=_CACHED_POLICIES)
def flatten(policy: AccessPolicy) -> FlatPolicy:
    """Return the rules that apply to each group. Raises TooLarge if they exceed a limit."""
    everything = (FlatRule(access.ANY),)
    if not policy.is_restricted:
        return FlatPolicy({}, of_others=everything)
    names = policy.networks_by_name
    heirs = _heirs(policy)
    size = _Size()
    found: defaultdict[str, list[FlatRule]] = defaultdict(list)
    for rule in policy.rules:
        excluded = [network for each in rule.excluded for network in names.get(each, (each,))]
        for group in (rule.group, *heirs.get(rule.group, ())):
            for to in names.get(rule.to, (rule.to,)):
                size.count(group, rule, len(excluded))
                found[group].append(FlatRule(to, rule.ports, _touching(to, excluded), rule))
    by_group = {group: tuple(rules) for group, rules in found.items()}
    if policy.default == access.ANY:
        by_group[""] = everything
    elif (default_group := access.named_group(policy.default)) in by_group:
        by_group[""] = by_group[default_group]
    return FlatPolicy(by_group)


def _in_names(rule: AccessRule, names: Mapping[str, tuple[str, ...]], whole: set[str]) -> str:
    """Return a rule's target and exceptions, or "" if it uses no name.

    `whole` are the networks that other rules open whole. Such an exception would read as closed.
    """
    if names.keys().isdisjoint((rule.to, *rule.excluded)):
        return ""
    closed = [each for each in rule.excluded if not whole.issuperset(names.get(each, (each,)))]
    return f"{rule.to} except {' and '.join(closed)}" if closed else rule.to


def _touching(to: str, excluded: list[str]) -> tuple[str, ...]:
    """Leave out the exceptions that lie outside a target's network."""
    if not access.is_network(to):
        return tuple(excluded)
    return tuple([each for each in excluded if tunnel_validation.overlap(to, each)])


def _heirs(policy: AccessPolicy) -> dict[str, list[str]]:
    """Return for each included group the groups that include it, directly or through others."""
    direct: defaultdict[str, list[str]] = defaultdict(list)
    for each in policy.inclusions:
        direct[each.included].append(each.group)
    heirs = {}
    for included, groups in direct.items():
        found: set[str] = set()
        waiting = [*groups]
        while waiting:
            group = waiting.pop()
            if group not in found:
                found.add(group)
                waiting += direct.get(group, ())
        heirs[included] = sorted(found)
    return heirs


class _Size:
    """Counts flat rules while they are made, since a short policy can stand for millions."""

    def __init__(self) -> None:
        self._of_group: Counter[str] = Counter()
        self._rules = 0
        self._excluded = 0

    def count(self, group: str, rule: AccessRule, excluded: int) -> None:
        self._of_group[group] += 1
        self._rules += 1
        self._excluded += excluded
        if self._of_group[group] > access.MAX_GROUP_RULES:
            excess = f"the group {group} would have more than {access.MAX_GROUP_RULES} rules"
        elif self._rules > access.MAX_RULES:
            excess = f"the tunnel would have more than {access.MAX_RULES} rules"
        elif self._excluded > access.MAX_EXCLUDED_NETWORKS:
            excess = f"the rules would have more than {access.MAX_EXCLUDED_NETWORKS} exceptions"
        else:
            return
        raise TooLarge(
            f"{excess}, counting each network of a name and the rules of included groups",
            hint="use larger networks or ranges of ports",
            entry=str(rule),
        )


def _check_names(policy: AccessPolicy) -> None:
    if len(policy.networks_by_name) < len(policy.names):
        raise InvalidArgument("A name is defined twice.")
    count = 0
    for each in policy.names:
        access.checked_name(each.name)
        if not each.networks:
            raise InvalidArgument(f"The name {each.name} has no address.", entry=str(each))
        tunnel_validation.check_networks(each.name, each.networks, access.MAX_GROUP_RULES)
        count += len(each.networks)
        if count > access.MAX_NAMED_NETWORKS:
            limit = f"All names together may have {access.MAX_NAMED_NETWORKS} networks."
            raise TooLarge(limit, entry=str(each))


def _check_rules(policy: AccessPolicy) -> None:
    _check_count(policy.rules, access.MAX_RULES, "access rules")
    names = policy.networks_by_name
    for rule in policy.rules:
        _check_group(rule.group)
        validation.printable("comment", rule.comment, access.MAX_COMMENT_BYTES)
        if rule.to not in access.NAMED_TARGETS and not access.named_group(rule.to):
            _check_place(rule.to, names, rule)
        if rule.ports:
            access.parse_ports(rule.ports)
        if len(rule.excluded) > access.MAX_GROUP_RULES:
            raise TooLarge(f"A rule may have {access.MAX_GROUP_RULES} exceptions.")
        for each in rule.excluded:
            _check_place(each, names, rule)


def _check_inclusions(policy: AccessPolicy) -> None:
    _check_count(policy.inclusions, access.MAX_INCLUSIONS, "inclusions of a group in another")
    heirs = _heirs(policy)
    for each in policy.inclusions:
        _check_group(each.group)
        _check_group(each.included)
        if each.group == each.included:
            raise InvalidArgument(f"the group {each.group} cannot include itself", entry=str(each))
        if each.included in heirs.get(each.group, ()):
            raise InvalidArgument(
                f"the groups {each.group} and {each.included} would include each other",
                hint="put what they share into a third group, and let both include that",
                entry=str(each),
            )


def _check_expectations(policy: AccessPolicy) -> None:
    _check_count(policy.expectations, access.MAX_EXPECTATIONS, "expectations")
    names = policy.networks_by_name
    listed_groups = 0
    for each in policy.expectations:
        listed_groups += len(each.only)
        if listed_groups > access.MAX_ONLY_GROUPS:
            limit = f"All expectations together may list {access.MAX_ONLY_GROUPS} groups."
            raise TooLarge(limit, entry=str(each))
        if each.only and (each.group or each.reaches):
            raise InvalidArgument("An expectation is about one group, or about all but some.")
        for group in filter(None, (each.group, *each.only)):
            _check_group(group)
        if each.to in (access.ANY, access.PEERS) or access.named_group(each.to):
            raise InvalidArgument(
                f"an expectation cannot be about {each.to}",
                hint="give an address, a network, a name, hub or internet",
                entry=str(each),
            )
        if each.to not in (access.HUB, access.INTERNET):
            _check_place(each.to, names, each)
        if each.ports:
            access.parse_ports(each.ports)


def _check_count(entries: tuple[Value, ...], most: int, what: str) -> None:
    if len(entries) > most:
        raise TooLarge(f"A tunnel may have {most} {what}.", entry=str(entries[most]))


def _check_group(group: str) -> None:
    validation.not_empty("group", group)
    tunnel_validation.check_owner_and_group("", group)


def _check_place(place: str, names: Mapping[str, object], entry: Value) -> None:
    """Require a network or a defined name."""
    if access.is_network(place):
        tunnel_validation.span_of(place)
    elif place not in names:
        raise InvalidArgument(
            f'"{place}" is neither an address nor a defined name',
            hint="check its spelling, or define the name first",
            entry=str(entry),
        )
