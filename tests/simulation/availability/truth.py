"""Works out which nodes could work, from the faults and from what Raft permits.

Some links neither work nor fail for certain, such as one that flaps, one whose queue large changes
fill, or one whose round trip is above the documented limit. A promise never relies on them: a node
is *able* if it can do without them, and nobody would do better only if that also holds with them.
"""

import math
from collections.abc import Callable, Collection
from itertools import permutations

from nefia.raft.quorum import majority
from tests.simulation.availability.bounds import (
    HARMLESS_CUT_SECONDS,
    RESUMED_CUT_SECONDS,
    SINGLE_CUT_PAUSE_SECONDS,
    Bounds,
    round_trip_limit,
)
from tests.simulation.availability.faults import Fault, Kind
from tests.simulation.availability.world import BULK_BYTES, FaultyWorld
from tests.simulation.daemon_world import Pair

SEVERING = frozenset({Kind.CUT, Kind.TCP, Kind.PORT})

Link = Callable[[str, str], bool]


def conditions_of(world: FaultyWorld) -> object:
    """Return a value that changes whenever a new `Truth` is needed."""
    voters = {each.voters for each in world.checkers.undecided_configurations()}
    return tuple(world.faults), voters, world.leaving, world.switchovers


class Truth:
    """What holds under the present faults, in every configuration that may be in force."""

    def __init__(self, world: FaultyWorld) -> None:
        self._world = world
        self._faults = tuple(world.faults)
        self._electorates = [each.voters for each in world.checkers.undecided_configurations()]
        self._voters = frozenset[str]().union(*self._electorates)
        self._running = self._voters - world.nodes_with(Kind.CRASH) - world.nodes_with(Kind.FREEZE)
        self._storing = self._running - world.nodes_with(Kind.STALLED)
        self._committing = {name for name in self._storing if self._commit_seconds(name) < math.inf}
        self.eligible = self._running - world.witnesses - world.nodes_with(Kind.UNFIT)
        self.able = self.eligible & self._committing - {world.leaving}
        """The eligible servers that exchange large messages with a majority whose disks work."""
        restarted = self._storing & world.nodes_with(Kind.RESTARTED)
        self.bounds = Bounds(
            timeout=max(world.options_of(name).election_timeout for name in self._voters),
            sync=max(map(world.sync_seconds, self._storing), default=0.0),
            round_trip=self._longest_round_trip(),
            start=max((each.seconds for each in self._of(Kind.SLOW_START)), default=0.0),
            restarted_sync=max(map(world.sync_seconds, restarted), default=0.0),
            bulk=self._bulk_seconds(),
            cut=max((each.seconds for each in self._of(Kind.FLAP)), default=0.0),
        )
        self.flaps = self._of(Kind.FLAP, Kind.PAUSES, Kind.TURNS, Kind.NARROW)
        """The faults that recur."""
        has_far_link = any(self._is_too_far(*pair) for pair in self._slow_links())
        self.is_unsteady = bool(self.flaps) or has_far_link
        """True if some leader could lose its lease again and again."""
        self.is_kill = [f.kind for f in self._faults if f.kind is not Kind.SLOW] == [Kind.CRASH]
        """True if one node was killed, and nothing else is wrong but slow disks."""

    def __str__(self) -> str:
        return (
            f"{'; '.join(map(str, self._faults))}; able: {sorted(self.able)}; "
            f"voters: {[sorted(each) for each in self._electorates]}; "
            f"witnesses: {sorted(self._world.witnesses)}"
        )

    def _of(self, *kinds: Kind) -> list[Fault]:
        return [each for each in self._faults if each.kind in kinds]

    # Links.

    def _between(self, one: str, other: str) -> list[Fault]:
        return [each for each in self._faults if each.touches(one, other)]

    def _may_carry_small(self, one: str, other: str) -> bool:
        return not any(each.kind in SEVERING for each in self._between(one, other))

    def _may_carry_large(self, one: str, other: str) -> bool:
        is_lost = any(each.kind is Kind.MTU and (one, other) in each.pairs for each in self._faults)
        return self._may_carry_small(one, other) and not is_lost

    def _slow_links(self) -> list[Pair]:
        """Return the links between running voters that have a delay, from both of their ends."""
        delays = self._of(Kind.DELAY)
        pairs = permutations(sorted(self._running), 2)
        return [pair for pair in pairs if any(each.touches(*pair) for each in delays)]

    def _limit(self, leader: str) -> float:
        return round_trip_limit(self._world.options_of(leader))

    def _is_too_far(self, leader: str, other: str) -> bool:
        return self._world.network.longest_round_trip(leader, other) >= self._limit(leader)

    def _longest_round_trip(self) -> float:
        """No promise relies on a link above the limit, so such a link adds no more time.

        The exception is a leader that loses large packets. Its surveys wait for every probe.
        """

        def limit(name: str) -> float:
            timeout = self._world.options_of(name).heartbeat_timeout
            return timeout if self._of(Kind.MTU) else self._limit(name)

        round_trip = self._world.network.longest_round_trip
        limited = (min(round_trip(a, b), limit(a)) for a, b in self._slow_links())
        return max(limited, default=0.0)

    def _bulk_seconds(self) -> float:
        narrowest = min((each.bytes_per_second for each in self._of(Kind.NARROW)), default=math.inf)
        return (len(self._voters) - 1) * BULK_BYTES / narrowest

    def _outlasts(self, fault: Fault, cut_seconds: float) -> bool:
        """Return whether a promise about cuts of up to this length holds for a recurring fault."""
        is_single = fault.pause >= SINGLE_CUT_PAUSE_SECONDS
        return fault.seconds <= cut_seconds and is_single and not self._world.network.blocks_udp

    def _carries_heartbeats(self, leader: str, other: str) -> bool:
        faults = [each for each in self._between(leader, other) if each.kind is not Kind.MTU]
        match faults:
            case [Fault(kind=Kind.FLAP | Kind.PAUSES | Kind.TURNS) as fault]:
                return self._outlasts(fault, HARMLESS_CUT_SECONDS)
            case _:
                is_steady = all(each.kind in (Kind.UDP, Kind.DELAY) for each in faults)
                return is_steady and not self._is_too_far(leader, other)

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

    def may_commit(self, name: str) -> bool:
        """Return whether the node could commit large changes if all doubtful links worked."""
        return self._commit_seconds(name, self._may_carry_large) < math.inf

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
        if self.flaps and not self._can_show_a_better_voter():
            return False  # A leader that is interrupted gives way only to a node that has shown it.
        found = set(filter(self._is_electable, self._committing))
        while found and not found & self.able:
            rest = self._committing - found
            if not (more := {n for n in rest if any(self._carries_all(n, o) for o in found)}):
                return False
            found |= more
        return bool(found)

    def _can_show_a_better_voter(self) -> bool:
        """Return whether a majority would answer an able node's survey, given the logs as they are.

        A voter that has missed a node's addition refuses that node's calls.
        """

        def answers(name: str, other: str) -> bool:
            known = self._world.up[other].raft.log.configuration.voters
            return name in known and self._carries_all(name, other)

        return any(all(self._majorities(name, self._storing, answers)) for name in self.able)

    def must_go_on(self, owner: str) -> bool:
        """Return whether the owner keeps its lease, and no other node would do better."""
        if self._world.switchovers:
            return False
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
            case [Fault(kind=Kind.FLAP) as fault]:
                return (
                    self._outlasts(fault, RESUMED_CUT_SECONDS)
                    and set(fault.pairs) == set(self._world.pairs())
                    and owner in self.eligible - {self._world.leaving}
                    and not self._spares_another(owner, fault.seconds)
                )
            case _:
                return False

    def _spares_another(self, owner: str, cut_seconds: float) -> bool:
        """Return whether a server with a longer lease would keep it through such a cut."""
        options_of = self._world.options_of
        longest = max(options_of(name).leader_lease for name in self.eligible)
        return longest > max(options_of(owner).leader_lease, cut_seconds)
