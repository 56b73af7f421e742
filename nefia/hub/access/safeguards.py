"""Refuses a change of the policy that breaks an expectation, or that the portal may not make.

Both go by the flat rules of the result. So it does not matter whether the change is to a rule, a
name, an included group or the default.
"""

from collections.abc import Iterator
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.base.errors import Conflict, Permission
from nefia.hub.access import targets
from nefia.hub.access.blocks import ALL_PORTS, Block, ports_of, within, without
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import Wording, why
from nefia.state.records import AccessPolicy, Expectation, FlatRule, flatten

_ASK_OPERATOR = "only an operator can do that, with nefia tunnel access"

_FUTURE_GROUP = "(any other)"
"""Stands for the groups that the policy does not mention. It is no valid name of a group."""


class Violation(NamedTuple):
    group: str
    blocks: list[Block]
    """What the group reaches although it must not, or lacks although it must reach it."""


def bound_groups(policy: AccessPolicy, expected: Expectation) -> list[str]:
    """Return the groups that an expectation is about. The devices without a group are ""."""
    if not expected.only:
        return [expected.group]
    groups = sorted({"", _FUTURE_GROUP, *flatten(policy).by_group})
    return [group for group in groups if group not in expected.only]


def violations(
    terrain: Terrain, policy: AccessPolicy, expected: Expectation
) -> Iterator[Violation]:
    flat = flatten(policy)
    wanted = Block(terrain.addresses_in(policy, expected.to), ports_of(expected.ports))
    groups = bound_groups(policy, expected)
    if expected.only:
        far = terrain.groups_far_from(wanted, policy)
        groups = [group for group in groups if group not in far]
    for group in groups:
        opened = terrain.opened(terrain.leading_to(wanted, flat.rules_of(group)))
        if not expected.reaches:
            blocks = within(opened, [wanted])
        elif not expected.ports:  # An address counts as reached if any of its ports is open.
            blocks = without([wanted], [Block(each.addresses, ALL_PORTS) for each in opened])
        else:  # Like a rule, an expectation asks for a protected port only if it names that port.
            as_rules = [FlatRule(to, expected.ports) for to in policy.resolved(expected.to)]
            blocks = without(terrain.opened(as_rules), opened)
        if blocks:
            yield Violation(group, blocks)


def explain(
    terrain: Terrain, policy: AccessPolicy, expected: Expectation, violation: Violation
) -> str:
    if expected.reaches:
        first = violation.blocks[0]
        lacking = Wording(terrain, policy).of(first, policy.resolved(expected.to))
        return f"no rule opens {lacking.text}"
    return why(policy, violation.group, _opening_rule(terrain, policy, violation))


def _opening_rule(terrain: Terrain, policy: AccessPolicy, violation: Violation) -> FlatRule:
    """Return the first rule by which the group reaches what it must not."""
    return terrain.leading_to(violation.blocks[0], flatten(policy).rules_of(violation.group))[0]


def require_expectations(terrain: Terrain, before: AccessPolicy, after: AccessPolicy) -> None:
    """Raises Conflict. Switching the rules off is judged by the expectations that it would delete.

    An expectation can fail without a change of the policy, as when its address goes to a peer that
    `peers` opens. It then refuses only a change that makes it worse, and so never a repair.
    """
    if not after.is_restricted:
        after = AccessPolicy(names=before.names, expectations=before.expectations)
    moved = terrain.after_failover()
    for expected in after.expectations:
        _require(terrain, before, after, expected, when="afterwards")
        if not expected.reaches:
            _require(moved, before, after, expected, when="once another machine is the hub")


def _require(
    terrain: Terrain, before: AccessPolicy, after: AccessPolicy, expected: Expectation, when: str
) -> None:
    found = [*violations(terrain, after, expected)]
    earlier: dict[str, list[Block]] = {}
    if found and expected in before.expectations:
        earlier = dict(violations(terrain, before, expected))
    for group, blocks in found:
        if worse := without(blocks, earlier.get(group, ())):
            violation = Violation(group, worse)
            raise Conflict(
                f"this would break the expectation that {expected}: {when}, "
                f"{explain(terrain, after, expected, violation)}",
                hint=_how_to_satisfy(terrain, before, after, expected, violation),
                entry=str(expected),
            )


def _how_to_satisfy(
    terrain: Terrain,
    before: AccessPolicy,
    after: AccessPolicy,
    expected: Expectation,
    violation: Violation,
) -> str:
    if_outdated = (
        "if the expectation is out of date, an operator must first change it, with nefia tunnel "
        "access export and apply"
    )
    if expected.reaches:
        return if_outdated
    group = violation.group
    rule = _opening_rule(terrain, after, violation).written
    if rule is None:  # The default is `any`, or the rules are off.
        return if_outdated
    if rule.group != group and rule in before.rules:
        if not group:  # The default lends the rule to the devices without a group.
            return if_outdated
        return (
            f"{group} gets all that {rule.group} reaches, so give {group} rules of its own "
            f"instead; {if_outdated}"
        )
    if expected.to in (rule.to, *api.NAMED_TARGETS):  # No exception can be written for these.
        return if_outdated
    return f"a rule can leave out {api.in_short(expected.to)} as an exception; {if_outdated}"


def require_allowed_in_portal(terrain: Terrain, before: AccessPolicy, after: AccessPolicy) -> None:
    """Raise Permission for a change that only an operator may make.

    The portal may not switch the rules off, weaken an expectation, or open a port of the members or
    a link-local address that was closed to the group.
    """
    if before.is_restricted and not after.is_restricted:
        raise Permission("the portal cannot switch the rules off", hint=_ASK_OPERATOR)
    for expected in before.expectations:
        if _is_weakened(before, after, expected):
            cause = f"this would weaken the expectation that {expected}"
            raise Permission(cause, hint=_ASK_OPERATOR)
    old = flatten(before)
    for group, rules in flatten(after).by_group.items():
        had = set(old.rules_of(group))
        for rule in (each for each in rules if each not in had):
            protected = _protected_in(rule, terrain)
            if protected and not any(_is_part_of(rule, each) for each in had):
                cause = f"this would open {protected}: {why(after, group, rule)}"
                raise Permission(cause, hint=_ASK_OPERATOR)


def _is_weakened(before: AccessPolicy, after: AccessPolicy, expected: Expectation) -> bool:
    """Tell whether an expectation is deleted, or the name that it is about loses a network.

    Even a wider network is no substitute, because a wide network does not name a link-local
    address.
    """
    if expected not in after.expectations:
        return True
    old_networks = set(before.resolved(expected.to))
    new_networks = set(after.resolved(expected.to))
    return bool(old_networks - new_networks)


def _protected_in(rule: FlatRule, terrain: Terrain) -> str:
    """A members' port counts at any address, since a member may move there or join there."""
    port = targets.named_port(rule)
    if port in terrain.member_port_numbers:
        return f"port {port}, which the cluster's machines use among themselves"
    if targets.names_link_local(rule):
        return f"the link-local address {api.in_short(rule.to)}"
    return ""


def _is_part_of(new: FlatRule, old: FlatRule) -> bool:
    """Tell whether `new` is the rule `old` with the same exceptions, or with more."""
    if new.to != old.to or new.ports != old.ports:
        return False
    no_longer_excluded = Spans.of_networks(old.excluded) - Spans.of_networks(new.excluded)
    return not no_longer_excluded
