"""Finds the rules by which groups reach a target, and what a change gains and loses them."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from nefia.api.hub.access_answers import AccessDifference, GroupMembers, ReachingGroup, Way
from nefia.hub.access import edits
from nefia.hub.access.blocks import Block, ports_of, within, without
from nefia.hub.access.spans import Spans
from nefia.hub.access.terrain import Terrain
from nefia.hub.access.wording import Wording, why
from nefia.state.records import AccessPolicy, AccessRule, FlatRule, flatten


class Question:
    """Who reaches some part of these flat targets, on one of these ports."""

    def __init__(
        self, terrain: Terrain, policy: AccessPolicy, targets: Sequence[str], ports: Sequence[str]
    ) -> None:
        self._terrain = terrain
        self._policy = policy
        self._flat = flatten(policy)
        self._wording = Wording(terrain, policy)
        self._targets = targets
        self.wanted = Block(
            addresses=Spans.union(map(terrain.addresses, targets)),
            ports=Spans.union(map(ports_of, ports or [""])),
        )

    @property
    def text(self) -> str:
        return self._wording.of(self.wanted, self._targets).text

    def reaching(self, members: GroupMembers) -> ReachingGroup:
        """Return the ways by which this group reaches the target. There may be none."""
        group = members.group or ""
        by_written: defaultdict[AccessRule | None, list[FlatRule]] = defaultdict(list)
        for rule in self._terrain.leading_to(self.wanted, self._flat.rules_of(group)):
            by_written[rule.written].append(rule)
        ways = [self._way(group, rules) for rules in by_written.values()]
        entries = edits.entries(sorted(filter(None, by_written)))
        if len(entries) == len(ways):
            return ReachingGroup(members, ways)
        joined = []
        for entry in entries:
            rules = [rule for each in edits.stored_rules(entry) for rule in by_written[each]]
            joined.append(self._way(group, rules, str(entry)))
        return ReachingGroup(members, ways, tuple(joined))

    def _way(self, group: str, rules: list[FlatRule], in_words: str = "") -> Way:
        parts = within(self._terrain.opened(rules), [self.wanted])
        reached = Block(
            addresses=Spans.union(each.addresses for each in parts),
            ports=Spans.union(each.ports for each in parts),
        )
        written = rules[0].written
        return Way(
            rule=edits.shown_rule(written) if written else None,
            text=why(self._policy, group, rules[0], in_words),
            only=None if reached == self.wanted else self._wording.of(reached, self._targets),
        )


class Difference(NamedTuple):
    """An `AccessDifference` before it is put into words, which takes longer than finding it."""

    group: str
    change: Literal["gains", "loses"]
    target: str
    block: Block
    is_protected: bool

    def shown(self, wording: Wording) -> AccessDifference:
        what = wording.of(self.block, [self.target])
        return AccessDifference(self.group or None, self.change, what, self.is_protected)


class Shift(NamedTuple):
    """The group of some devices before a change and after it. A change of the policy keeps it."""

    old_group: str
    group: str


def differences(
    terrain: Terrain, before: AccessPolicy, after: AccessPolicy, shifts: Iterable[Shift]
) -> list[Difference]:
    """Return the gains of these devices, and then their losses, under their group afterwards."""
    flat_before = flatten(before)
    flat_after = flatten(after)
    gains = []
    losses = []
    for old_group, group in shifts:
        old = flat_before.rules_of(old_group)
        new = flat_after.rules_of(group)
        if old != new:
            gains += [Difference(group, "gains", *it) for it in _beyond(terrain, new, old)]
            losses += [Difference(group, "loses", *it) for it in _beyond(terrain, old, new)]
    return gains + losses


def fair_share(found: list[Difference], most: int) -> list[Difference]:
    """Choose from each group's gains and losses in turn, so that no long list hides the others."""
    counts: Counter[tuple[str, str]] = Counter()
    ranked = []
    for position, each in enumerate(found):
        counts[each.group, each.change] += 1
        ranked.append((counts[each.group, each.change], position))
    chosen = sorted(position for _, position in sorted(ranked)[:most])
    return [found[position] for position in chosen]


def _beyond(
    terrain: Terrain, rules: Sequence[FlatRule], others: Sequence[FlatRule]
) -> Iterator[tuple[str, Block, bool]]:
    """Yield what `rules` open and `others` do not, with its target and whether it is protected.

    The protected part is yielded by itself. The other part can then read like a rule, without an
    exception for each member's port. An exception of `others` is yielded by itself too: somebody
    has cared about it, and it would otherwise be only a gap in a list of networks.
    """
    shared = set(others)
    other_blocks = [terrain.block(each) for each in others]
    excepted = Spans.of_networks(network for each in others for network in each.excluded)
    ports: defaultdict[tuple[str, Spans, bool], Spans] = defaultdict(Spans)
    for rule in rules:
        if rule in shared:
            continue
        for part in without([terrain.block(rule)], other_blocks):
            for addresses in (part.addresses & excepted, part.addresses - excepted):
                if without([Block(addresses, part.ports)], terrain.protected):
                    ports[rule.to, addresses, False] |= part.ports
        if named := within(terrain.opened([rule]), terrain.protected):
            for part in without(named, terrain.opened(others)):
                ports[rule.to, part.addresses, True] |= part.ports
    # An exception takes the same address from each rule that it narrows. That is one loss.
    target_of: dict[tuple[Block, bool], str] = {}
    for (target, addresses, is_protected), some in ports.items():
        target_of.setdefault((Block(addresses, some), is_protected), target)
    for (block, is_protected), target in target_of.items():
        yield target, block, is_protected
