"""What the members' surveys have found, as far as this node has heard.

Only the survey (`reach`) writes here. All other parts only ask, so none of them needs the survey.
"""

import math
from collections.abc import Iterator

from attrs import frozen

from nefia.api.remarks import Cause, StatusWarning
from nefia.api.remarks.causes import EntriesNotStored, LacksCpu, NoWorkingMajority, WriteStalled
from nefia.api.remarks.node import LargeMessagesLost, LeaderStuck
from nefia.base.clock import NodeClock
from nefia.node.placement.survey_messages import Reach
from nefia.raft.core import Raft
from nefia.raft.quorum import majority
from nefia.raft.timing import MAX_SYNC_SECONDS, SYNCS_PER_WRITE

PROBE_TIMEOUTS = 1.5
"""A probe may take this many heartbeat timeouts."""
MIN_PROBE_SECONDS = 1.5
"""It may always take this long, which is more than the interval of pings."""
PAUSE_SECONDS = 2.0
"""The interval of surveys during a failure, unless they are urgent."""
VALID_SURVEYS = 2.5
"""A result is ignored once this many later ones are missing."""
TEST_WRITE_TIMEOUTS = 0.5
"""A disk has stalled if a test write takes this many heartbeat timeouts, plus `SYNCS_PER_WRITE`
syncs of the slowest disk that works."""
STARVED_SECONDS = 20.0
"""How long a member counts as starved after it has said so. It may be slow to repeat that."""


@frozen
class Heard:
    """A member's latest result, and when it arrived."""

    reach: Reach
    at: float
    offers_since: float
    """Since when all its results have had an offer, or infinity."""


