"""The leader: replication, commitment, the lease, reads, membership changes and transfers.

A `Leader` is created when an election is won or a term is resumed (`raft.lapse`), and dropped when
the node steps down. So match indexes, the lease, reads and transfers cannot survive that.

Each heartbeat begins a numbered *round*, and the lease counts from the newest round that a majority
has answered. A leader's *tenure* is its lease plus the time to stop its services (`raft.timing`).
"""

import math
from collections import deque
from collections.abc import Sequence

from attrs import evolve, frozen

from nefia.api.remarks import Cause, causes
from nefia.base.errors import ChangeInProgress, NotMember, PeerUnreachable, WouldLoseQuorum
from nefia.raft.configuration import PROMOTED, Configuration, Note, is_single_server_change
from nefia.raft.effects import (
    Fetch,
    LogWentBack,
    ReadReady,
    SendSnapshot,
    TransferAborted,
    TransferSent,
)
from nefia.raft.entries import Entry, Loss, Payload, SnapshotMeta, size_of
from nefia.raft.lapse import Lapse, say_resigned
from nefia.raft.leader_preference import successor_among
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    TimeoutNow,
)
from nefia.raft.pacing import Pacer
from nefia.raft.progress import MEASURED_ANSWERS, Mode, Progress
from nefia.raft.quorum import agreed_value, majority
from nefia.raft.repair import RepairCoordinator
from nefia.raft.timing import MAX_SYNC_SECONDS, SYNCS_PER_WRITE, Rounds, tenure_covering
lazy from nefia.raft.core import Raft

MAX_APPEND_BYTES = 1024 * 1024
MAX_APPEND_ENTRIES = 1024
"""The limits on one AppendEntries. A single entry may exceed the byte limit."""

PROMOTION_LAG_ENTRIES = 64
"""A learner that lags by at most this many entries has caught up (4.2.1)."""

SLOW_LEASE_FRACTION = 0.5
"""A voter that answers later than this fraction of the lease is reported as slow. If a majority
takes 0.8 of the lease, the leader steps down."""

RESEND_HEARTBEATS = 4
"""A message that is unanswered for this many heartbeats is considered lost."""

SILENT_HEARTBEATS = 1.5
"""A follower that has been silent for this many intervals gets each heartbeat as a datagram too."""

DEPARTURE_TIMEOUTS = 10
"""The leader tries for this many heartbeat timeouts to tell a node of its removal."""

STORE_TERM_SECONDS = SYNCS_PER_WRITE * MAX_SYNC_SECONDS
"""A new leader waits this long for a voter to store its term. Until then, a disk that hangs looks
like the slowest one that works."""


@frozen
class _Read:
    """A pending read. It may be answered at `index` once a majority has answered `round`."""

    token: int
    index: int
    round: int


@frozen
class _Transfer:
    """A leadership transfer in progress."""

    target: str
    deadline: float
    sent: bool = False
    """True once TimeoutNow was sent. The lease is then void for the rest of the term."""


@frozen
class _Departure:
    """A removed member that has not yet received `index`, the configuration that removes it.

    Until that entry is committed, the member is sent nothing from `index` on. If its log became
    newer than those of the remaining voters, it might refuse its vote to the only possible leader.
    """

    index: int
    deadline: float = math.inf
    """When the leader gives up. It is infinite until the removal is committed."""


