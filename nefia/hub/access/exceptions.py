"""Makes an exception that a command adds hold for its whole group.

A new hub lets staff reach 10.1.0.0/24. Rules only allow, so "any except payroll" beside that rule
would close nothing. Its author means that staff do not reach payroll, so the older rule gets the
exception too (`enforced`).

Next month somebody allows staff "any except the cameras", and does not think of payroll. So a later
change keeps the exception, unless it names the excepted address (`upheld`). So does a wider rule of
a group that includes staff.

A policy file states all rules at once, and does not come here.
"""

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from nefia.api.hub import access as api
from nefia.base.errors import Conflict
from nefia.hub.access import edits
from nefia.hub.access.blocks import Block, ports_of, within, without
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import why
from nefia.state.records import AccessPolicy, AccessRule, FlatRule, flatten

MAX_REMEDIES = 8
"""The most commands that a refusal gives."""


class _Closing(NamedTuple):
    """What a group must not reach: an exception, on the ports of the rules that bring it."""

    group: str
    place: str
    """The exception as it is written."""
    block: Block


class _Leak(NamedTuple):
    """A rule of an included group that undoes an exception."""

    closing: _Closing
    rule: AccessRule
    flat: FlatRule


def enforced(
    service: str, terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> AccessPolicy:
    """Narrow the groups' other rules by the exceptions of the rules that were just `added`.

    Another group's rule is not narrowed, since that group would lose what nobody has named. So this
    raises Conflict if a group would still reach an exception by a group that it includes.
    """
    if not any(rule.excluded for rule in added):
        return policy
    narrowed = _narrowed(terrain, policy, added)
    narrowed.check()
    if leak := _first_leak(terrain, narrowed, added):
        group = leak.closing.group
        place = api.in_short(leak.closing.place)
        if commands := _remedies(service, terrain, narrowed, added):
            step = f"first close it to those groups too: {' && '.join(commands)}"
        else:
            who = shlex.join(["nefia", "tunnel", "access", "who", "--service", service, place])
            step = f"first close it to those groups too, which this lists: {who}"
        raise Conflict(
            f"{group} would still reach {place}: {why(narrowed, group, leak.flat)}",
            hint=f"give {group} rules of its own instead of the groups that it includes, or {step}",
        )
    return narrowed


def upheld(
    service: str,
    terrain: Terrain,
    before: AccessPolicy,
    after: AccessPolicy,
    reset: Collection[AccessRule] = (),
) -> AccessPolicy:
    """Give a group's exceptions to each of its rules that a change lets open them in passing.

    The exceptions of the groups that it includes count too. The rules in `reset` are meant to open
    all of their targets. Raises Conflict if a group would gain one of its own exceptions by a group
    that it includes.
    """
    closings: defaultdict[str, list[_Closing]] = defaultdict(list)
    for closing in _closings(terrain, after, after.rules):
        closings[closing.group].append(closing)
    if not closings:
        return after
    with_included = closings.copy()
    for group in {each.group for each in after.inclusions}:
        rules_of_group = {it.written for it in flatten(after).rules_of(group) if it.written}
        with_included[group] = [*_closings(terrain, after, rules_of_group)]
    settled = {each for rule in reset for each in edits.variants_of(rule, after.rules)}
    if before.names == after.names:
        settled.update(before.rules)
    rules = set()
    for rule in after.rules:
        places = []
        if rule not in settled:
            places = _newly_opened_by(rule, with_included[rule.group], terrain, before, after)
        rules.add(replace(rule, excluded=tuple(sorted({*rule.excluded, *places}))))
    kept = replace(after, rules=tuple(sorted(rules)))
    kept.check()
    for group in sorted({each.group for each in kept.inclusions}):
        if leak := _first_inherited_gain(closings[group], terrain, before, kept):
            raise _refusal_of_gain(service, terrain, kept, leak)
    return kept


def _newly_opened_by(
    rule: AccessRule,
    closings: list[_Closing],
    terrain: Terrain,
    before: AccessPolicy,
    after: AccessPolicy,
) -> list[str]:
    """Return the exceptions that a rule undoes in passing, and did not undo before the change."""
    if not closings:
        return []
    opened = _block_of(rule, terrain, after)
    variants = edits.variants_of(rule, before.rules)
    if rule in variants:
        variants = {rule}
    olds = {old: _block_of(old, terrain, before) for old in variants}
    places = []
    for closing in closings:
        place = closing.place
        if not opened.overlaps(closing.block) or is_about(rule, place, terrain, after):
            continue
        if any(place in old.excluded for old in olds):
            continue  # Somebody has taken the exception from this rule on purpose.
        had = []
        if api.is_network(place) or place in before.networks_by_name:
            # A server that moves into a rule's network is newly opened, though its address is not.
            former = terrain.addresses_in(before, place)
            had = [block for block in olds.values() if block.addresses.overlaps(former)]
        if without([opened & closing.block], had):
            places.append(place)
    return places


def is_about(rule: AccessRule, place: str, terrain: Terrain, policy: AccessPolicy) -> bool:
    """Tell whether a rule is about an exception or a part of it, and so is meant to open that.

    After "any except 10.0.0.0/8", that is so for 10.1.0.20. It is also so for `hub` and `peers`, if
    the tunnel's network lies in that range.
    """
    if rule.to in (api.HUB, api.PEERS) or api.named_group(rule.to):
        excepted = terrain.addresses_in(policy, place)
        networks = (Spans.of([each]) for each in terrain.in_tunnel.ranges)
        return any(it.overlaps(terrain.addresses(api.HUB)) and not it - excepted for it in networks)
    return _lies_within(rule, [place], terrain, policy)


def _first_inherited_gain(
    closings: list[_Closing], terrain: Terrain, before: AccessPolicy, after: AccessPolicy
) -> _Leak | None:
    """Find a new rule of an included group that gives a group one of its exceptions in passing."""
    if not closings:
        return None
    group = closings[0].group
    old = flatten(before).rules_of(group)
    new = flatten(after).rules_of(group)
    if new == old:
        return None
    for where in (terrain, terrain.after_failover()):
        had = where.opened(old)
        for closing, flat in product(closings, new):
            rule = flat.written
            if rule is None or rule.group == group or not where.leading_to(closing.block, [flat]):
                continue
            gained = without(within(where.opened([flat]), [closing.block]), had)
            if gained and not is_about(rule, closing.place, terrain, after):
                return _Leak(closing, rule, flat)
    return None


def _refusal_of_gain(service: str, terrain: Terrain, policy: AccessPolicy, leak: _Leak) -> Conflict:
    group = leak.closing.group
    place = api.in_short(leak.closing.place)
    close = " && ".join(_closing_in_passing(service, terrain, policy, leak))
    lift = _command("allow", service, AccessRule(group, leak.closing.place, leak.rule.ports))
    return Conflict(
        f"{group} would reach {place} despite its exception: {why(policy, group, leak.flat)}",
        hint=f"if {group} may reach it, first run {lift}; or else take it from the wider rules of "
        f"{leak.rule.group} and its included groups, and keep the rules that name it: {close}",
    )


def _closing_in_passing(
    service: str, terrain: Terrain, policy: AccessPolicy, leak: _Leak
) -> list[str]:
    """Return the commands after which an included group reaches an exception only by name.

    `--except` also removes "finance may reach payroll on 443/tcp", which is no cause of the
    refusal. So the last commands bring such rules back.
    """
    place = leak.closing.place
    commands = []
    closed = policy
    added = [replace(leak.rule, excluded=(place,))]
    while inner := _first_leak(terrain, closed, added):
        command, closed = _remedy(service, terrain, closed, inner)
        commands.append(command)
    commands.append(_command("allow", service, leak.rule, "--except", api.in_short(place)))
    closed = _narrowed(terrain, edits.allow(closed, added), added)
    for rule in policy.rules:
        if rule not in closed.rules and _lies_within(rule, [place], terrain, policy):
            more = [word for each in rule.excluded for word in ("--except", api.in_short(each))]
            if rule.comment:
                more += ["--comment", rule.comment]
            commands.append(_command("allow", service, rule, *more))
    return commands


def _narrowed(
    terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> AccessPolicy:
    closings = [*_closings(terrain, policy, added)]
    as_asked = {each for rule in added for each in edits.variants_of(rule, policy.rules)}
    rules = set(as_asked)
    for rule in set(policy.rules) - as_asked:
        places = _opened_by(rule, closings, terrain, policy)
        if not places:
            rules.add(rule)
        elif not _lies_within(rule, places, terrain, policy):
            rules.add(replace(rule, excluded=tuple(sorted({*rule.excluded, *places}))))
    return replace(policy, rules=tuple(sorted(rules)))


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
    """Return the exceptions that a rule would undo."""
    opened = _block_of(rule, terrain, policy)
    return [it.place for it in closings if it.group == rule.group and it.block.overlaps(opened)]


def _block_of(rule: AccessRule, terrain: Terrain, policy: AccessPolicy) -> Block:
    """Return what a rule opens, also after a failover or for a later peer."""
    if rule.to == api.HUB:
        addresses = terrain.addresses(api.HUB) | terrain.after_failover().addresses(api.HUB)
    elif rule.to == api.PEERS or api.named_group(rule.to):
        addresses = terrain.addresses(api.PEERS) | terrain.in_tunnel
    else:
        addresses = terrain.addresses_in(policy, rule.to)
    excepted = Spans.union(terrain.addresses_in(policy, each) for each in rule.excluded)
    return Block(addresses - excepted, ports_of(rule.ports))


def _lies_within(
    rule: AccessRule, places: list[str], terrain: Terrain, policy: AccessPolicy
) -> bool:
    """Tell whether these exceptions leave nothing of a rule. A word's addresses can change."""
    if rule.to in api.NAMED_TARGETS or api.named_group(rule.to):
        return False
    excepted = Spans.union(terrain.addresses_in(policy, each) for each in places)
    return not terrain.addresses_in(policy, rule.to) - excepted


def _first_leak(
    terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> _Leak | None:
    for closing in _closings(terrain, policy, added):
        rules = flatten(policy).rules_of(closing.group)
        inherited = [it for it in rules if it.written and it.written.group != closing.group]
        leading = terrain.leading_to(closing.block, inherited)
        leading += terrain.after_failover().leading_to(closing.block, inherited)
        if leading:
            assert leading[0].written is not None
            return _Leak(closing, leading[0].written, leading[0])
    return None


def _remedies(
    service: str, terrain: Terrain, policy: AccessPolicy, added: Collection[AccessRule]
) -> list[str]:
    """Return the commands that end all leaks, or none if they are too many.

    Each is tried on the policy that the earlier ones have left, so that all work when pasted.
    """
    commands: list[str] = []
    while leak := _first_leak(terrain, policy, added):
        if len(commands) == MAX_REMEDIES:
            return []
        command, policy = _remedy(service, terrain, policy, leak)
        commands.append(command)
    return commands


def _remedy(
    service: str, terrain: Terrain, policy: AccessPolicy, leak: _Leak
) -> tuple[str, AccessPolicy]:
    """Return the next command against a leak, and the policy after that command."""
    rule = leak.rule
    place = leak.closing.place
    if _lies_within(rule, [place], terrain, policy):
        revoked = edits.revoke(policy, rule.group, [rule.to], [rule.ports])
        return _command("revoke", service, rule), revoked
    added = [replace(rule, excluded=(place,))]
    # The included group's command would be refused in turn, if it inherits the address too.
    if inner := _first_leak(terrain, policy, added):
        return _remedy(service, terrain, policy, inner)
    narrowed = _narrowed(terrain, edits.allow(policy, added), added)
    return _command("allow", service, rule, "--except", api.in_short(place)), narrowed


def _command(verb: str, service: str, rule: AccessRule, *more: str) -> str:
    words = ["nefia", "tunnel", "access", verb, "--service", service]
    if rule.ports:
        words += ["--port", rule.ports]
    words += more
    if rule.group.startswith("-"):
        words.append("--")
    return shlex.join([*words, rule.group, api.in_short(rule.to)])
