"""Finds the addresses within a gain from which the policy keeps somebody.

Staff have "office except payroll". The new rule "interns may reach office" breaks no expectation
about staff, and does not mention payroll. Its preview has to.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.api.hub.access_answers import GuardedGain
from nefia.base.errors import Conflict
from nefia.base.text import listed
from nefia.hub.access.blocks import ALL_PORTS, Block, by_addresses, within, without
from nefia.hub.access.questions import Difference, Shift, differences
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import Wording
from nefia.state.records import AccessPolicy, flatten


class Guard(NamedTuple):
    """An exception, or an expectation that keeps a group out."""

    place: str
    """Its target as it is written."""
    text: str
    group: str | None
    """The group that it keeps out, or None if it binds all groups but a few."""


def _guards(policy: AccessPolicy) -> Iterator[Guard]:
    for expected in policy.expectations:
        if expected.only:
            yield Guard(
                expected.to, f"other groups are kept from {api.in_short(expected.to)}", None
            )
        elif not expected.reaches:
            yield Guard(expected.to, str(expected), expected.group)
    for rule in policy.rules:
        for place in rule.excluded:
            yield Guard(
                place, f"a rule of {rule.group} leaves out {api.in_short(place)}", rule.group
            )


def has_guards(policy: AccessPolicy) -> bool:
    return any(_guards(policy))


def _guards_by_target(before: AccessPolicy, after: AccessPolicy) -> dict[str, list[Guard]]:
    """Return the guards of each flat target. What the change itself stops guarding counts too."""
    found: dict[str, list[Guard]] = {}
    for policy, prefix in ((after, ""), (before, "until now ")):
        for guard in _guards(policy):
            for target in policy.resolved(guard.place):
                found.setdefault(target, []).append(guard._replace(text=prefix + guard.text))
    return found


def _nearest(guards: list[Guard], group: str, policy: AccessPolicy) -> Guard:
    """Return the guard to cite for a group: its own, else an included group's, else any."""
    included = {it.written.group for it in flatten(policy).rules_of(group) if it.written}
    own = [each for each in guards if each.group in (group, None)]
    inherited = [each for each in guards if each.group in included]
    return (own or inherited or guards)[0]


def guarded_gains(
    terrain: Terrain, before: AccessPolicy, after: AccessPolicy, found: Iterable[Difference]
) -> Iterator[GuardedGain]:
    """Yield one of each group in turn, so that the caller can stop early and hide no group."""
    guards = _guards_by_target(before, after)
    all_guarded = Block(Spans.union(map(terrain.addresses, guards)), ALL_PORTS)
    wording = Wording(terrain, after, before)
    gained: defaultdict[str, list[Block]] = defaultdict(list)
    for each in found:
        if each.change == "gains" and each.block.overlaps(all_guarded):
            not_meant = [] if each.is_protected else terrain.protected
            gained[each.group] += without([each.block], not_meant)

    def of_group(group: str) -> Iterator[GuardedGain]:
        for target, of_target in guards.items():
            parts = within(gained[group], [Block(terrain.addresses(target), ALL_PORTS)])
            for part in by_addresses(parts):
                guard = _nearest(of_target, group, after)
                what = wording.of(part, [target])
                yield GuardedGain(group or None, what, guard.text, api.in_short(guard.place))

    waiting = deque(map(of_group, gained))
    while waiting:
        gains = waiting.popleft()
        if gain := next(gains, None):
            yield gain
            waiting.append(gains)


def reopened(
    terrain: Terrain, earlier: AccessPolicy, present: AccessPolicy, new: AccessPolicy
) -> GuardedGain | None:
    """Return a guarded address that `new` gives back to a group that had it under `earlier`."""
    if not has_guards(present):
        return None
    groups = {it for policy in (earlier, present, new) for it in flatten(policy).by_group}
    shifts = [Shift(group, group) for group in sorted({*groups, ""})]
    found = differences(terrain, present, new, shifts)
    if not any(guarded_gains(terrain, present, present, found)):
        return None
    vacated = Block(_vacated(earlier, present, new), ALL_PORTS)
    closed: defaultdict[str, list[Block]] = defaultdict(list)
    for each in differences(terrain, present, earlier, shifts):
        if each.change == "gains":
            closed[each.group] += without([each.block], [vacated])
    regained = [
        each._replace(block=part)
        for each in found
        for part in within([each.block], closed[each.group])
    ]
    return next(guarded_gains(terrain, present, present, regained), None)


def _vacated(earlier: AccessPolicy, present: AccessPolicy, new: AccessPolicy) -> Spans:
    """Return the addresses that a name leaves for one that it has not had: a server moves on."""
    left = Spans()
    for each in new.names:
        had = Spans.of_networks(earlier.networks_by_name.get(each.name, ()))
        has = Spans.of_networks(present.networks_by_name.get(each.name, ()))
        gets = Spans.of_networks(each.networks)
        if gets - has - had:
            left |= has - gets
    return left


def require_unmoved(before: AccessPolicy, after: AccessPolicy, hint: str) -> None:
    """Raise Conflict if a name that either policy guards is deleted, or loses an address."""
    guarded = {each.place for policy in (before, after) for each in _guards(policy)}
    old = before.networks_by_name
    if deleted := sorted(guarded & (old.keys() - after.networks_by_name.keys())):
        raise Conflict(f"this would delete the guarded name {deleted[0]}", hint=hint)
    for each in after.names:
        left = Spans.of_networks(old.get(each.name, ())) - Spans.of_networks(each.networks)
        if each.name in guarded and left:
            now = listed([*map(api.in_short, old[each.name])])
            then = listed([*map(api.in_short, each.networks)])
            raise Conflict(
                f"this would move the guarded name {each.name} from {now} to {then}",
                hint=hint,
                entry=str(each),
            )


def moved_into_reach(terrain: Terrain, before: AccessPolicy, after: AccessPolicy) -> Iterator[str]:
    """Warn if a guarded name gets an address at which a group reaches more of it than before.

    Payroll moves into the network of the lab. Contractors have had that network all along, so they
    gain no address, but they do gain payroll.
    """
    guarded = {each.place for each in _guards(after)}
    old = before.networks_by_name
    for each in after.names:
        if each.name not in guarded or old.get(each.name, each.networks) == each.networks:
            continue
        had = _open_ports(terrain, before, each.name)
        has = _open_ports(terrain, after, each.name)
        gaining = [
            api.group_in_words(group)
            for group, ports in sorted(has.items())
            if ports - had.get(group, Spans())
        ]
        if gaining and before.is_restricted:
            yield f"At its new address, {each.name} is more open than before to {listed(gaining)}."


def _open_ports(terrain: Terrain, policy: AccessPolicy, name: str) -> dict[str, Spans]:
    """Return for each group the ports on which it reaches some address of a name."""
    wanted = Block(terrain.addresses_in(policy, name), ALL_PORTS)
    found = {}
    for group, rules in flatten(policy).by_group.items():
        if leading := terrain.leading_to(wanted, rules):
            found[group] = Spans.union(terrain.block(rule).ports for rule in leading)
    return found
