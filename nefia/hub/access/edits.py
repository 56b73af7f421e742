"""Edits an access policy, and converts it between its stored form and the API's form.

Each edit returns a new policy, whose entries are sorted so that equal policies compare equal. The
caller validates the result with `AccessPolicy.check`.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from nefia.api.hub import access as api
from nefia.api.hub.access_entries import RuleEntry, entries_of
from nefia.api.hub.access_policy import Expected, ExpectedOnly, Policy, WrittenRule
from nefia.base.errors import Conflict, NotFound
from nefia.config.tunnel.peer_names import as_stored
from nefia.state.records import AccessPolicy, AccessRule, Expectation, Inclusion, NamedNetworks
from nefia.state.tunnels.validation import check_group_size

_AS_SHOWN = "write targets and ports as nefia tunnel access show does"


def allow(
    policy: AccessPolicy, new: Iterable[AccessRule], *, resets_exceptions: bool = False
) -> AccessPolicy:
    """Add rules. A new rule replaces the old rules with the same group, target and ports.

    After "office except payroll", allowing "office" again still leaves payroll out, unless
    `resets_exceptions` is set. So a playbook that repeats an old rule opens nothing, and neither
    does adding a second exception. The old comment stays too, unless the new rule has one.

    "office except payroll" also replaces a plain rule for the office's network, such as a new hub
    has. Otherwise that rule would keep the office open once the new one is revoked.
    """
    rules = set(policy.rules)
    for rule in new:
        same = variants_of(rule, rules)
        rules -= same
        if rule.excluded:
            plain = {(rule.group, to, rule.ports, ()) for to in policy.resolved(rule.to)}
            rules = {it for it in rules if (it.group, it.to, it.ports, it.excluded) not in plain}
        for old in same or [rule]:
            kept = () if resets_exceptions else old.excluded
            excluded = _sorted((*kept, *rule.excluded))
            rules.add(replace(rule, excluded=excluded, comment=rule.comment or old.comment))
    return replace(policy, rules=tuple(sorted(rules)))


def variants_of(rule: AccessRule, rules: Iterable[AccessRule]) -> set[AccessRule]:
    """Return the rules that differ from this one at most in their exceptions and comments."""
    return {it for it in rules if (it.group, it.to, it.ports) == (rule.group, rule.to, rule.ports)}


def revoke(
    policy: AccessPolicy, group: str, targets: Sequence[str], ports: Sequence[str]
) -> AccessPolicy:
    """Without targets and ports, the group loses everything, also the groups that it includes.

    Raises NotFound for a target or port without a rule, which may be a typo.
    """
    own = [rule for rule in policy.rules if rule.group == group]
    included = included_by(policy, group)
    if included and not targets and not ports:
        return set_included(remove(policy, own), group, ())
    revoked = []
    # Here "" stands for a target or port that was not given, and matches every rule.
    for to, port in product(targets or ("",), ports or ("",)):
        found = [rule for rule in own if to in ("", rule.to) and port in ("", rule.ports)]
        if not found:
            which = " ".join(filter(None, (to, port))) or "anything"
            raise NotFound(f"{group} has no rule for {which}.", hint=_AS_SHOWN)
        revoked += found
    return remove(policy, revoked)


def remove(policy: AccessPolicy, rules: Iterable[AccessRule]) -> AccessPolicy:
    return replace(policy, rules=tuple(sorted({*policy.rules}.difference(rules))))


def set_name(policy: AccessPolicy, new: NamedNetworks) -> AccessPolicy:
    others = [each for each in policy.names if each.name != new.name]
    return replace(policy, names=tuple(sorted([*others, new])))


def unname(policy: AccessPolicy, name: str) -> AccessPolicy:
    """Delete a name for networks. Raises NotFound, and Conflict if the name is in use."""
    if name not in policy.networks_by_name:
        raise NotFound(f"there is no name {name}", hint="check its spelling")
    users: list[object] = [it for it in policy.rules if name == it.to or name in it.excluded]
    users += [each for each in policy.expectations if each.to == name]
    if users:
        raise Conflict(f"the name {name} is in use: {users[0]}", hint="remove that first")
    return replace(policy, names=tuple([each for each in policy.names if each.name != name]))


def included_by(policy: AccessPolicy, group: str) -> tuple[str, ...]:
    return tuple([each.included for each in policy.inclusions if each.group == group])


def set_included(policy: AccessPolicy, group: str, included: Iterable[str]) -> AccessPolicy:
    inclusions = {each for each in policy.inclusions if each.group != group}
    inclusions |= {Inclusion(group, each) for each in included}
    return replace(policy, inclusions=tuple(sorted(inclusions)))


def include(policy: AccessPolicy, group: str, others: Iterable[str]) -> AccessPolicy:
    return set_included(policy, group, (*included_by(policy, group), *others))


def uninclude(policy: AccessPolicy, group: str, others: Sequence[str]) -> AccessPolicy:
    """Raises NotFound."""
    included = included_by(policy, group)
    for each in others:
        if each not in included:
            raise NotFound(f"{group} does not include {each}", hint="see nefia tunnel access show")
    return set_included(policy, group, {*included}.difference(others))


def changes(before: AccessPolicy, after: AccessPolicy) -> Iterator[str]:
    """Yield a clause for each difference between two policies as they are written."""
    if before.default != after.default:
        yield f"the default changes from {before.default} to {after.default}"
    yield from changed_entries(before, after)


def changed_entries(before: AccessPolicy, after: AccessPolicy) -> Iterator[str]:
    """Like `changes`, without the default."""
    yield from changed_definitions(before, after)
    rules = changed_rules(before, after)
    for entry in entries(rules.removed):
        yield f"rule removed: {entry}"
    for entry in entries(rules.added):
        comment = f', with the comment "{entry.comment}"' if entry.comment else ""
        yield f"rule added: {entry}{comment}"


def changed_definitions(before: AccessPolicy, after: AccessPolicy) -> Iterator[str]:
    """Like `changes`, without the default and the rules that are added or removed."""
    yield from _changed("expectation", before.expectations, after.expectations)
    yield from _changed("name", before.names, after.names)
    yield from _changed("inclusion", before.inclusions, after.inclusions)
    for entry in entries(changed_rules(before, after).commented):
        what = f'comment "{entry.comment}" set' if entry.comment else "comment removed"
        yield f"{what}: {entry}"


class ChangedRules(NamedTuple):
    removed: list[AccessRule]
    added: list[AccessRule]
    commented: list[AccessRule]
    """The rules of which only the comment has changed, as they are afterwards."""


def changed_rules(before: AccessPolicy, after: AccessPolicy) -> ChangedRules:
    def bare(rule: AccessRule) -> AccessRule:
        return replace(rule, comment="")

    old = sorted({*before.rules} - {*after.rules})
    new = sorted({*after.rules} - {*before.rules})
    staying = {*map(bare, old)} & {*map(bare, new)}
    return ChangedRules(
        removed=[rule for rule in old if bare(rule) not in staying],
        added=[rule for rule in new if bare(rule) not in staying],
        commented=[rule for rule in new if bare(rule) in staying],
    )


def _changed(kind: str, old: Sequence[object], new: Sequence[object]) -> Iterator[str]:
    kept = {*old} & {*new}
    yield from (f"{kind} removed: {each}" for each in old if each not in kept)
    yield from (f"{kind} added: {each}" for each in new if each not in kept)


# From the API's form. These raise InvalidArgument.


def spelled(target: str) -> str:
    """Return a rule's target, such as `office` or `group:staff`, as it is stored."""
    group = api.named_group(target)
    return api.OF_GROUP + as_stored(group) if group else as_stored(target)