class Findings:
    """The latest result of each member."""

    def __init__(self, raft: Raft, clock: NodeClock) -> None:
        self.own = Reach()
        """This node's latest result."""
        self.began_at = -math.inf
        """When the survey began whose result is `own`."""
        self.test_write_since = math.inf
        """When this node's pending test write began."""
        self.probe_seconds = max(PROBE_TIMEOUTS * raft.options.heartbeat_timeout, MIN_PROBE_SECONDS)
        self.valid_seconds = VALID_SURVEYS * (self.probe_seconds + PAUSE_SECONDS)
        self._raft = raft
        self._clock = clock
        self._lateness: dict[str, tuple[int, float]] = {}
        """The `late_ms` that each member has last reported, and when."""
        self._heard: dict[str, Heard] = {}

    def store(self, peer: str, reach: Reach, longest_pause: float) -> None:
        """Keep a member's result. A longer pause since its last one is a break in its offers."""
        now = self._clock.now()
        last = self._heard.get(peer)
        if not reach.offers:
            offers_since = math.inf
        elif last is None or now - last.at > longest_pause:
            offers_since = now
        else:
            offers_since = min(last.offers_since, now)
        self._heard[peer] = Heard(reach, now, offers_since)

    @property
    def _members(self) -> frozenset[str]:
        return self._raft.log.configuration.ids

    @property
    def heard(self) -> dict[str, Heard]:
        """The recent results of the other members."""
        since = self._clock.now() - self.valid_seconds
        members = self._members
        return {peer: it for peer, it in self._heard.items() if it.at >= since and peer in members}

    @property
    def _results(self) -> dict[str, Reach]:
        return {peer: it.reach for peer, it in self.heard.items()} | {self._raft.node_id: self.own}

    @property
    def shows_failure(self) -> bool:
        return any(each.shows_failure for each in self._results.values())

    @property
    def is_leader_stuck(self) -> bool:
        return any(each.is_stuck for each in self._results.values())

    def newest_setback(self) -> int:
        """Return the setback that the leader announces, or 0."""
        return max(each.lapse for each in self._results.values())

    def why_no_commit(self, node_id: str) -> Cause | None:
        """Return why the member could not commit as the leader, if anything suggests that."""
        reach = self._results.get(node_id, Reach())
        if reach.can_commit:
            return None
        lost = self._members_in(reach.black_holes)
        stalled = self._members_in(reach.stalled)
        starved = self.starved
        if node_id in starved:
            return LacksCpu((node_id,))
        if (blamed := {*lost, *stalled}) and blamed <= starved:
            return LacksCpu(tuple(sorted(blamed)))
        return NoWorkingMajority(node_id, lost, tuple(it for it in stalled if it not in starved))

    def why_write_is_late(self) -> Cause:
        node_id = self._raft.node_id
        return LacksCpu((node_id,)) if node_id in self.starved else WriteStalled()

    def slowest_sync_to_elect(self, successor: str) -> float:
        """Return the longest sync that the election of this leader's successor may wait for.

        This leader's log may be too long for it to vote, so any other working disk may be needed.
        """
        successor_ms = self._results.get(successor, Reach()).sync_ms
        return max([successor_ms / 1000, *self._syncs_of_other_voters()])

    def slowest_sync_to_elect_another(self) -> float:
        """Return the same for any successor, or 0 if the other voters are too few to elect one."""
        syncs = self._syncs_of_other_voters()
        return max(syncs) if len(syncs) >= majority(self._raft.log.configuration.voters) else 0.0

    def _syncs_of_other_voters(self) -> list[float]:
        """Return the sync times of those that have reported a working disk."""
        voters = self._raft.log.configuration.voters
        syncs = [it.reach.sync_ms / 1000 for peer, it in self.heard.items() if peer in voters]
        return [seconds for seconds in syncs if seconds <= MAX_SYNC_SECONDS]

    def why_stuck(self) -> Cause | None:
        """Return why the leader commits nothing, if it does not."""
        leader_id = self._raft.leader_id or ""
        reach = self._results.get(leader_id, Reach())
        if reach.has_lasted and reach.can_commit:
            return EntriesNotStored(leader_id)
        return self.why_no_commit(leader_id) if reach.is_stuck else None

    def handicap_of(self, node_id: str) -> Cause | None:
        """Return why the member's links make it a bad leader, if they do."""
        is_handicapped = self._results.get(node_id, Reach()).is_handicapped
        return self.why_no_commit(node_id) if is_handicapped else None

    def warnings(self, stalled: frozenset[str]) -> Iterator[StatusWarning]:
        """Yield the warnings, except what `monitors.stalled_disks` says of the `stalled` disks."""
        voters = self._raft.log.configuration.voters
        working = voters - stalled
        have_disks = self._raft.leader_id in working and len(working) >= majority(voters)
        if have_disks and (cause := self.why_stuck()):
            yield LeaderStuck(self._raft.leader_id or "", cause)
        links = {
            tuple(sorted((node_id, peer)))
            for node_id, reach in self._results.items()
            for peer in self._members_in(reach.black_holes)
            if self.starved.isdisjoint((node_id, peer))
        }
        if links:
            yield LargeMessagesLost([list(pair) for pair in sorted(links)])

    def _members_in(self, named: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted(self._members.intersection(named)))

    # Processors.

    def store_lateness(self, node_id: str, late_ms: int) -> None:
        if node_id in self._members or node_id == self._raft.node_id:
            self._lateness[node_id] = late_ms, self._clock.now()

    @property
    def late_ms(self) -> dict[str, int]:
        """For each node that gets too little CPU time, how long it waits for the processor."""
        since = self._clock.now() - STARVED_SECONDS
        return {each: ms for each, (ms, at) in self._lateness.items() if ms > 0 and at >= since}

    @property
    def starved(self) -> frozenset[str]:
        """The members whose lack of CPU time explains late writes and lost messages."""
        return frozenset(self.late_ms)

    # Disks.

    @property
    def self_reported_stalled(self) -> set[str]:
        """The voters that report their own disk as stalled. A merely slow disk is not stalled."""
        return {node_id for node_id, reach in self._results.items() if node_id in reach.stalled}

    @property
    def sync_seconds(self) -> float:
        """The slowest recent sync that counts as working. All members thus judge alike."""
        syncs = (it.sync_ms / 1000 for it in self._results.values())
        return max((it for it in syncs if 0 < it <= MAX_SYNC_SECONDS), default=0.0)

    @property
    def is_disk_stalled(self) -> bool:
        """True if a write takes far longer than any disk has just needed."""
        limit = TEST_WRITE_TIMEOUTS * self._raft.options.heartbeat_timeout
        # A write to the log is larger than the test write, and gets twice the limit.
        since = min(self.test_write_since, self._raft.writing_since + limit)
        return self._clock.now() - since >= limit + SYNCS_PER_WRITE * self.sync_seconds
