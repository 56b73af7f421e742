"""Lets every member try out whether it could commit and keep a lease, while there is a fault.

Heartbeats pass an MTU black hole, and a member with a stalled disk answers them. So in a survey, a
node sends each member a large probe, and the answer says whether that member's disk works. A probe
has a connection of its own, because it would block a lane. The node then tells all members the
result in a small note, which needs no new connection.

A healthy cluster makes no surveys. A leader begins them when its results are bad (`evidence`), and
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
from nefia.base.clock import NodeClock, sleep, tick
from nefia.base.errors import NefiaError
from nefia.net.bypass import NOTE_LEVEL
from nefia.net.call import Call, UnknownCall
from nefia.net.mesh import Mesh
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN
from nefia.raft.quorum import majority
from nefia.raft.timing import REPEATS_PER_HEARTBEAT
from nefia.state.codec import Codec
from nefia.storage.interface import LogStore

FEATURE_LEVEL = 4
PADDING_BYTES = 10_000
"""This fills a packet even on a link with jumbo frames."""
PROBE_TIMEOUTS, MIN_PROBE_SECONDS = 1.5, 1.5
"""A probe may take this many heartbeat timeouts, and always longer than the interval of pings."""
URGENT_TIMEOUTS, PAUSE_SECONDS = 0.5, 2.0
"""The interval of surveys while the leader is stuck or a loss is unconfirmed, and otherwise."""
VALID_SURVEYS = 2.5
"""A result is ignored once this many later ones are missing."""
TEST_WRITE_TIMEOUTS, MAX_SYNC_SECONDS, SYNCS_PER_WRITE = 0.5, 2.5, 3
"""A disk has stalled if a test write takes this many heartbeat timeouts, plus this many syncs."""
GAP_LEASES = 0.7
"""A majority that is silent for this fraction of a lease might have cost a leader its own."""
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
    """False if it can neither vote nor acknowledge entries, as after amnesia or without a lane."""
    log_end: tuple[int, ...] = ()
    """The term and the index of its last entry."""


@frozen(kw_only=True)
class Level4Reach:
    """The result of one node's survey, as members of feature level 4 read and send it."""

    is_stuck: bool = False
    """True if the node leads, and changes have been waiting for a while."""
    has_lasted: bool = False
    """True if it has committed nothing for `evidence.LASTING_TIMEOUTS`."""
    can_commit: bool = True
    """True if its large messages reach a majority of voters whose disks work, with its own."""
    black_holes: tuple[str, ...] = ()
    """The members that answer its small messages, but not its large ones."""
    stalled: tuple[str, ...] = ()
    """The voters whose disks have stalled."""
    offers: tuple[int, ...] = ()
    """If such a majority would also elect it, the best `Eligibility.fitness` in there besides the
    leader's. Otherwise it is empty."""
    presumed: tuple[str, ...] = ()
    """The voters that it has counted although they are too old to describe their disk and log."""


@frozen(kw_only=True)
class Reach(Level4Reach):
    lapse: int = 0
    """If the node leads, the index at which it resumed after a lapse last stopped a service."""
    outlasted: int = 0
    """The newest such `lapse` during which a majority has kept answering this node."""
    sync_ms: int = 0
    """How long its last test write has taken."""

    @property
    def is_handicapped(self) -> bool:
        """Only a black hole makes one node worse than the others. Stalled disks hinder all."""
        return bool(self.black_holes) and not self.can_commit

    @property
    def has_fault(self) -> bool:
        return self.is_stuck or not self.can_commit or bool(self.black_holes or self.lapse)


@frozen
class Heard:
    """A member's latest result, and when it arrived."""

    reach: Reach
    at: float
    offers_since: float
    """Since when all its results have had an offer, or infinity."""


PROBE = Call(
    14,
    Probe,
    VoterState,
    level=FEATURE_LEVEL,
    max_bytes=PADDING_BYTES + MAX_MESSAGE_BYTES,
    max_answer_bytes=MAX_MESSAGE_BYTES,
    alone=True,
)
_NOTES: Codec[Level4Reach] = Codec({1: Level4Reach, 2: Reach}, MAX_MESSAGE_BYTES)


