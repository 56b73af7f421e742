"""Finds out which members could commit, and which links lose large messages.

Heartbeats prove neither: they pass an MTU black hole, and a member with a stalled disk answers
them. So in a survey, a node sends each member a large probe, and the answer says whether that
member's disk works. A probe has a connection of its own, because it would block a lane.

The node then tells all members the result, in a small note on a lane. A request would not do,
since the TLS handshake of its new connection may be lost too.

A healthy cluster makes no surveys. A leader begins them when a follower stores nothing
(`stuck_leader`), and any member when a request gets no connection to a peer whose lanes work.
All members then repeat them for as long as any reports a fault, whoever leads.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress

import structlog
import trio
from attrs import evolve, frozen

from nefia.api.remarks import Cause, StatusWarning
from nefia.api.remarks.causes import EntriesNotStored, NoWorkingMajority
from nefia.api.remarks.node import LargeMessagesLost, LeaderStuck
from nefia.base.clock import NodeClock
from nefia.base.errors import NefiaError
from nefia.net.call import Call, UnknownCall
from nefia.net.mesh import Mesh
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.quorum import majority
from nefia.state.codec import Codec
from nefia.storage.interface import LogStore

FEATURE_LEVEL = 4
PADDING_BYTES = 10_000
"""This fills a packet even on a link with jumbo frames."""
PROBE_TIMEOUTS, MIN_PROBE_SECONDS = 1.5, 1.5
"""A probe may take this many heartbeat timeouts, and always longer than the interval of pings."""
URGENT_PAUSE_SECONDS, PAUSE_SECONDS = 0.5, 2.0
"""The pause between two surveys while the leader is stuck or a loss awaits confirmation, and
otherwise."""
VALID_SURVEYS = 2.5
"""A result is ignored once this many later ones are missing."""
TEST_WRITE_TIMEOUTS = 0.5
"""A disk has stalled if a test write has taken this many heartbeat timeouts."""
LASTING_TIMEOUTS = 4
"""After this many heartbeat timeouts, a stuck leader is reported even if no cause is found."""
MAX_NAMED = 7
"""The limit on each list in a note, which must pass a black hole itself."""
MAX_MESSAGE_BYTES = 2048

_log = structlog.get_logger("nefia.node")


@frozen
class Probe:
    """A large request. A member below `FEATURE_LEVEL` refuses it, which shows that it arrived."""

    padding: bytes


@frozen
class VoterState:
    """The answer to a probe."""

    is_stalled: bool = False
    counts: bool = True
    """False if it can neither vote nor acknowledge entries, as after amnesia."""
    log_end: tuple[int, ...] = ()
    """The term and the index of its last entry."""


@frozen(kw_only=True)
class Reach:
    """The result of one node's survey."""

    is_stuck: bool = False
    """True if the node leads, and its newest entries have been uncommitted for a while, or it
    `is_handicapped`."""
    has_lasted: bool = False
    """True if that has been so for `LASTING_TIMEOUTS`."""
    can_commit: bool = True
    """True if its large messages reach a majority of voters whose disks work."""
    black_holes: tuple[str, ...] = ()
    """The members that answer its small messages, but not its large ones."""
    stalled: tuple[str, ...] = ()
    """The voters whose disks have stalled."""
    offers: tuple[int, ...] = ()
    """If such a majority would also elect it, the best `Eligibility.fitness` in there besides the
    leader's. Otherwise it is empty."""
    presumed: tuple[str, ...] = ()
    """The voters that it has counted although they are too old to describe their disk and log."""

    @property
    def is_handicapped(self) -> bool:
        """Only a black hole makes one node worse than the others. Stalled disks hinder all."""
        return bool(self.black_holes) and not self.can_commit

    @property
    def has_fault(self) -> bool:
        return self.is_stuck or not self.can_commit or bool(self.black_holes)


@frozen
class Heard:
    """A member's latest result, and when it arrived."""

    reach: Reach
    at: float