def stored_rule(rule: WrittenRule) -> AccessRule:
    return AccessRule(
        group=as_stored(rule.group),
        to=spelled(api.checked_target(rule.to)),
        ports=rule.ports and api.checked_ports(rule.ports),
        excluded=_sorted(spelled(api.checked_exception(each)) for each in rule.excluded),
        comment=api.checked_comment(rule.comment),
    )


def stored_rules(entry: RuleEntry) -> list[AccessRule]:
    """Return a rule for each target and port. Raises TooLarge too."""
    check_group_size(len(entry.to) * max(len(entry.ports), 1))
    return [*map(stored_rule, entry.rules)]


def stored_name(name: str, networks: Iterable[str]) -> NamedNetworks:
    return NamedNetworks(
        spelled(api.checked_name(name)), _sorted(map(api.checked_network, networks))
    )


def stored_expectation(expected: Expected | ExpectedOnly) -> Expectation:
    to = spelled(api.checked_target(expected.to))
    ports = expected.ports and api.checked_ports(expected.ports)
    if isinstance(expected, ExpectedOnly):
        only = _sorted(map(as_stored, expected.groups))
        return Expectation(group="", to=to, reaches=False, ports=ports, only=only)
    return Expectation(as_stored(expected.group), to, expected.reaches, ports)


def stored(policy: Policy) -> AccessPolicy:
    inclusions = {
        Inclusion(as_stored(group), as_stored(each))
        for group, included in policy.includes.items()
        for each in included
    }
    expectations = {*map(stored_expectation, policy.expectations)}
    expectations.update(map(stored_expectation, policy.only))
    return AccessPolicy(
        default=spelled(policy.default),
        rules=tuple(sorted({*map(stored_rule, policy.rules)})),
        names=tuple(sorted(stored_name(*each) for each in policy.names.items())),
        inclusions=tuple(sorted(inclusions)),
        expectations=tuple(sorted(expectations)),
    )


def _sorted(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(texts)))


# To the API's form.


def shown_rule(rule: AccessRule) -> WrittenRule:
    return WrittenRule(rule.group, rule.to, rule.ports, rule.excluded, rule.comment)


def entries(rules: Iterable[AccessRule]) -> list[RuleEntry]:
    return entries_of(map(shown_rule, rules))


def shown(policy: AccessPolicy) -> Policy:
    of_one_group = [each for each in policy.expectations if not each.only]
    return Policy(
        default=policy.default,
        names=policy.networks_by_name,
        includes={each.group: included_by(policy, each.group) for each in policy.inclusions},
        rules=tuple(map(shown_rule, policy.rules)),
        expectations=tuple(
            [Expected(it.group, it.to, it.reaches, it.ports) for it in of_one_group]
        ),
        only=tuple(
            [ExpectedOnly(it.only, it.to, it.ports) for it in policy.expectations if it.only]
        ),
    )
