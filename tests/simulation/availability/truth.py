"""Works out which nodes could work, from the faults and from what Raft permits.

Some links neither work nor fail for certain, such as one that flaps. A promise never relies on
them: a node is *able* if it can do without them, and nobody would do better only if that also holds
with them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection

from nefia.raft.quorum import majority
from tests.simulation.availability.bounds import HARMLESS_CUT_SECONDS, RESUMED_CUT_SECONDS, Bounds
from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.availability.world import FaultyWorld

SEVERING = frozenset({Kind.CUT, Kind.TCP, Kind.PORT})

Link = Callable[[str, str], bool]


def conditions_of(world: FaultyWorld) -> object:
    """Return a value that changes whenever a new `Truth` is needed."""
    voters = {each.voters for each in world.checkers.undecided_configurations()}
    return tuple(world.faults), voters, world.leaving


class Truth:
    """What holds under the present faults, in every configuration that may be in force."""

    def __init__(self, world: FaultyWorld) -> None:
        self._world = world
        self._faults = tuple(world.faults)
        self._electorates = [each.voters for each in world.checkers.undecided_configurations()]
        self._voters = frozenset[str]().union(*self._electorates)
        self._running = self._voters - self._with(Kind.CRASH) - self._with(Kind.FREEZE)
        self._storing = self._running - self._with(Kind.STALLED)
        self._committing = {name for name in self._storing if self._commit_seconds(name) < math.inf}
        self.eligible = self._running - world.witnesses - self._with(Kind.UNFIT)
        self.able = self.eligible & self._committing - {world.leaving}
        """The eligible servers that exchange large messages with a majority whose disks work."""
        self.bounds = Bounds(
            timeout=max(world.options_of(name).election_timeout for name in self._voters),
            sync=max(map(world.sync_seconds, self._storing), default=0.0),
        )
        self.flaps = [each for each in self._faults if each.kind is Kind.FLAP]
        self.is_kill = [f.kind for f in self._faults if f.kind is not Kind.SLOW] == [Kind.CRASH]
        """True if one node was killed, and nothing else is wrong but slow disks."""

    def __str__(self) -> str:
        return (
            f"{'; '.join(map(str, self._faults))}; able: {sorted(self.able)}; "
            f"voters: {[sorted(each) for each in self._electorates]}; "
            f"witnesses: {sorted(self._world.witnesses)}"
        )

    def _with(self, kind: Kind) -> set[str]:
        return {name for each in self._faults if each.kind is kind for name in each.nodes}

    # Links.

    def _between(self, one: str, other: str) -> list[Fault]:
        return [each for each in self._faults if each.touches(one, other)]

    def _may_carry_small(self, one: str, other: str) -> bool:
        return not any(each.kind in SEVERING for each in self._between(one, other))

    def _may_carry_large(self, one: str, other: str) -> bool:
        is_lost = any(each.kind is Kind.MTU and (one, other) in each.pairs for each in self._faults)
        return self._may_carry_small(one, other) and not is_lost

    def _carries_heartbeats(self, one: str, other: str) -> bool:
        faults = [each for each in self._between(one, other) if each.kind is not Kind.MTU]
        match faults:
            case [Fault(kind=Kind.FLAP, seconds=seconds)]:
                return seconds <= HARMLESS_CUT_SECONDS and not self._world.network.blocks_udp
            case _:
                return all(each.kind is Kind.UDP for each in faults)

    def _carries_all(self, one: str, other: str) -> bool:
        kinds = {each.kind for each in self._between(one, other)}
        return self._carries_heartbeats(one, other) and Kind.MTU not in kinds

    # Majorities.

    def _majorities(self, name: str, among: Collection[str], link: Link) -> list[bool]:
        """Return, for each configuration, whether the node reaches a majority with itself in it."""
        reached = {other for other in among if link(name, other)}
        return [
            name in reached & voters and len(reached & voters) >= majority(voters)
            for voters in self._electorates
        ]

    def _commit_seconds(self, name: str, doubtful: Link | None = None) -> float:
        """Return the slowest sync in the node's quickest majority, or infinity if it has none.

        With `doubtful`, such links suffice, and so does any one configuration.
        """
        sync_seconds = self._world.sync_seconds
        for seconds in sorted(set(map(sync_seconds, self._storing))):
            quick = [other for other in self._storing if sync_seconds(other) <= seconds]
            majorities = self._majorities(name, quick, doubtful or self._carries_all)
            if any(majorities) if doubtful else all(majorities):
                return seconds
        return math.inf

    def _is_electable(self, name: str) -> bool:
        logs = {other: self._world.up[other].raft.log for other in self._storing}
        ends = {other: (log.last_term, log.last_index) for other, log in logs.items()}
        votes = {o for o in ends if ends[o] <= ends[name] and self._carries_all(name, o)}
        voters = logs[name].configuration.voters
        return name in voters and len(votes & voters) >= majority(voters)

    # Promises.

    def can_work(self) -> bool:
        """Return whether Raft lets an able node lead, given the logs as they are now.

        Either a majority would vote for it, or it can get the log from a node that may lead.
        """
        found = set(filter(self._is_electable, self._committing))
        while found and not found & self.able:
            rest = self._committing - found
            if not (more := {n for n in rest if any(self._carries_all(n, o) for o in found)}):
                return False
            found |= more
        return bool(found)

    def must_go_on(self, owner: str) -> bool:
        """Return whether the owner keeps its lease, and no other node would do better."""
        # A voter may not renew a lease before it has stored the term.
        terms = {name: disk.hard_state.term for name, disk in self._world.disks.items()}
        following = [name for name in self._running if terms[name] >= terms[owner]]
        has_lease = all(self._majorities(owner, following, self._carries_heartbeats))
        if not has_lease or owner not in self.eligible or owner == self._world.leaving:
            return False
        # Nodes that can commit small changes do better than one that cannot write at all.
        can_write = all(self._majorities(owner, self._storing, self._may_carry_small))
        link = self._may_carry_large if can_write else self._may_carry_small
        own = self._commit_seconds(owner)
        return all(own <= self._commit_seconds(other, link) for other in self.eligible - {owner})

    def must_resume(self, owner: str) -> bool:
        """Return whether the only fault is a cut that all links share, and a leader outlasts."""
        match self._faults:
            case [Fault(kind=Kind.FLAP, seconds=seconds, pairs=pairs)]:
                return (
                    seconds <= RESUMED_CUT_SECONDS
                    and set(pairs) == set(self._world.pairs())
                    and not self._world.network.blocks_udp
                    and owner in self.eligible - {self._world.leaving}
                )
            case _:
                return False