PROBE = Call(
    14,
    Probe,
    VoterState,
    level=FEATURE_LEVEL,
    max_bytes=PADDING_BYTES + MAX_MESSAGE_BYTES,
    max_answer_bytes=MAX_MESSAGE_BYTES,
    alone=True,
)
_NOTES: Codec[Reach] = Codec({1: Reach}, MAX_MESSAGE_BYTES)


class ReachSurvey:
    """One node's side of it: its own surveys, its answers to probes, and the others' results."""

    def __init__(
        self, raft: Raft, health: MemberHealth, store: LogStore, mesh: Mesh, clock: NodeClock
    ) -> None:
        self.own = Reach()
        self.began_at = -math.inf
        """When the survey began whose result is `own`."""
        self.lagging: frozenset[str] = frozenset()
        """On the leader, the members that answer heartbeats but store none of what they lack."""
        self._raft = raft
        self._health = health
        self._store = store
        self._mesh = mesh
        self._clock = clock
        self._heard: dict[str, Heard] = {}
        self._unanswered: frozenset[str] = frozenset()
        """The members that answered only small messages during the last survey."""
        self._has_failed_connect = False
        """True if a request has got no connection since the last survey."""
        self._is_idle = True
        self._stuck_since = math.inf
        self._wake = trio.Event()
        self._write_wanted = trio.Event()
        self._writing_since = math.inf
        """When the pending test write began."""
        mesh.calls.serve(PROBE, lambda peer, probe: self._own_state())
        health.handicap_of = self._handicap_of
        mesh.on_connect_failed = self._on_connect_failed

    # Inputs.

    def set_symptoms(self, lagging: frozenset[str], *, is_stuck: bool) -> None:
        """Take what the leader sees of its own replication."""
        if is_stuck != self.own.is_stuck:
            self._stuck_since = self._clock.now() if is_stuck else math.inf
            self._publish(evolve(self.own, is_stuck=is_stuck, has_lasted=False))
            self._wake.set()
        if lagging != self.lagging:
            self.lagging = lagging
            self._health.notify()
            self._wake.set()

    def _on_connect_failed(self) -> None:
        """A TLS handshake is large, and may be all that meets a black hole."""
        self._has_failed_connect = True
        if self._is_idle:  # A flood of failures must not shorten the pause.
            self._wake.set()

    def receive(self, peer: str, note: bytes) -> None:
        """Store the result of `peer`. Raises Malformed."""
        reach, was_needed, was_urgent = _NOTES.decode(note), self._is_needed, self._is_urgent
        if peer in self._health.members:
            self._heard[peer] = Heard(reach, self._clock.now())
            self._health.refresh()
        if self._is_needed > was_needed or self._is_urgent != was_urgent:
            self._wake.set()

    # Queries.

    @property
    def heard(self) -> dict[str, Heard]:
        """The recent results of the other members."""
        since = self._clock.now() - VALID_SURVEYS * (self._probe_seconds + PAUSE_SECONDS)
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
        lost, stalled = self._members_in(reach.black_holes), self._members_in(reach.stalled)
        return NoWorkingMajority(node_id, lost, stalled)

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
        """Yield the warnings. That of a stalled majority is left to `monitors.stalled_disks`."""
        voters, stalled = self._raft.log.configuration.voters, self._health.stalled
        if (cause := self.why_stuck()) and voters and len(voters - stalled) >= majority(voters):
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
            while True:
                self._wake = trio.Event()
                self._is_idle = not self._is_needed
                if not self._is_idle:
                    await self._survey()
                    pause_seconds = URGENT_PAUSE_SECONDS if self._is_urgent else PAUSE_SECONDS
                else:
                    pause_seconds = math.inf
                    self._health.refresh()  # A result may have expired.
                with self._clock.deadline_scope(self._clock.now() + pause_seconds):
                    await self._wake.wait()

    @property
    def _is_needed(self) -> bool:
        has_symptom = bool(self.lagging or self._unanswered or self._has_failed_connect)
        return has_symptom or any(each.has_fault for each in self._results.values())

    @property
    def _is_urgent(self) -> bool:
        is_unsure = bool(self._unanswered) and not self.own.black_holes
        return is_unsure or any(each.is_stuck for each in self._results.values())

    @property
    def _probe_seconds(self) -> float:
        return max(PROBE_TIMEOUTS * self._raft.options.heartbeat_timeout, MIN_PROBE_SECONDS)

    async def _survey(self) -> None:
        began_at, own_id = self._clock.now(), self._raft.node_id
        states, unanswered = {own_id: self._own_state()}, set[str]()

        async def probe(peer: str) -> None:
            request, seconds = Probe(bytes(PADDING_BYTES)), self._probe_seconds
            timeout = self._clock.deadline_scope(began_at + seconds)
            with timeout, suppress(NefiaError):
                state = VoterState()
                with suppress(UnknownCall):
                    state = await self._mesh.calls.ask(peer, PROBE, request, 2 * seconds)
                states[peer] = state
                return
            # A quick refusal says nothing new about large messages.
            is_lost = timeout.cancelled_caught or peer in self._unanswered
            if is_lost and self._mesh.heard_at(peer) > self._clock.now() - seconds:
                unanswered.add(peer)

        async with trio.open_nursery() as nursery:
            for peer in self._health.connected():
                nursery.start_soon(probe, peer)
        # One lost probe may be bad luck, so it needs the one before, or lost entries, to agree.
        black_holes = unanswered & (self._unanswered | self.lagging)
        self._unanswered, self.began_at = frozenset(unanswered), began_at
        self._has_failed_connect = False
        self._publish(self._result_of(states, black_holes))

    def _result_of(self, states: Mapping[str, VoterState], black_holes: set[str]) -> Reach:
        raft = self._raft
        # Small entries may still commit, and the others' answers are newer than this node's state.
        log_end = max(states[raft.node_id].log_end, (raft.log.last_term, raft.log.last_index))
        voters = raft.log.configuration.voters
        states = {node_id: it for node_id, it in sorted(states.items()) if node_id in voters}
        working = {node_id: it for node_id, it in states.items() if it.counts and not it.is_stalled}
        electors = [node_id for node_id, it in working.items() if it.log_end <= log_end]
        needed = majority(voters) if voters else 1
        would_win = raft.node_id in working and len(electors) >= needed
        servers = working.keys() - {raft.leader_id} if would_win else ()
        stuck_seconds = self._clock.now() - self._stuck_since
        return Reach(
            is_stuck=self.own.is_stuck,
            has_lasted=stuck_seconds >= LASTING_TIMEOUTS * raft.options.heartbeat_timeout,
            can_commit=len(working) >= needed,
            black_holes=tuple(sorted(black_holes))[:MAX_NAMED],
            stalled=tuple(node_id for node_id, it in states.items() if it.is_stalled)[:MAX_NAMED],
            offers=max((raft.eligibility.get(it, UNKNOWN).fitness for it in servers), default=()),
            presumed=tuple(it for it in electors if not working[it].log_end)[:MAX_NAMED],
        )

    def _publish(self, reach: Reach) -> None:
        for peer in sorted({*reach.black_holes} - {*self.own.black_holes}):
            _log.warning("large_messages_lost", peer=peer)
        self.own = reach
        self._health.refresh()
        for peer in self._health.connected(FEATURE_LEVEL):
            self._mesh.send_note(peer, _NOTES.encode(reach))

    # This node's disk.

    def _own_state(self) -> VoterState:
        """Describe this node, and begin a test write, since a disk that gets no entry may hang too.

        Waiting for that write would make a stalled disk look like a black hole.
        """
        raft = self._raft
        self._write_wanted.set()
        limit = TEST_WRITE_TIMEOUTS * raft.options.heartbeat_timeout
        return VoterState(
            is_stalled=raft.disk_is_stalled or self._clock.now() - self._writing_since >= limit,
            counts=not (raft.halted or raft.repair.has_amnesia),
            log_end=(raft.log.last_term, raft.log.last_index),
        )

    async def _test_disk(self) -> None:
        while True:
            await self._write_wanted.wait()
            self._writing_since = self._clock.now()
            await self._store.test_write()
            self._writing_since, self._write_wanted = math.inf, trio.Event()
