"""Warns of what is valid in a policy, but probably not what its author wanted."""

from collections.abc import Iterable, Iterator

from nefia.api.hub import access as api
from nefia.hub.access import exceptions, safeguards
from nefia.hub.access.blocks import ALL_PORTS, Block
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import why
from nefia.state.records import AccessPolicy, AccessRule, flatten


def failing_expectations(terrain: Terrain, policy: AccessPolicy) -> Iterator[str]:
    """Warn of each expectation, such as "guests must not reach payroll", that does not hold."""
    for expected in policy.expectations:
        if found := next(safeguards.violations(terrain, policy, expected), None):
            cause = safeguards.explain(terrain, policy, expected, found)
            yield f"The expectation that {expected} no longer holds: {cause}."


def futile_exceptions(terrain: Terrain, policy: AccessPolicy, group: str) -> Iterator[str]:
    """Warn of each exception that does not do what its author expects.

    "office except payroll" is futile if payroll is not in the office's network, or if another rule
    opens payroll to the group. A rule of its own that names payroll is meant to. Only the group's
    own exceptions are checked. A group that includes another group may well be meant to reach more.
    """
    own = [rule for rule in policy.rules if rule.group == group and rule.excluded]
    for exception in sorted({each for rule in own for each in rule.excluded}):
        having = [rule for rule in own if exception in rule.excluded]
        yield from _about_exception(terrain, policy, exception, having)


def _about_exception(
    terrain: Terrain, policy: AccessPolicy, exception: str, having: list[AccessRule]
) -> Iterator[str]:
    """Yield the warnings about one exception. `having` are the group's rules that have it."""
    group = having[0].group
    place = api.in_short(exception)
    targets = Spans.union(terrain.addresses_in(policy, rule.to) for rule in having)
    left_out = Block(
        addresses=terrain.addresses_in(policy, exception) & targets,
        ports=ALL_PORTS,
    )
    if not left_out.addresses:
        yield f"The exception {place} lies outside the target of its rule: {having[0]}."
    own = (rule for rule in policy.rules if rule.group == group)
    meant = {rule for rule in own if exceptions.is_about(rule, exception, terrain, policy)}
    unmeant = [each for each in flatten(policy).rules_of(group) if each.written not in meant]
    others = terrain.leading_to(left_out, unmeant)
    for cause in dict.fromkeys(why(policy, group, each) for each in others):
        yield f"Despite the exception, {group} still reaches {place} by another rule: {cause}."


def unknown_groups(policy: AccessPolicy, with_devices: Iterable[str]) -> Iterator[str]:
    """A group with a typo in its name reaches nothing, so no expectation would ever notice it."""
    with_rules = flatten(policy).by_group.keys()
    for each in policy.inclusions:
        if each.included not in with_rules:
            yield f"The group {each.group} includes {each.included}, which has no rules."
    expected = {group for each in policy.expectations for group in (each.group, *each.only)}
    for group in sorted(expected - {"", *with_rules, *with_devices}):
        yield f"An expectation is about the group {group}, which has neither rules nor devices."