class ReachSurvey:
    """One node's side of it: its own surveys, its answers to probes, and the others' results."""

    def __init__(
        self, raft: Raft, health: MemberHealth, store: LogStore, mesh: Mesh, clock: NodeClock
    ) -> None:
        self.own = Reach()
        self.began_at = -math.inf
        """When the survey began whose result is `own`."""
        self.stuck_since = math.inf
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
        self._wake = trio.Event()
        self._has_lapsed = trio.Event()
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
        """Store the result of `peer`. Raises Malformed."""
        reach, now = Reach(**asdict(_NOTES.decode(note), recurse=False)), self._clock.now()
        was_needed, was_urgent = self._is_needed, self._is_urgent
        if peer in self._health.members:
            last = self._heard.get(peer)
            since = last.offers_since if last and now - last.at <= self._probe_seconds else now
            self._heard[peer] = Heard(reach, now, min(since, now) if reach.offers else math.inf)
            self._health.refresh()
        if reach.lapse:
            self._has_lapsed.set()
        if self._is_needed > was_needed or self._is_urgent != was_urgent:
            self._wake.set()

    # Queries.

    @property
    def heard(self) -> dict[str, Heard]:
        """The recent results of the other members."""
        since, members = self._clock.now() - self._valid_seconds, self._health.members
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

    def sync_seconds_of(self, node_id: str) -> float:
        return self._results.get(node_id, Reach()).sync_ms / 1000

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
            nursery.start_soon(self._try_lease)
            while True:
                self._wake, due = trio.Event(), math.inf
                if not self._is_needed:
                    self._health.refresh()  # A result may have expired.
                else:
                    if not self._is_urgent:  # After a lapse, the services' restart goes first.
                        await sleep(self._clock, self._raft.options.leader_lease / 2)
                    await self._survey(nursery)
                    urgent = URGENT_TIMEOUTS * self._raft.options.heartbeat_timeout
                    due = self.began_at + (urgent if self._is_urgent else PAUSE_SECONDS)
                with self._clock.deadline_scope(due):
                    await self._wake.wait()

    async def _try_lease(self) -> None:
        """Ping the voters as a leader would, for as long as the leader reports lapses."""
        raft, clock = self._raft, self._clock
        while True:
            await self._has_lapsed.wait()
            began_at = polled_at = clock.now()
            seen, had_gap = 0, True  # It has not watched the first lapse.
            while lapse := max(it.lapse for it in self._results.values()):
                since = clock.now() - GAP_LEASES * raft.options.leader_lease
                heard = {it for it, at in self._mesh.poll().items() if max(at, began_at) >= since}
                voters = raft.log.configuration.voters | {raft.node_id}
                had_gap |= polled_at < since or 1 + len(voters & heard) < majority(voters)
                if lapse > seen:
                    if not had_gap:
                        self._publish(evolve(self.own, outlasted=lapse))
                    seen, had_gap = lapse, False
                polled_at = clock.now()
                await tick(clock, raft.options.heartbeat_interval)
            self._has_lapsed = trio.Event()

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
        began_at, own_id, peers = self._clock.now(), self._raft.node_id, self._health.connected()
        if began_at - self.began_at > self._valid_seconds:  # The disk may have recovered since.
            write_ms = round(self._raft.durability.last_write_seconds * 1000)
            self.own = evolve(self.own, sync_ms=min(self.own.sync_ms, write_ms))
        self._states, self._has_failed_connect = {own_id: self._own_state()}, False
        self._lost = Counter({peer: n for peer, n in self._lost.items() if peer in peers})
        for peer in sorted({*peers} - self._probing):
            self._probing.add(peer)
            nursery.start_soon(self._probe, peer)
        for turn in count(1):
            await sleep(self._clock, self._raft.options.repeat_interval)
            if (result := self._result()).offers or not self._probing:
                self.began_at = began_at
                self._publish(result)
                return
            if self.own.is_stuck and turn % REPEATS_PER_HEARTBEAT == 0:
                self._publish(self.own)  # The note that begins the others' surveys may be lost.

    async def _probe(self, peer: str) -> None:
        request, seconds = Probe(bytes(PADDING_BYTES)), self._probe_seconds + self._sync_seconds
        timeout = self._clock.deadline_scope(self._clock.now() + seconds)
        with timeout, suppress(NefiaError):
            state = VoterState()
            with suppress(UnknownCall):
                state = await self._mesh.calls.ask(peer, PROBE, request, 2 * seconds)
            self._states[peer] = state
            del self._lost[peer]
        if not self.hears(peer):
            del self._lost[peer]
        elif timeout.cancelled_caught:  # A quick refusal says nothing about large messages.
            self._lost[peer] += 1
            self._wake.set()
        self._probing.remove(peer)

    def hears(self, peer: str) -> bool:
        return self._mesh.heard_at(peer) > self._clock.now() - self._probe_seconds

    def _result(self) -> Reach:
        raft, states = self._raft, self._states
        # One lost probe may be bad luck, so it needs the one before, or lost entries, to agree.
        black_holes = [peer for peer, n in self._lost.items() if n > 1 or peer in self.lagging]
        # Small entries may still commit, and the others' answers are newer than this node's state.
        log_end = max(states[raft.node_id].log_end, (raft.log.last_term, raft.log.last_index))
        voters = raft.log.configuration.voters
        states = {node_id: it for node_id, it in sorted(states.items()) if node_id in voters}
        working = {node_id: it for node_id, it in states.items() if it.counts and not it.is_stalled}
        electors = [node_id for node_id, it in working.items() if it.log_end <= log_end]
        needed = majority(voters) if voters else 1
        would_win = raft.node_id in working and len(electors) >= needed
        servers = working.keys() - {raft.leader_id} if would_win else ()
        return evolve(
            self.own,
            can_commit=len(working) >= needed and not self._states[raft.node_id].is_stalled,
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
        for peer in sorted(self._health.members):
            if (level := self._mesh.shared_level(peer)) >= FEATURE_LEVEL:
                kind = Reach if level >= NOTE_LEVEL else Level4Reach
                note = kind(**{name: getattr(reach, name) for name in fields_dict(kind)})
                self._mesh.send_note(peer, _NOTES.encode(note))

    # This node's disk.

    @property
    def _sync_seconds(self) -> float:
        """The slowest recent sync that counts as working. All members thus judge alike."""
        syncs = (it.sync_ms / 1000 for it in self._results.values())
        return max((it for it in syncs if 0 < it <= MAX_SYNC_SECONDS), default=0.0)

    @property
    def is_disk_stalled(self) -> bool:
        """True if a write takes far longer than any disk has just needed."""
        limit = TEST_WRITE_TIMEOUTS * self._raft.options.heartbeat_timeout
        since = min(self._writing_since, self._raft.writing_since + limit)
        return self._clock.now() - since >= limit + SYNCS_PER_WRITE * self._sync_seconds

    def _own_state(self, asker: str = "") -> VoterState:
        """Describe this node, and begin a test write, since a disk that gets no entry may hang too.

        Waiting for that write would make a stalled disk look like a black hole.
        """
        raft = self._raft
        self._write_wanted.set()
        return VoterState(
            is_stalled=self.is_disk_stalled,
            counts=not (
                raft.halted or raft.repair.has_amnesia or (asker and not self.hears(asker))
            ),
            log_end=(raft.log.last_term, raft.log.last_index),
        )

    async def _test_disk(self) -> None:
        while True:
            await self._write_wanted.wait()
            self._writing_since = self._clock.now()
            await self._store.test_write()
            seconds = self._clock.now() - self._writing_since
            self.own = evolve(self.own, sync_ms=round(seconds * 1000))
            self._writing_since, self._write_wanted = math.inf, trio.Event()
