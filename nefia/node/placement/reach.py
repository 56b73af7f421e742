"""Lets every member try out whether it could commit and keep a lease, while there is a fault.

Heartbeats pass an MTU black hole, and a member with a stalled disk answers them. So in a survey, a
node sends each member a large probe, and the answer says whether that member's disk works. A probe
has a connection of its own, because it would block a lane. The node then tells all members the
result in a small note, which needs no new connection.

A healthy cluster makes no surveys. A leader begins them when its results are bad (`results`), and
any member when a request gets no connection to a peer whose lanes work. All members then repeat
them for as long as any reports a fault, whoever leads.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import count

import structlog
import trio
from attrs import asdict, evolve, fields_dict, frozen

from nefia.api.remarks import Cause, StatusWarning
from nefia.api.remarks.causes import EntriesNotStored, NoWorkingMajority
from nefia.api.remarks.node import LargeMessagesLost, LeaderStuck
from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.net.bypass import NOTE_LEVEL
from nefia.net.call import UnknownCall
from nefia.net.mesh import Mesh
from nefia.node.placement.lease_trial import LeaseTrial
from nefia.node.placement.member_health import MemberHealth
from nefia.node.placement.round_trips import RoundTrips
from nefia.node.placement.survey_messages import (
    FEATURE_LEVEL,
    MAX_NAMED,
    NOTES,
    PADDING_BYTES,
    PROBE,
    Level4Reach,
    Probe,
    Reach,
    VoterState,
)
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.quorum import majority
from nefia.raft.timing import REPEATS_PER_HEARTBEAT
from nefia.storage.interface import LogStore

PROBE_TIMEOUTS = 1.5
"""A probe may take this many heartbeat timeouts."""
MIN_PROBE_SECONDS = 1.5
"""It may always take this long, which is more than the interval of pings."""
PROBE_ROUND_TRIPS = 4
"""It gets this many round trips on top: for TCP, TLS, nefia's handshake and the request."""
URGENT_TIMEOUTS = 0.5
"""The interval of surveys, in heartbeat timeouts, while the leader is stuck or a loss is unsure."""
PAUSE_SECONDS = 2.0
"""The interval during any other fault."""
VALID_SURVEYS = 2.5
"""A result is ignored once this many later ones are missing."""
TEST_WRITE_TIMEOUTS = 0.5
SYNCS_PER_WRITE = 3
"""A disk has stalled if a test write takes `TEST_WRITE_TIMEOUTS` heartbeat timeouts, plus this many
syncs of the slowest disk that works."""
MAX_SYNC_SECONDS = 2.5
"""A disk that needs longer for a sync does not count as working."""

_log = structlog.get_logger("nefia.node")


@frozen
class Heard:
    """A member's latest result, and when it arrived."""

    reach: Reach
    at: float
    offers_since: float
    """Since when all its results have had an offer, or infinity."""


