"""Lets every member try out whether it could commit and keep a lease, during a failure.

Heartbeats pass an MTU black hole, and a member with a stalled disk answers them. So in a survey, a
node sends each member a large probe, and the answer says whether that member's disk works. A probe
has a connection of its own, because it would block a lane. The node then tells all members the
result in a small note, which needs no new connection.

A healthy cluster makes no surveys. A leader begins them when its results are bad (`results`), and
any member when a request gets no connection to a peer whose lanes work. All members then repeat
them for as long as any reports a failure, whoever leads.
"""

import math
from collections import Counter
from contextlib import suppress
from itertools import count

import structlog
import trio
from attrs import evolve

from nefia.base.clock import NodeClock, sleep
from nefia.base.errors import NefiaError
from nefia.net.mesh import Mesh
from nefia.node.placement.findings import PAUSE_SECONDS, Findings
from nefia.node.placement.lease_trial import LeaseTrial
from nefia.node.placement.member_health import MemberHealth
from nefia.node.placement.results import Symptoms
from nefia.node.placement.round_trips import RoundTrips
from nefia.node.placement.survey_messages import (
    MAX_NAMED,
    NOTES,
    PADDING_BYTES,
    PROBE,
    Probe,
    Reach,
    Starved,
    VoterState,
)
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.quorum import majority
from nefia.raft.timing import REPEATS_PER_HEARTBEAT
from nefia.storage.interface import LogStore

PROBE_ROUND_TRIPS = 4
"""A probe gets this many round trips more: for TCP, TLS, nefia's handshake and the request."""
URGENT_TIMEOUTS = 0.5
"""The interval of surveys, in heartbeat timeouts, while the leader is stuck or a loss is unsure."""

_log = structlog.get_logger("nefia.node")


