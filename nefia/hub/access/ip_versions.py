"""Warns if a server is kept closed for one IP version, and open for the other.

The office is 10.1.0.0/24 and fd01::/64, but payroll is only 10.1.0.20. Then "office except payroll"
opens the server's IPv6 address, and the expectation that staff do not reach payroll still holds.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from nefia.api.hub import access as api
from nefia.api.hub.access_entries import RuleEntry
from nefia.base.text import listed
from nefia.hub.access import edits, safeguards
from nefia.hub.access.blocks import Block, ports_of
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.state.records import AccessPolicy, AccessRule, flatten

_ADDRESSES = {
    "IPv4": Spans.of_networks(["0.0.0.0/0"]),
    "IPv6": Spans.of_networks(["::/0"]) - Spans.of_networks(["fe80::/10"]),
}


class _Opening(NamedTuple):
    """An entry of the policy that opens addresses of both versions."""

    entry: RuleEntry
    target: Block
    """With what its exceptions leave out."""
    groups: set[str]
    """All that have it, also by an inclusion or by the default."""


def half_closed(terrain: Terrain, policy: AccessPolicy) -> Iterator[str]:
    """Yield a warning for each exception or expected target that has only one version."""
    if len(_versions(terrain.in_tunnel)) < len(_ADDRESSES):
        return
    openings = [*_openings(terrain, policy)]
    exposed: defaultdict[str, set[str]] = defaultdict(set)
    for place, groups in (
        *_by_exceptions(terrain, policy, openings),
        *_by_expectations(terrain, policy, openings),
    ):
        exposed[place] |= groups
    for place, groups in sorted(exposed.items()):
        [version] = _versions(terrain.addresses_in(policy, place))
        [other] = _ADDRESSES.keys() - {version}
        whom = listed([*map(api.group_in_words, sorted(groups))])
        where = f"to the name {place}" if api.is_name(place) else "beside this one"
        yield (
            f"{api.in_short(place)} is kept closed only for {version}, but the rules for {whom} "
            f"open {other} too. If the server has an {other} address, add that {where}."
        )


def _versions(addresses: Spans) -> list[str]:
    return [version for version, its in _ADDRESSES.items() if its.overlaps(addresses)]


def _openings(terrain: Terrain, policy: AccessPolicy) -> Iterator[_Opening]:
    holders: defaultdict[AccessRule | None, set[str]] = defaultdict(set)
    for group, rules in flatten(policy).by_group.items():
        for rule in rules:
            holders[rule.written].add(group)
    for entry in edits.entries(policy.rules):
        addresses = Spans.union(terrain.addresses_in(policy, each) for each in entry.to)
        excluded = Spans.union(terrain.addresses_in(policy, each) for each in entry.excluded)
        if len(_versions(addresses - excluded)) == len(_ADDRESSES):
            ports = Spans.union(map(ports_of, entry.ports or ("",)))
            groups = holders[edits.stored_rule(entry.rules[0])]
            yield _Opening(entry, Block(addresses, ports), groups)


def _by_exceptions(
    terrain: Terrain, policy: AccessPolicy, openings: list[_Opening]
) -> Iterator[tuple[str, set[str]]]:
    for opening in openings:
        for place in _unpaired(terrain, policy, opening.entry.excluded):
            if opening.target.addresses.overlaps(terrain.addresses_in(policy, place)):
                yield place, opening.groups


def _by_expectations(
    terrain: Terrain, policy: AccessPolicy, openings: list[_Opening]
) -> Iterator[tuple[str, set[str]]]:
    alike = defaultdict(list)
    for each in policy.expectations:
        if not each.reaches:
            alike[each.group, each.only, each.ports].append(each)
    for some in alike.values():
        bound = set(safeguards.bound_groups(policy, some[0]))
        for place in _unpaired(terrain, policy, [each.to for each in some]):
            closed = Block(terrain.addresses_in(policy, place), ports_of(some[0].ports))
            for opening in openings:
                if opening.target.overlaps(closed) and (groups := opening.groups & bound):
                    yield place, groups


def _unpaired(terrain: Terrain, policy: AccessPolicy, places: Iterable[str]) -> list[str]:
    """Return the places that have only one version, unless as many have only the other.

    So the list "10.1.0.20, fd01::20" counts as one server with both versions.
    """
    having_only: dict[str, list[str]] = {version: [] for version in _ADDRESSES}
    for place in places:
        versions = _versions(terrain.addresses_in(policy, place))
        if len(versions) == 1:
            having_only[versions[0]].append(place)
    fewer, more = sorted(having_only.values(), key=len)
    return more if len(more) > len(fewer) else []
