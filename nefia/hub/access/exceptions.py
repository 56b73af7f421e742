"""Makes an exception that a command adds hold for its whole group.

A new hub lets staff reach 10.1.0.0/24. Rules only allow, so "any except payroll" beside that rule
would close nothing. Its author means that staff do not reach payroll, so the older rule gets the
exception too.

A policy file states all rules at once, and does not come here.
"""

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from nefia.api.hub import access as api
from nefia.base.errors import Conflict
from nefia.hub.access import edits
from nefia.hub.access.blocks import Block, ports_of
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import why
from nefia.state.records import AccessPolicy, AccessRule, flatten


class _Closing(NamedTuple):
    """What a group must not reach: an exception, on the ports of the rules that bring it."""

    group: str
    place: str
    """The exception as it is written."""
    block: Block


def enforced(
    service: str, terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> AccessPolicy:
    """Narrow the groups' other rules by the exceptions of the rules that were just `added`.

    Raises Conflict if a group would still reach an exception by a group that it includes.
    """
    closings = [*_closings(terrain, policy, added)]
    if not closings:
        return policy
    as_asked = {each for rule in added for each in edits.variants_of(rule, policy.rules)}
    rules = set(as_asked)
    for rule in set(policy.rules) - as_asked:
        places = _opened_by(rule, closings, terrain, policy)
        if not places:
            rules.add(rule)
        elif not _lies_within(rule, places, terrain, policy):
            rules.add(replace(rule, excluded=tuple(sorted({*rule.excluded, *places}))))
    narrowed = replace(policy, rules=tuple(sorted(rules)))
    narrowed.check()
    for closing in closings:
        _require_not_inherited(service, terrain, narrowed, closing)
    return narrowed


def _closings(
    terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> Iterator[_Closing]:
    ports: defaultdict[tuple[str, str], Spans] = defaultdict(Spans)
    for rule in added:
        for place in rule.excluded:
            ports[rule.group, place] |= ports_of(rule.ports)
    for (group, place), closed in ports.items():
        yield _Closing(group, place, Block(terrain.addresses_in(policy, place), closed))


def _opened_by(
    rule: AccessRule, closings: list[_Closing], terrain: Terrain, policy: AccessPolicy
) -> list[str]:
    """Return the exceptions that a rule would undo, also after a failover or for a later peer."""
    if rule.to == api.HUB:
        addresses = terrain.addresses(api.HUB) | terrain.after_failover().addresses(api.HUB)
    elif rule.to == api.PEERS or api.named_group(rule.to):
        addresses = terrain.addresses(api.PEERS) | terrain.in_tunnel
    else:
        addresses = terrain.addresses_in(policy, rule.to)
    excepted = Spans.union(terrain.addresses_in(policy, each) for each in rule.excluded)
    opened = Block(addresses - excepted, ports_of(rule.ports))
    return [it.place for it in closings if it.group == rule.group and it.block.overlaps(opened)]


def _lies_within(
    rule: AccessRule, places: list[str], terrain: Terrain, policy: AccessPolicy
) -> bool:
    """Tell whether these exceptions leave nothing of a rule. A word's addresses can change."""
    if rule.to in api.NAMED_TARGETS or api.named_group(rule.to):
        return False
    excepted = Spans.union(terrain.addresses_in(policy, each) for each in places)
    return not terrain.addresses_in(policy, rule.to) - excepted


def _require_not_inherited(
    service: str, terrain: Terrain, policy: AccessPolicy, closing: _Closing
) -> None:
    """Another group's rule is not narrowed, since that group would lose what nobody has named."""
    group = closing.group
    rules = flatten(policy).rules_of(group)
    inherited = [each for each in rules if each.written and each.written.group != group]
    leading = terrain.leading_to(closing.block, inherited)
    leading += terrain.after_failover().leading_to(closing.block, inherited)
    if not leading:
        return
    rule = leading[0].written
    assert rule is not None
    place = api.in_short(closing.place)
    options = ["--service", service]
    if rule.ports:
        options += ["--port", rule.ports]
    if _lies_within(rule, [closing.place], terrain, policy):
        verb = "revoke"
    else:
        verb = "allow"
        options += ["--except", place]
    names = ["--", rule.group] if rule.group.startswith("-") else [rule.group]
    command = ["nefia", "tunnel", "access", verb, *options, *names, api.in_short(rule.to)]
    raise Conflict(
        f"{group} would still reach {place}: {why(policy, group, leading[0])}",
        hint=f"give {group} rules of its own instead of those of {rule.group}, or first close "
        f"{place} to {rule.group} too: {shlex.join(command)}",
    )