class ReachSurvey:
    """One node's side of it: it probes, answers probes, and keeps the `Findings` up to date."""

    def __init__(
        self,
        findings: Findings,
        health: MemberHealth,
        store: LogStore,
        mesh: Mesh,
        clock: NodeClock,
    ) -> None:
        self._findings = findings
        self._raft = health.replica.raft
        self._health = health
        self._store = store
        self._mesh = mesh
        self._clock = clock
        self._lagging: frozenset[str] = frozenset()
        """As in the `Symptoms` that were last announced."""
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
            health, mesh, self._round_trips, clock, findings, self._on_outlasted
        )
        self._write_wanted = trio.Event()
        mesh.calls.serve(PROBE, lambda peer, probe: self._own_state(peer))

    # Inputs.

    def announce(self, symptoms: Symptoms) -> None:
        """Tell the members what this leader sees of its results, and survey if they are bad."""
        own = evolve(
            self._findings.own,
            is_stuck=symptoms.is_stuck,
            has_lasted=symptoms.has_lasted,
            lapse=symptoms.setback,
        )
        if own != self._findings.own:
            self._publish(own)
            self._wake.set()
        if symptoms.lagging != self._lagging:
            self._lagging = symptoms.lagging
            self._health.notify()
            self._wake.set()

    def on_connect_failed(self) -> None:
        """Survey once, since a TLS handshake is large, and may be all that meets a black hole."""
        if not self._is_needed:  # A flood of failures must not shorten the pause.
            self._wake.set()
        self._has_failed_connect = True

    def receive(self, peer: str, note: bytes) -> None:
        """Take a note of `peer`. Raises Malformed."""
        decoded = NOTES.decode(note)
        if isinstance(decoded, Reach):
            self._store_result(peer, decoded)
        elif isinstance(decoded, Starved):
            self._store_lateness(peer, decoded.late_ms)
        elif peer in self._health.members:
            self._round_trips.receive(peer, decoded)

    def report_lateness(self, late_ms: int) -> None:
        """Take the latest result of this node's `StarvationMonitor`."""
        node_id = self._raft.node_id
        if not (late_ms or node_id in self._findings.late_ms):
            return
        self._store_lateness(node_id, late_ms)
        for peer in sorted(self._health.members):
            if self._mesh.has_met(peer):
                self._mesh.send_note(peer, NOTES.encode(Starved(late_ms)))

    def _store_lateness(self, node_id: str, late_ms: int) -> None:
        is_news = late_ms != self._findings.late_ms.get(node_id, 0)
        self._findings.store_lateness(node_id, late_ms)
        if is_news:
            self._health.refresh()

    def _store_result(self, peer: str, reach: Reach) -> None:
        was_needed = self._is_needed
        was_urgent = self._is_urgent
        if peer in self._health.members:
            allowance = self._allowance_for(peer, self._clock.now() - self._findings.valid_seconds)
            self._findings.store(peer, reach, self._findings.probe_seconds + allowance)
            self._health.refresh()
        if reach.lapse:
            self._lease_trial.begin()
        if (self._is_needed and not was_needed) or self._is_urgent != was_urgent:
            self._wake.set()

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
            return self._findings.began_at + URGENT_TIMEOUTS * options.heartbeat_timeout
        return self._findings.began_at + PAUSE_SECONDS

    def _on_outlasted(self, setback: int) -> None:
        self._publish(evolve(self._findings.own, outlasted=setback))

    @property
    def _is_needed(self) -> bool:
        has_symptom = bool(self._lagging or self._lost or self._has_failed_connect)
        return has_symptom or self._findings.shows_failure

    @property
    def _is_urgent(self) -> bool:
        is_unsure = bool(self._lost) and not self._findings.own.black_holes
        return is_unsure or self._findings.is_leader_stuck

    async def _survey(self, nursery: trio.Nursery) -> None:
        """Probe the members, and publish once there is an offer, or no answer is outstanding."""
        began_at = self._clock.now()
        peers = self._health.connected()
        findings = self._findings
        if began_at - findings.began_at > findings.valid_seconds:  # The disk may have recovered.
            write_ms = round(self._raft.durability.last_write_seconds * 1000)
            findings.own = evolve(findings.own, sync_ms=min(findings.own.sync_ms, write_ms))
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
                findings.began_at = began_at
                self._publish(result)
                return
            if findings.own.is_stuck and turn % REPEATS_PER_HEARTBEAT == 0:
                self._publish(findings.own)  # The note that begins the others' surveys may be lost.

    async def _probe(self, peer: str) -> None:
        request = Probe(bytes(PADDING_BYTES))
        seconds = self._findings.probe_seconds + self._findings.sync_seconds
        longest = seconds + PROBE_ROUND_TRIPS * self._raft.options.heartbeat_timeout
        began_at = self._clock.now()
        is_overdue = False
        state: VoterState | None = None

        async def ask() -> None:
            nonlocal state
            with suppress(NefiaError):
                state = await self._mesh.calls.ask(peer, PROBE, request, 2 * longest)
            nursery.cancel_scope.cancel()

        self._round_trips.ping(peer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await sleep(self._clock, seconds)
            await sleep(self._clock, self._allowance_for(peer, began_at))
            is_overdue = True
            nursery.cancel_scope.cancel()
        # Await nothing from here on. A survey that began after the answer is stored, but before the
        # probe is over, would forget that answer and send no new probe.
        if state is not None:
            self._states[peer] = state
            del self._lost[peer]
        elif not self.hears(peer):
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
        return self._mesh.heard_at(peer) > self._clock.now() - self._findings.probe_seconds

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
            self._findings.own,
            can_commit=len(working) >= needed and not self._states[raft.node_id].is_stalled,
            black_holes=tuple(self._black_holes()[:MAX_NAMED]),
            stalled=tuple(stalled[:MAX_NAMED]),
            offers=self._best_fitness_among(working) if would_win else (),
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
        return sorted(
            peer for peer, lost in self._lost.items() if lost > 1 or peer in self._lagging
        )

    def _publish(self, reach: Reach) -> None:
        for peer in sorted({*reach.black_holes} - {*self._findings.own.black_holes}):
            _log.warning("large_messages_lost", peer=peer)
        self._findings.own = reach
        self._health.refresh()
        for peer in sorted(self._health.members):
            if self._mesh.has_met(peer):
                self._mesh.send_note(peer, NOTES.encode(reach))

    # This node's disk.

    def _own_state(self, asker: str = "") -> VoterState:
        """Describe this node, and begin a test write, since a disk that gets no entry may hang too.

        Waiting for that write would make a stalled disk look like a black hole.
        """
        raft = self._raft
        self._write_wanted.set()
        has_lane = not asker or self.hears(asker)
        return VoterState(
            is_stalled=self._findings.is_disk_stalled,
            counts=has_lane and not raft.halted and not raft.repair.has_amnesia,
            log_end=(raft.log.last_term, raft.log.last_index),
        )

    async def _test_disk(self) -> None:
        while True:
            await self._write_wanted.wait()
            self._findings.test_write_since = self._clock.now()
            await self._store.test_write()
            seconds = self._clock.now() - self._findings.test_write_since
            self._findings.own = evolve(self._findings.own, sync_ms=round(seconds * 1000))
            self._findings.test_write_since = math.inf
            self._write_wanted = trio.Event()
