"""Refuses a change of the policy that breaks an expectation, or that the portal may not make.

Both go by the flat rules of the result. So it does not matter whether the change is to a rule, a
name, an included group or the default.
"""

from __future__ import annotations

from nefia.api import access as api
from nefia.base.errors import Conflict, Permission
from nefia.hub.access import targets
from nefia.hub.access.blocks import ALL_PORTS, Block, ports_of, within, without
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import Wording, why
from nefia.state.records import AccessPolicy, Expectation, FlatRule, flatten

_ASK_OPERATOR = "only an operator can do that, with nefia tunnel access"


def violations(terrain: Terrain, policy: AccessPolicy, expected: Expectation) -> list[Block]:
    """Return what the group reaches although it must not, or lacks although it must reach it."""
    wanted = Block(terrain.addresses_in(policy, expected.to), ports_of(expected.ports))
    rules = terrain.leading_to(wanted, flatten(policy).rules_of(expected.group))
    opened = terrain.opened(rules)
    if not expected.reaches:
        return within(opened, [wanted])
    if not expected.ports:  # An address counts as reached if any of its ports is open.
        return without([wanted], [Block(each.addresses, ALL_PORTS) for each in opened])
    # Like a rule, an expectation asks for a protected port only if it names that port.
    as_rules = [FlatRule(to, expected.ports) for to in policy.resolved(expected.to)]
    return without(terrain.opened(as_rules), opened)


def explain(terrain: Terrain, policy: AccessPolicy, expected: Expectation, violation: Block) -> str:
    if expected.reaches:
        lacking = Wording(terrain, policy).of(violation, policy.resolved(expected.to))
        return f"no rule opens {lacking.text}"
    rules = terrain.leading_to(violation, flatten(policy).rules_of(expected.group))
    return why(policy, expected.group, rules[0])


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
    found = violations(terrain, after, expected)
    if found and expected in before.expectations:
        found = without(found, violations(terrain, before, expected))
    if found:
        raise Conflict(
            f"this would break the expectation that {expected}: {when}, "
            f"{explain(terrain, after, expected, found[0])}",
            hint="if it is out of date, an operator must first apply the present rules without it, "
            "with nefia tunnel access export and apply",
            entry=str(expected),
        )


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