class ReachSurvey:
    """One node's side of it: its own surveys, its answers to probes, and the others' results."""

    def __init__(
        self, raft: Raft, health: MemberHealth, store: LogStore, mesh: Mesh, clock: NodeClock
    ) -> None:
        self.own = Reach()
        """This node's latest result."""
        self.began_at = -math.inf
        """When the survey began whose result is `own`."""
        self.stuck_since = math.inf
        """On the leader, since when `own.is_stuck` has been true."""
        self.lagging: frozenset[str] = frozenset()
        """On the leader, the members that are alive but store none of what they lack."""
        self._raft = raft
        self._health = health
        self._store = store
        self._mesh = mesh
        self._clock = clock
        timeout = raft.options.heartbeat_timeout
        self._probe_seconds = max(PROBE_TIMEOUTS * timeout, MIN_PROBE_SECONDS)
        self._valid_seconds = VALID_SURVEYS * (self._probe_seconds + PAUSE_SECONDS)
        self._heard: dict[str, Heard] = {}
        self._lost: Counter[str] = Counter()
        """How many probes in a row each member has left unanswered, although it answers pings."""
        self._has_failed_connect = False
        """True if a request has got no connection since the last survey."""
        self._states: dict[str, VoterState] = {}
        """The answers that have come during the last survey."""
        self._probing: set[str] = set()
        """The members whose answer to a probe is outstanding."""
        self._wake = trio.Event()
        self._round_trips = RoundTrips(mesh, clock)
        self._lease_trial = LeaseTrial(
            health, mesh, self._round_trips, clock, self._newest_setback, self._on_outlasted
        )
        self._write_wanted = trio.Event()
        self._writing_since = math.inf
        """When the pending test write began."""
        mesh.calls.serve(PROBE, lambda peer, probe: self._own_state(peer))
        health.handicap_of = self._handicap_of
        mesh.on_connect_failed = self._on_connect_failed

    # Inputs.

    def set_symptoms(
        self, lagging: frozenset[str], *, is_stuck: bool, has_lasted: bool, lapse: int
    ) -> None:
        """Take what the leader sees of its own results."""
        self.stuck_since = min(self.stuck_since, self._clock.now()) if is_stuck else math.inf
        own = evolve(self.own, is_stuck=is_stuck, has_lasted=has_lasted, lapse=lapse)
        if own != self.own:
            self._publish(own)
            self._wake.set()
        if lagging != self.lagging:
            self.lagging = lagging
            self._health.notify()
            self._wake.set()

    def _on_connect_failed(self) -> None:
        """A TLS handshake is large, and may be all that meets a black hole."""
        if not self._is_needed:  # A flood of failures must not shorten the pause.
            self._wake.set()
        self._has_failed_connect = True

    def receive(self, peer: str, note: bytes) -> None:
        """Take a note of `peer`. Raises Malformed."""
        decoded = NOTES.decode(note)
        if isinstance(decoded, Level4Reach):
            self._store_result(peer, Reach(**asdict(decoded, recurse=False)))
        elif peer in self._health.members:
            self._round_trips.receive(peer, decoded)

    def _store_result(self, peer: str, reach: Reach) -> None:
        was_needed = self._is_needed
        was_urgent = self._is_urgent
        if peer in self._health.members:
            self._heard[peer] = Heard(reach, self._clock.now(), self._offers_since(peer, reach))
            self._health.refresh()
        if reach.lapse:
            self._lease_trial.begin()
        if (self._is_needed and not was_needed) or self._is_urgent != was_urgent:
            self._wake.set()

    def _offers_since(self, peer: str, reach: Reach) -> float:
        """Return `Heard.offers_since` for a new result. A pause between two results is a break."""
        now = self._clock.now()
        if not reach.offers:
            return math.inf
        last = self._heard.get(peer)
        longest_pause = self._probe_seconds + self._allowance_for(peer, now - self._valid_seconds)
        if last is None or now - last.at > longest_pause:
            return now
        return min(last.offers_since, now)

    # Queries.

    @property
    def heard(self) -> dict[str, Heard]:
        """The recent results of the other members."""
        since = self._clock.now() - self._valid_seconds
        members = self._health.members
        return {peer: it for peer, it in self._heard.items() if it.at >= since and peer in members}

    @property
    def _results(self) -> dict[str, Reach]:
        return {peer: it.reach for peer, it in self.heard.items()} | {self._raft.node_id: self.own}

    def why_no_commit(self, node_id: str) -> Cause | None:
        """Return why the member could not commit as the leader, if anything suggests that."""
        reach = self._results.get(node_id, Reach())
        if reach.can_commit:
            return None
        lost = self._members_in(reach.black_holes)
        stalled = self._members_in(reach.stalled)
        return NoWorkingMajority(node_id, lost, stalled)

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

    def _handicap_of(self, node_id: str) -> Cause | None:
        is_handicapped = self._results.get(node_id, Reach()).is_handicapped
        return self.why_no_commit(node_id) if is_handicapped else None

    def warnings(self) -> Iterator[StatusWarning]:
        """Yield the warnings, except what `monitors.stalled_disks` says already."""
        voters = self._raft.log.configuration.voters
        working = voters - self._health.stalled
        have_disks = self._raft.leader_id in working and len(working) >= majority(voters)
        if have_disks and (cause := self.why_stuck()):
            yield LeaderStuck(self._raft.leader_id or "", cause)
        links = {
            tuple(sorted((node_id, peer)))
            for node_id, reach in self._results.items()
            for peer in self._members_in(reach.black_holes)
        }
        if links:
            yield LargeMessagesLost([list(pair) for pair in sorted(links)])

    def _members_in(self, named: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted(self._health.members.intersection(named)))

    # Surveys.

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._test_disk)
            nursery.start_soon(self._lease_trial.run)
            while True:
                self._wake = trio.Event()
                if self._is_needed:
                    next_at = await self._take_turn(nursery)
                else:
                    self._health.refresh()  # A result may have expired.
                    next_at = math.inf
                with self._clock.deadline_scope(next_at):
                    await self._wake.wait()

    async def _take_turn(self, nursery: trio.Nursery) -> float:
        """Make one survey, and return when the next is due."""
        options = self._raft.options
        if not self._is_urgent:  # After a lapse, the services' restart goes first.
            await sleep(self._clock, options.leader_lease / 2)
        await self._survey(nursery)
        if self._is_urgent:
            return self.began_at + URGENT_TIMEOUTS * options.heartbeat_timeout
        return self.began_at + PAUSE_SECONDS

    def _newest_setback(self) -> int:
        return max(reach.lapse for reach in self._results.values())

    def _on_outlasted(self, setback: int) -> None:
        self._publish(evolve(self.own, outlasted=setback))

    @property
    def _is_needed(self) -> bool:
        has_symptom = bool(self.lagging or self._lost or self._has_failed_connect)
        return has_symptom or any(each.has_fault for each in self._results.values())

    @property
    def _is_urgent(self) -> bool:
        is_unsure = bool(self._lost) and not self.own.black_holes
        return is_unsure or any(each.is_stuck for each in self._results.values())

    async def _survey(self, nursery: trio.Nursery) -> None:
        """Probe the members, and publish once there is an offer, or no answer is outstanding."""
        began_at = self._clock.now()
        peers = self._health.connected()
        if began_at - self.began_at > self._valid_seconds:  # The disk may have recovered since.
            write_ms = round(self._raft.durability.last_write_seconds * 1000)
            self.own = evolve(self.own, sync_ms=min(self.own.sync_ms, write_ms))
        self._states = {self._raft.node_id: self._own_state()}
        self._has_failed_connect = False
        self._lost = Counter({peer: n for peer, n in self._lost.items() if peer in peers})
        for peer in sorted({*peers} - self._probing):
            self._probing.add(peer)
            nursery.start_soon(self._probe, peer)
        for turn in count(1):
            await sleep(self._clock, self._raft.options.repeat_interval)
            result = self._result()
            if result.offers or not self._probing:
                self.began_at = began_at
                self._publish(result)
                return
            if self.own.is_stuck and turn % REPEATS_PER_HEARTBEAT == 0:
                self._publish(self.own)  # The note that begins the others' surveys may be lost.

    async def _probe(self, peer: str) -> None:
        request = Probe(bytes(PADDING_BYTES))
        seconds = self._probe_seconds + self.sync_seconds
        longest = seconds + PROBE_ROUND_TRIPS * self._raft.options.heartbeat_timeout
        began_at = self._clock.now()
        is_overdue = False

        async def ask() -> None:
            with suppress(NefiaError):
                state = VoterState()
                with suppress(UnknownCall):
                    state = await self._mesh.calls.ask(peer, PROBE, request, 2 * longest)
                self._states[peer] = state
                del self._lost[peer]
            nursery.cancel_scope.cancel()

        self._round_trips.ping(peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await sleep(self._clock, seconds)
            await sleep(self._clock, self._allowance_for(peer, began_at))
            is_overdue = True
            nursery.cancel_scope.cancel()
        if not self.hears(peer):
            del self._lost[peer]  # Small messages are lost too, so this is no black hole.
        elif is_overdue:  # A quick refusal says nothing about large messages.
            self._lost[peer] += 1
            self._wake.set()
        self._probing.remove(peer)

    def _allowance_for(self, peer: str, since: float) -> float:
        """Return the extra time that a probe needs on a slow link, by a ping from `since` on."""
        round_trip = self._round_trips.seconds_to(peer, since) or 0.0
        return PROBE_ROUND_TRIPS * min(round_trip, self._raft.options.heartbeat_timeout)

    def hears(self, peer: str) -> bool:
        """Return whether the member answers pings, which are small and need no disk."""
        return self._mesh.heard_at(peer) > self._clock.now() - self._probe_seconds

    def _result(self) -> Reach:
        """Return what the answers so far say about this node as the leader."""
        raft = self._raft
        voters = raft.log.configuration.voters
        needed = majority(voters) if voters else 1
        states = {voter: it for voter, it in sorted(self._states.items()) if voter in voters}
        stalled = [voter for voter, it in states.items() if it.is_stalled]
        working = [voter for voter, it in states.items() if it.counts and not it.is_stalled]
        electors = self._electors_among(working)
        would_win = raft.node_id in working and len(electors) >= needed
        return evolve(
            self.own,
            can_commit=len(working) >= needed and not self._states[raft.node_id].is_stalled,
            black_holes=tuple(self._black_holes()[:MAX_NAMED]),
            stalled=tuple(stalled[:MAX_NAMED]),
            offers=self._best_fitness_among(working) if would_win else (),
            presumed=tuple(it for it in electors if not states[it].log_end)[:MAX_NAMED],
        )

    def _electors_among(self, voters: list[str]) -> list[str]:
        """Return the voters whose logs are no longer than this node's."""
        log = self._raft.log
        # Small entries may still commit, and the others' answers are newer than this node's state.
        log_end = max(self._states[self._raft.node_id].log_end, (log.last_term, log.last_index))
        return [voter for voter in voters if self._states[voter].log_end <= log_end]

    def _best_fitness_among(self, voters: list[str]) -> tuple[int, ...]:
        """The present leader does not count, since it would be the one to resign."""
        raft = self._raft
        others = [voter for voter in voters if voter != raft.leader_id]
        return max((raft.eligibility.get(it, UNKNOWN).fitness for it in others), default=())

    def _black_holes(self) -> list[str]:
        """One lost probe may be bad luck, so the one before, or lost entries, must agree."""
        return sorted(peer for peer, lost in self._lost.items() if lost > 1 or peer in self.lagging)

    def _publish(self, reach: Reach) -> None:
        for peer in sorted({*reach.black_holes} - {*self.own.black_holes}):
            _log.warning("large_messages_lost", peer=peer)
        self.own = reach
        self._health.refresh()
        for peer in sorted(self._health.members):
            if (level := self._mesh.shared_level(peer)) >= FEATURE_LEVEL:
                kind = Reach if level >= NOTE_LEVEL else Level4Reach
                note = kind(**{name: getattr(reach, name) for name in fields_dict(kind)})
                self._mesh.send_note(peer, NOTES.encode(note))

    # This node's disk.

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
        since = min(self._writing_since, self._raft.writing_since + limit)
        return self._clock.now() - since >= limit + SYNCS_PER_WRITE * self.sync_seconds

    def _own_state(self, asker: str = "") -> VoterState:
        """Describe this node, and begin a test write, since a disk that gets no entry may hang too.

        Waiting for that write would make a stalled disk look like a black hole.
        """
        raft = self._raft
        self._write_wanted.set()
        has_lane = not asker or self.hears(asker)
        return VoterState(
            is_stalled=self.is_disk_stalled,
            counts=has_lane and not raft.halted and not raft.repair.has_amnesia,
            log_end=(raft.log.last_term, raft.log.last_index),
        )

    async def _test_disk(self) -> None:
        while True:
            await self._write_wanted.wait()
            self._writing_since = self._clock.now()
            await self._store.test_write()
            seconds = self._clock.now() - self._writing_since
            self.own = evolve(self.own, sync_ms=round(seconds * 1000))
            self._writing_since = math.inf
            self._write_wanted = trio.Event()