class Leader:
    """The leader's volatile state (paper, figure 2) and its timers."""

    def __init__(self, raft: Raft, lapse: Lapse | None = None) -> None:
        self.raft = raft
        self.lapse = lapse
        """The lapse after which it has resumed its term, or None if it was elected."""
        self.may_resume = True
        """False if a lapse of its lease is to be final."""
        self.head_start = 0.0
        """If it gives its term up, it campaigns this many seconds later than usual. Otherwise its
        new terms could keep interrupting the others' election, which waits for a slow disk."""
        self.term_start = raft.log.last_index + 1
        """The index of its first entry. Reads and membership changes wait for its commit."""
        self.began_at = raft.now
        """When the election was won, or the term resumed."""
        self._elected_at: float = lapse.elected_at if lapse else raft.now
        self.predecessors_end_at = raft.election.predecessors_end_at
        """When the tenures of all earlier leaders end (`raft.timing`)."""
        self.rounds = Rounds(lapse.latest_round if lapse else 0)
        self.progress: dict[str, Progress] = {}
        """Has an item for every other member, and for every node in `_departures`."""
        self.repairs = RepairCoordinator(self)
        self.pacer = Pacer(self)
        self._departures: dict[str, _Departure] = {}
        self._reads: deque[_Read] = deque()
        """Pending reads, in the order of their rounds."""
        self._transfer: _Transfer | None = None
        """While it is set, proposals and membership changes are refused."""
        self._heartbeat_due = self._repeat_due = self._silent_due = raft.now
        self._confirmed_round = 0
        """The newest round that a majority has answered. It is at most `rounds.latest`."""
        self._quickest: list[str] = []
        """The followers whose answers have confirmed that round."""
        self._quorum_deadline = raft.now + raft.options.leader_lease
        """When the leader steps down because no majority has answered for a lease (6.2)."""
        self._confirmed_at = -math.inf
        """When that round began. The lease counts from here, so it never decreases."""

    def begin(self) -> None:
        """Open the term with a no-op: only entries of this term commit by counting (5.4.2, 6.4)."""
        self.raft.store_tenure(self._tenure_ms)
        self._track_members(self.raft.log.configuration, self.term_start)
        self.append([None])
        self._begin_round()
        if self.lapse:
            self._repeat_round()  # TCP is probably still backing off.

    # Timers: the lease, check-quorum and heartbeats.

    @property
    def lease_end(self) -> float:
        if self.transfer_sent:
            return -math.inf  # The target may be elected at any moment.
        return self._confirmed_at + self.raft.options.leader_lease

    @property
    def _tenure_ms(self) -> int:
        """The tenure to announce, which covers this leader's own and the rest of its wait."""
        own_ms, wait_seconds = self.raft.options.tenure_ms, self.predecessors_end_at - self.raft.now
        return max(own_ms, tenure_covering(wait_seconds)) if wait_seconds > 0 else own_ms

    @property
    def deadline(self) -> float:
        due = min(self._heartbeat_due, self.pacer.due, self._quorum_deadline)
        if not self._is_confirmed:
            due = min(due, self._repeat_due)
        return min(due, self._transfer.deadline) if self._transfer else due

    @property
    def _is_confirmed(self) -> bool:
        """True if a majority has answered the newest round."""
        return self._confirmed_round == self.rounds.latest

    @property
    def transferring(self) -> bool:
        return self._transfer is not None

    @property
    def transfer_sent(self) -> bool:
        return self._transfer is not None and self._transfer.sent

    def check_deadlines(self) -> None:
        """Step down or abort a transfer if a deadline has passed. This precedes every input."""
        now = self.raft.now
        if self.raft.log.configuration.voters <= {self.raft.node_id}:
            self._confirm()  # A sole voter is its own majority.
        if now >= self._quorum_deadline:
            self._lose_majority()
        elif self._transfer and now >= self._transfer.deadline:
            if self._transfer.sent:
                # The target may still win at any moment, since its election ignores stickiness. No
                # lease of this term is safe any more.
                self._give_up(causes.TargetNotElected(self._transfer.target))
            else:
                self.raft.notice(TransferAborted(self._transfer.target, "it took too long"))
                self._transfer = None

    def _lose_majority(self) -> None:
        raft, contact_at = self.raft, max(self._confirmed_at, self.began_at)
        reason = causes.MajoritySilent(round(raft.now - contact_at, 2))
        awaited = self._awaited_voters()
        has_resumed_in_vain = self.lapse is not None and self._confirmed_at == -math.inf
        if self.may_resume and (awaited or not has_resumed_in_vain):
            raft.become_follower(raft.term, None, reason)
            raft.lapse = Lapse(raft, contact_at, self.rounds.latest, self._elected_at, awaited)
        else:
            self._give_up(reason)

    def _awaited_voters(self) -> frozenset[str]:
        """Return the voters that may still be storing this term, if the lease lacked only them.

        Suppose that one voter is far away, and the other has a slow disk. The far voter elects this
        node, but answers too late for a lease. The near voter is silent until it has stored the
        term. If this leader gave up now, the near voter would have to begin again with the next
        term.
        """
        raft, lapse = self.raft, self.lapse
        if raft.now - self._elected_at > STORE_TERM_SECONDS:
            return frozenset()
        unheard = {it for it in self._followers if self.progress[it].heard_at == -math.inf}
        if lapse:  # `progress` knows only the time since the term was resumed.
            unheard &= lapse.awaited
        # The lease has ended with this round. A voter that has answered a later one is prompt.
        expired_round = max(self._confirmed_round, lapse.latest_round if lapse else 0)
        prompt = {it for it in self._followers if self.progress[it].acked_round > expired_round}
        would_suffice = len({raft.node_id, *prompt, *unheard}) >= majority(self._voters)
        return frozenset(unheard if would_suffice else ())

    def tick(self) -> None:
        now = self.raft.now
        if now >= self.pacer.due:
            self._send_batch()
        if now >= self._heartbeat_due:
            self._begin_round()
        if now >= self._repeat_due and not self._is_confirmed:
            self._repeat_round()
        elif now >= self._silent_due:
            self._repeat_to_silent()

    def _repeat_round(self) -> None:
        self._repeat_due = self.raft.now + self.raft.options.repeat_interval
        for voter in self._followers:
            if self.progress[voter].acked_round < self.rounds.latest:
                self._send_heartbeat(voter)

    def _repeat_to_silent(self) -> None:
        """Keep a single follower from timing out while TCP backs off, though no lease needs it."""
        now, interval = self.raft.now, self.raft.options.heartbeat_interval
        self._silent_due, since = now + interval, now - SILENT_HEARTBEATS * interval
        for node_id, progress in self.progress.items():
            if max(progress.heard_at, progress.heard_since) < since:
                self._send_heartbeat(node_id)

    def _send_heartbeat(self, node_id: str) -> None:
        raft = self.raft
        raft.send(
            Heartbeat(
                sender=raft.node_id,
                recipient=node_id,
                term=raft.term,
                round=self.rounds.latest,
                tenure_ms=self._tenure_ms,
            )
        )

    def _begin_round(self) -> None:
        """Send a heartbeat to every follower, and resend the messages that seem lost."""
        options, now = self.raft.options, self.raft.now
        if self._is_confirmed or now == self.began_at:
            self._repeat_due = now + options.repeat_interval
        self.rounds.begin(now)
        self._heartbeat_due = now + options.heartbeat_interval
        if now >= self.predecessors_end_at:
            self.raft.store_tenure(options.tenure_ms, clear=True)
        for node_id, progress in self.progress.items():
            unanswered = progress.unanswered_since()
            timeout = RESEND_HEARTBEATS * options.heartbeat_interval
            if unanswered is not None and now - unanswered > timeout:
                progress.lost_messages()
            progress.asked(self.rounds.latest, now)
            self._send_append(node_id, progress, progress.match_index, ())
            if progress.snapshot:
                self._send_install(node_id, progress.snapshot)
            self._replicate(node_id, progress)
        self._advance_transfer(again=True)
        self._drop_departures()
        self._confirm()

    def _confirm(self) -> None:
        """Find the newest round that a majority has answered, renew the lease and answer reads."""
        acked = {node_id: p.acked_round for node_id, p in self.progress.items()}
        acked[self.raft.node_id] = self.rounds.latest
        confirmed = agreed_value(self._voters, self.repairs.counted(acked))
        if confirmed != self._confirmed_round:
            self._quickest = [it for it in self._followers if acked.get(it, 0) >= confirmed]
        self._confirmed_round = confirmed
        begun_at = self.rounds.begun_at(self._confirmed_round)
        if self._voters <= {self.raft.node_id}:
            begun_at = self.raft.now
        if begun_at is not None:
            self._confirmed_at = max(self._confirmed_at, begun_at)
            self._quorum_deadline = self._confirmed_at + self.raft.options.leader_lease
        self._answer_reads()

    @property
    def slow_voters(self) -> dict[str, float]:
        """The voters whose recent answers were all slow, each with its best time in seconds."""
        limit = SLOW_LEASE_FRACTION * self.raft.options.leader_lease
        took = {voter: self.progress[voter].answer_seconds for voter in self._followers}
        return {
            voter: min(seconds)
            for voter, seconds in took.items()
            if len(seconds) == MEASURED_ANSWERS and min(seconds) > limit
        }

    @property
    def stalled_voters(self) -> frozenset[str]:
        """The voters that answer but whose disks have stalled. This node may be one."""
        raft = self.raft
        since = raft.now - raft.options.heartbeat_timeout
        stalled = {raft.node_id} if raft.disk_is_stalled else set()
        for node_id, progress in self.progress.items():
            if progress.is_stalled and progress.heard_at >= since:
                stalled.add(node_id)
        return self._voters & stalled

    def _give_up(self, reason: Cause) -> None:
        say_resigned(self.raft)
        self.raft.become_follower(self.raft.term, None, reason)
        election = self.raft.election
        election.due += self.head_start
        if self._transfer and self._transfer.sent:
            # The target may be silent only because it stores its vote. It keeps all its time.
            election.successor = self._transfer.target
            election.successor_due = self._transfer.deadline
            election.due = max(election.due, self._transfer.deadline)

    def resign(self, reason: Cause, successor: str | None = None, extra_seconds: float = 0) -> None:
        """Step down and tell the best follower to campaign at once. This needs no disk write.

        For `extra_seconds`, this node helps no rival of `successor`, whose disk may be slow.
        """
        target = successor or self.best_follower()
        if target is None:
            self._give_up(reason)
        else:
            self._send_timeout_now(target)
            self.raft.become_follower(self.raft.term, None, reason)
        if successor:  # If that one is not elected, any other should still come before this node.
            election = self.raft.election
            election.due += 2 * self.raft.options.heartbeat_timeout + extra_seconds
            election.successor, election.successor_due = successor, self.raft.now + extra_seconds

    # Replication (paper 5.3).

    @property
    def _voters(self) -> frozenset[str]:
        return self.raft.log.configuration.voters

    @property
    def _followers(self) -> list[str]:
        return sorted(self._voters - {self.raft.node_id})

    def append(self, payloads: Sequence[Payload]) -> int:
        """Append entries of this term, replicate them, and return the index of the first."""
        log = self.raft.log
        first = log.last_index + 1
        log.append(
            [Entry(first + i, self.raft.term, payload) for i, payload in enumerate(payloads)]
        )
        # Entries are sent in parallel with the leader's own write (10.2.1). The leader counts
        # itself only once that write is durable.
        self.raft.durability.log_changed(first)
        is_urgent = log.configuration_index >= first
        if is_urgent or not self.pacer.hold_entry():
            self._send_batch()
        else:
            self._replicate_all()
        return first

    def _send_batch(self) -> None:
        """Send every follower what it lacks. If there was anything, the next batch begins."""
        self.pacer.release()
        is_busy = any(p.next_index <= self.raft.log.last_index for p in self.progress.values())
        self._replicate_all()
        if is_busy and not (self.changing or self.transferring):
            self.pacer.begin_batch()

    def _replicate_all(self) -> None:
        for node_id, progress in self.progress.items():
            self._replicate(node_id, progress)

    def _replicate(self, node_id: str, progress: Progress) -> None:
        """Send `node_id` the entries that it lacks, as far as flow control allows."""
        log = self.raft.log
        last = log.last_index
        if progress.next_index > last or node_id in self.pacer.held:
            return
        if departure := self._departures.get(node_id):
            last = departure.index if departure.deadline < math.inf else departure.index - 1
        while progress.next_index <= last and progress.may_send:
            first = progress.next_index
            if first <= log.base_index:
                progress.begin_snapshot()
                self.raft.effects.snapshots.append(SendSnapshot(node_id, log.base_index))
                return
            if first < log.first_in_memory:
                progress.fetching = True
                window = min(last, log.first_in_memory - 1, first + MAX_APPEND_ENTRIES - 1)
                self.raft.effects.fetch.append(Fetch(node_id, first, window))
                return
            entries = log.in_memory(first, last, MAX_APPEND_BYTES, MAX_APPEND_ENTRIES)
            self._send_append(node_id, progress, first - 1, entries)

    def _send_append(
        self, node_id: str, progress: Progress, prev_index: int, entries: tuple[Entry, ...]
    ) -> None:
        raft, pacer = self.raft, self.pacer
        prev_term = raft.log.term_at(prev_index)
        if prev_term is None:  # Compacted: name no position, so that the follower commits nothing.
            prev_index = prev_term = 0
        raft.send(
            AppendEntries(
                sender=raft.node_id,
                recipient=node_id,
                term=raft.term,
                prev_log_index=prev_index,
                prev_log_term=prev_term,
                entries=entries,
                commit_index=pacer.commit_index if entries and pacer.held else raft.commit_index,
                round=self.rounds.latest,
                cluster_ms=raft.cluster_ms,
                tenure_ms=self._tenure_ms,
                clear=raft.now >= self.predecessors_end_at,
            )
        )
        if entries:
            progress.sent(entries[-1].index, size_of(entries), raft.now, self.rounds.latest)

    def fetched(self, node_id: str, entries: Sequence[Entry]) -> None:
        progress = self.progress.get(node_id)
        if progress is None or not progress.fetching:
            return
        progress.fetching = False
        log = self.raft.log
        # The read may have begun in an earlier term, and its entries been replaced since.
        valid = bool(entries) and all(log.term_at(e.index) == e.term for e in entries)
        if valid and progress.may_send and entries[0].index == progress.next_index > log.base_index:
            self._send_append(node_id, progress, entries[0].index - 1, tuple(entries))
        self._replicate(node_id, progress)

    def on_reply(self, reply: AppendReply | InstallSnapshotReply | HeartbeatReply) -> None:
        progress = self.progress.get(reply.sender)
        if progress is None:
            return
        if self.raft.now - progress.heard_at >= self.raft.options.leader_lease:
            progress.heard_since = progress.replied_at = self.raft.now
        if not isinstance(reply, HeartbeatReply):
            self._on_replicated(reply, progress)
        elif progress.alive(reply.round, self.raft.now, is_stalled=reply.is_stalled):
            self._confirm()

    def _on_replicated(self, reply: AppendReply | InstallSnapshotReply, progress: Progress) -> None:
        self.repairs.on_reply(reply)
        is_new_round = progress.heard(reply.round, self.raft.now)
        if isinstance(reply, AppendReply) and not reply.success:
            self._on_refusal(reply, progress)
        elif progress.matched(reply.match_index, self.rounds.latest):
            if reply.match_index > self.raft.commit_index:
                self.advance_commit()
            if self.raft.leader is not self:
                return  # The leader has committed its own removal.
            if self._departures:
                self._drop_departures()
        if is_new_round:
            self._confirm()
        if reply.sender not in self.progress:
            return  # The sender has received its removal, and is sent nothing more.
        self._replicate(reply.sender, progress)
        self.repairs.announce_completion(reply.sender)
        self._advance_transfer()
        if reply.sender not in self.raft.log.configuration.voters:
            self._maybe_promote(reply.sender, progress)

    def _on_refusal(self, reply: AppendReply, progress: Progress) -> None:
        index, _ = self.raft.log.newest_at_most(reply.hint_index, reply.hint_term)
        acknowledged = progress.match_index
        progress.refused(reply.prev_log_index, index + 1, reply.round)
        is_sound = reply.sender in self._voters - self.repairs.repairing
        if progress.match_index < acknowledged and is_sound:
            first = min(reply.hint_index + 1, acknowledged)
            self.raft.notice(LogWentBack(Loss(first, acknowledged, reply.sender)))

    def advance_commit(self) -> None:
        """Commit the highest entry that a majority has stored, if it is of this term (5.4.2)."""
        raft = self.raft
        matched = {node_id: p.match_index for node_id, p in self.progress.items()}
        matched[raft.node_id] = raft.durability.durable_index
        index = agreed_value(self._voters, self.repairs.counted(matched))
        if index <= raft.commit_index or raft.log.term_at(index) != raft.term:
            return
        was_changing = self.changing
        raft.advance_commit(index)
        self._answer_reads()
        if was_changing and not self.changing:
            self._configuration_committed()

    def connected(self, node_id: str) -> None:
        progress = self.progress.get(node_id)
        if progress:
            progress.lost_messages()
            self._send_append(node_id, progress, progress.match_index, ())
            self._replicate(node_id, progress)

    def unreachable(self, node_id: str) -> None:
        progress = self.progress.get(node_id)
        if progress:
            progress.lost_messages()
        if self.pacer.held:
            self._send_batch()  # A commit may need another follower now.

    # Snapshots (5.3).

    def snapshot_sent(self, node_id: str, snapshot: SnapshotMeta | None) -> None:
        progress = self.progress.get(node_id)
        if progress is None or progress.mode is not Mode.SNAPSHOT:
            return
        if snapshot is None or snapshot.index < self.raft.log.base_index:
            progress.snapshot_failed()
        else:
            progress.snapshot = snapshot
            self._send_install(node_id, snapshot)

    def _send_install(self, node_id: str, snapshot: SnapshotMeta) -> None:
        self.raft.send(
            InstallSnapshot(
                sender=self.raft.node_id,
                recipient=node_id,
                term=self.raft.term,
                snapshot=snapshot,
                round=self.rounds.latest,
                tenure_ms=self._tenure_ms,
            )
        )

    # Linearizable reads (6.4).

    def read(self, token: int) -> None:
        """Queue a read for the next round. A round confirms only reads that arrived before it."""
        index = max(self.raft.commit_index, self.term_start)
        self._reads.append(_Read(token, index, self.rounds.latest + 1))
        if self._is_confirmed:
            self._begin_round_for_reads()

    def _begin_round_for_reads(self) -> None:
        """Ask only the followers that were the quickest last time, since they make a majority.

        Each further answer would cost the leader as much as the first. The other followers get the
        regular heartbeats, and this round too if it has to be repeated.
        """
        now = self.raft.now
        self.rounds.begin(now)
        self._repeat_due = now + self.raft.options.repeat_interval
        for node_id in self._quickest:
            if progress := self.progress.get(node_id):
                self._send_append(node_id, progress, progress.match_index, ())
        self._confirm()

    def _answer_reads(self) -> None:
        if self.raft.commit_index < self.term_start:
            return  # The leader does not know yet what its predecessors committed.
        while self._reads and self._reads[0].round <= self._confirmed_round:
            read = self._reads.popleft()
            self.raft.effects.reads.append(ReadReady(read.token, read.index))
        if self._reads and self._is_confirmed:
            self._begin_round_for_reads()

    # Membership (4.1, 4.2).

    @property
    def changing(self) -> bool:
        """True while the newest configuration is not committed."""
        return self.raft.log.configuration_index > self.raft.commit_index

    @property
    def may_change(self) -> bool:
        """True if no change is pending and an entry of this term is committed.

        The second condition fixes the bug in single-server changes that was found in 2015: without
        it, two configurations whose majorities do not overlap could both be committed.
        """
        return self.raft.commit_index >= self.term_start and not self.changing

    def change(self, configuration: Configuration) -> int:
        if self.transferring:
            raise ChangeInProgress("a leadership transfer is in progress")
        if self.changing:
            raise ChangeInProgress("an earlier membership change is not committed yet")
        if not self.may_change:
            raise ChangeInProgress("this node has only just become the leader; retry in a moment")
        assert configuration.voters, "a cluster has voters"
        assert is_single_server_change(self.raft.log.configuration, configuration)
        removes = self._voters - configuration.voters
        if removes and not self.repairs.leaves_majority(configuration.voters):
            raise WouldLoseQuorum(
                "too many of the remaining voters are still repairing corrupt logs"
            )
        if configuration.note.kind:
            note = evolve(configuration.note, time_ms=self.raft.cluster_ms)
            configuration = evolve(configuration, note=note)
        index = self.raft.log.last_index + 1
        self._track_members(configuration, index)
        self.append([configuration])
        self._confirm()
        self.advance_commit()
        return index

    def _track_members(self, configuration: Configuration, index: int) -> None:
        """Keep a `Progress` for every other member, and a departure for every removed one."""
        others = configuration.ids - {self.raft.node_id}
        for node_id in sorted(others):
            if self._departures.pop(node_id, None):
                del self.progress[node_id]  # It may return with an empty log.
            self.progress.setdefault(node_id, Progress(index, heard_since=self.raft.now))
        for node_id in sorted(self.progress.keys() - others):
            self._departures.setdefault(node_id, _Departure(index))

    def _configuration_committed(self) -> None:
        limit = self.raft.now + DEPARTURE_TIMEOUTS * self.raft.options.heartbeat_timeout
        for node_id, departure in self._departures.items():
            self._departures[node_id] = evolve(departure, deadline=limit)
            self._replicate(node_id, self.progress[node_id])
        if self.raft.node_id not in self._voters:
            self.resign(causes.NoLongerVoter())  # 4.2.2

    def _drop_departures(self) -> None:
        for node_id, departure in list(self._departures.items()):
            told = self.progress[node_id].match_index >= departure.index
            if told or self.raft.now >= departure.deadline:
                del self._departures[node_id]
                del self.progress[node_id]

    def _maybe_promote(self, node_id: str, progress: Progress) -> None:
        """Promote a learner that has caught up and is marked for promotion (4.2.1)."""
        member = self.raft.log.configuration.get(node_id)
        if member is None or member.voter or not member.promote or not member.instance:
            return
        if member.features < self.raft.log.configuration.features:
            return  # Its version could not read what the voters may commit.
        if not self.repairs.counts(node_id):
            return
        caught_up = self.raft.log.last_index - progress.match_index <= PROMOTION_LAG_ENTRIES
        if caught_up and progress.match_index and self.may_change and not self.transferring:
            voter = evolve(member, voter=True, promote=False)
            note = Note(PROMOTED, node_id)
            self.change(self.raft.log.configuration.with_member(voter, note))

    # Leadership transfer (3.10).

    def begin_transfer(self, target: str, extra_seconds: float) -> None:
        if self._transfer or self.changing:
            raise ChangeInProgress("another membership change or transfer is in progress")
        if target not in self._voters or target == self.raft.node_id:
            raise NotMember(f"{target} is not another voter of this cluster")
        if not self.repairs.counts(target):
            raise PeerUnreachable(f"{target} is still repairing its corrupt log")
        deadline = self.raft.now + self.raft.options.election_timeout
        self._transfer = _Transfer(target, deadline + extra_seconds)
        self._send_batch()
        self._advance_transfer()

    def _advance_transfer(self, *, again: bool = False) -> None:
        """Send TimeoutNow once the target has every entry. `again` repeats it in case of loss."""
        transfer = self._transfer
        if transfer is None or (transfer.sent and not again):
            return
        if self.progress[transfer.target].match_index == self.raft.log.last_index:
            if not transfer.sent:
                self.raft.notice(TransferSent(transfer.target))
            self._transfer = evolve(transfer, sent=True)
            self._send_timeout_now(transfer.target)

    def _send_timeout_now(self, target: str) -> None:
        self.raft.is_incumbent = self.may_resume = False
        self.raft.send(TimeoutNow(sender=self.raft.node_id, recipient=target, term=self.raft.term))

    def best_follower(self) -> str | None:
        """Return the preferred voter among those that answer and can win an election at once."""
        since = self.raft.now - self.raft.options.heartbeat_timeout
        matched = {
            node_id: progress.match_index
            for node_id, progress in self.progress.items()
            if node_id in self._voters
            and node_id not in self.repairs.repairing
            and not progress.is_stalled
            and progress.heard_at >= since
        }
        enough = min(self.raft.commit_index, max(matched.values(), default=0))
        caught_up = {node_id: index for node_id, index in matched.items() if index >= enough}
        return successor_among(caught_up, self.raft.eligibility)
