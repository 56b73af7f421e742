"""Raft: the one mutable protocol object (paper, figure 2; dissertation 3 and 4).

The driver calls an input (`step`, `tick`, `propose`, ...) with the current time, then `take()`s the
effects and performs them; `deadline` says when `tick` is due next. One object is one node; it is
not thread-safe, does no I/O, and reads neither clock nor global randomness.

This module has terms, roles and the dispatch of messages. `election.Election` requests and grants
votes, `follower.Follower` accepts a leader's log, and `leader.Leader` does what only a leader does:
it exists exactly while this node leads, so none of its state can outlive the term. `lapse` lets a
leader resume its term, and `repair` recovers a corrupt log. Only the four `become_...` methods set
the role, and each re-arms the timers that it owns.
"""

import math
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, assert_never

from attrs import evolve

from nefia.api.remarks import Cause, causes
from nefia.base.errors import NotLeader
from nefia.raft import validation as validation
from nefia.raft.configuration import Configuration
from nefia.raft.durability import Durability
from nefia.raft.effects import (
    Effects,
    Fetch,
    LeaderChanged,
    Notice,
    RepairFinished,
    Role,
    RoleChanged,
    Superseded,
)
from nefia.raft.election import Election
from nefia.raft.entries import EMPTY_BASE, Entry, EntryId, HardState, Payload, SnapshotMeta
from nefia.raft.follower import Follower
from nefia.raft.lapse import Lapse
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import EligibilityMap
from nefia.raft.log import Log, leading
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RepairComplete,
    RequestVote,
    Resigned,
    TimeoutNow,
    VoteReply,
)
from nefia.raft.removal import RemovalTracker
from nefia.raft.repair import SelfRepair
from nefia.raft.timing import Options

BOOTSTRAP_ENTRY_TERM = 1
MAX_APPLY_BYTES = 64 * 1024
MAX_APPLY_ENTRIES = 1024
"""The limits on one batch of committed entries for the state machine.

A node that catches up answers no heartbeat while it applies a batch. Small entries can be much
work: this many bytes push, claim and finish about 3,000 tasks, which takes some 70 ms."""


class Raft:
    """One node's protocol state. All times are seconds on the node's own clock."""

    def __init__(
        self,
        *,
        node_id: str,
        instance: str = "",
        options: Options,
        random: Random,
        now: float,
        hard_state: HardState | None = None,
        log: Log | None = None,
        applied_index: int = 0,
        lacks_snapshot: bool = False,
    ) -> None:
        self.node_id = node_id
        self.instance = instance
        """The id of this node's data directory (`Member.instance`), or "" to match any."""
        self.options = options
        self.now = now
        """The time of the latest input. It never decreases."""
        self.hard_state = hard_state or HardState()
        """The term and vote. `update_hard_state` changes them and schedules the write."""
        self.term = self.hard_state.term
        """A copy of `hard_state.term`, which is read dozens of times for each message."""
        self.log = log or Log()
        """Ends at or after `commit_index`. No entry has a term above the current one."""
        self.durability = Durability(self.log.last_index)
        """Tracks what is on disk, and holds back the messages that depend on a pending write."""
        self.commit_index = self.applied_index = max(applied_index, self.log.base_index)
        """`commit_index` is the highest entry known to be committed; only `discard_log` lowers it.
        `applied_index` is the highest entry given to the driver to apply. Invariant: log.base_index
        <= applied_index <= commit_index."""
        self.role = Role.FOLLOWER
        self.leader: Leader | None = None
        """The leader's state. It is set exactly while `role` is LEADER."""
        self.lapse: Lapse | None = None
        """Set while this node has lost the majority of its own term, and may still resume it."""
        self.leader_id: str | None = None
        """The leader of the current term, if this node knows it. It may be this node."""
        self.heard_at = -math.inf
        """When a leader was last heard. No vote is granted for a heartbeat timeout (4.2.3)."""
        self.led_until = -math.inf
        self.is_incumbent = False
        """True if this node won the current term and has not asked another to campaign."""
        self.contact_at = now
        """When this node last heard a leader, stopped leading or started. A voter measures the rest
        of the previous tenure from here (`timing`)."""
        self.cluster_ms = 0
        """The cluster time that a leader's messages carry. The driver sets it."""
        self.storing_since: float | None = None
        """When the pending write of an incoming snapshot began, if any. The driver sets it."""
        self.campaign_cause: Cause | None = None
        """Why this node began its current campaign, or the one that made it the leader."""
        self.why_unsupported: Callable[[int, Payload], str] = lambda index, payload: ""
        """Says why this version cannot apply a payload, or returns "". The driver sets it."""
        self.eligibility: EligibilityMap = {}
        """How well each member would lead (`leader_preference`). It affects who campaigns first
        and who receives a transfer, but never a vote. The driver replaces it, and never changes it
        in place."""
        self.halted = False
        """True after `write_failed`. A halted node takes no further part in the protocol."""
        self.effects = Effects()
        """The output that has accumulated since the last `take`."""
        self._fetching = False
        """True while the driver reads committed entries from storage for the state machine."""
        self._fetched: list[Entry] = []
        """Committed entries from the disk that follow `applied_index`."""
        self.removal = RemovalTracker(self)
        self.repair = SelfRepair(self, random, lacks_snapshot=lacks_snapshot)
        self.election = Election(self, random)
        self._follower = Follower(self)
        self.repair.persisted()

    # Queries.

    @property
    def deadline(self) -> float:
        """When `tick` is due next, or infinity if no timer runs."""
        if self.halted:
            return math.inf
        if self.applied_index < self.commit_index and self._may_apply:
            return self.now
        if self.leader:
            return self.leader.deadline
        due = self.election.due if self.election.may_campaign else math.inf
        return min(due, self.lapse.due) if self.lapse else due

    @property
    def lease_end(self) -> float:
        """The time until which this node may act as the leader, or -infinity if it may not."""
        return self.leader.lease_end if self.leader and not self.halted else -math.inf

    @property
    def write_in_flight(self) -> bool:
        """True while a write is pending. A new proposal would wait for the next write."""
        return self.durability.in_flight_since is not None

    @property
    def writing_since(self) -> float:
        """When the oldest pending write began, or infinity."""
        log, snapshot = self.durability.in_flight_since, self.storing_since
        return min(math.inf if log is None else log, math.inf if snapshot is None else snapshot)

    @property
    def disk_is_stalled(self) -> bool:
        """True if a write has taken a heartbeat timeout. The node then does not campaign."""
        return self.now - self.writing_since >= self.options.heartbeat_timeout

    @property
    def removed(self) -> bool:
        """True if this node was removed from its cluster, as far as it knows (`removal`)."""
        return self.removal.removed_by > 0

    @property
    def is_initialized(self) -> bool:
        """True if this node belongs to a cluster, even if its log has lost the configuration."""
        return bool(self.log.configuration.members) or self.hard_state.repair is not None

    @property
    def state_name(self) -> str:
        """The state that `nefia cluster status` shows."""
        if self.role is Role.LEADER:
            return "Leader"
        if self.removed:
            return "Removed"
        if not self.is_initialized:
            return "Uninitialized"
        # A voter whose removal is not known to be committed may still campaign.
        if self.node_id not in self.log.configuration.voters and not self.removal.is_left_out:
            return "Learner"
        return "Follower" if self.role is Role.FOLLOWER else "Candidate"

    # Inputs.

    def bootstrap(self, now: float, configuration: Configuration) -> None:
        """Start a new cluster. The first entry of every log is its first configuration."""
        assert self._advance_clock(now)
        assert self.log.last_index == self.term == 0
        self.update_hard_state(term=BOOTSTRAP_ENTRY_TERM)
        self.log.append([Entry(1, BOOTSTRAP_ENTRY_TERM, configuration)])
        self.durability.log_changed(1)
        self.election.due = now

    def tick(self, now: float) -> None:
        """Fire the timers that are due."""
        if not self._advance_clock(now):
            return
        if self.lapse:
            self.lapse.tick()
        if self.leader:
            self.leader.tick()
        elif now >= self.election.due and self.election.may_campaign:
            self.become_pre_candidate(self.election.reason)

    def step(self, now: float, message: Message) -> None:
        """Process a message, which may be late, repeated or reordered. Raises ProtocolViolation."""
        assert message.recipient == self.node_id
        assert message.sender != self.node_id
        if self._advance_clock(now):
            try:
                validation.check(message, self)
            except validation.CommitConflict:
                self.repair.leader_conflicts()
                raise
            self._receive(message)

    def propose(self, now: float, commands: Sequence[bytes]) -> int:
        """Append `commands` to the log and return the index of the first.

        The entries carry the current term. If an entry of another term is committed at such an
        index, the command was lost. Raises NotLeader, and then changes nothing.
        """
        leader = self._require_leader(now)
        if leader.transferring:
            raise NotLeader(
                "a leadership transfer is in progress", leader_id=None, leader_addr=None
            )
        return leader.append(commands)

    def change(self, now: float, configuration: Configuration) -> int:
        """Append a single-server configuration change (4.1) and return its index.

        Raises NotLeader, ChangeInProgress or WouldLoseQuorum, and then changes nothing.
        """
        return self._require_leader(now).change(configuration)

    def learn_removed(self, now: float, index: int, term: int) -> None:
        """Note a member's report that the committed configuration at `index` omits this node."""
        if self._advance_clock(now):
            self.removal.reported = max(self.removal.reported, (term, index))
            self._finish_pass()

    def learn_term(self, now: float, node_id: str, term: int) -> None:
        """Note the term of `node_id`, from a keepalive, a handshake or a message that was ignored.

        A member in a later term would refuse the next heartbeat, so an incumbent yields now. Leader
        stickiness still protects it from removed nodes (4.2.3).
        """
        if not (self._advance_clock(now) and self.is_incumbent and term > self.term):
            return
        is_possible = term <= validation.MAX_NUMBER and (
            not validation.skips_too_many_epochs(self.term, term)
        )
        if is_possible and node_id in self.log.configuration.ids:
            self._follow_later_term(node_id, term, None)

    def transfer(self, now: float, target: str, extra_seconds: float = 0.0) -> None:
        """Start a leadership transfer to `target` (3.10), with extra time for a slow disk.

        Proposals are refused until a new leader is elected or `TransferAborted` is reported. Raises
        NotLeader, ChangeInProgress, NotMember or PeerUnreachable.
        """
        self._require_leader(now).begin_transfer(target, extra_seconds)

    def resign(
        self, now: float, reason: Cause, successor: str | None = None, extra_seconds: float = 0
    ) -> None:
        """Step down for good, if this node leads, and have another campaign at once."""
        if not self._advance_clock(now):
            return
        if self.leader:
            self.leader.resign(reason, successor, extra_seconds)
        self.forbid_resumption()

    def forbid_resumption(self) -> None:
        """Make the current or next lapse of this leader's lease final."""
        if self.leader:
            self.leader.may_resume = False
        elif self.lapse:
            self.lapse.give_up()

    def begin_epoch(self, now: float, term: int) -> None:
        """Campaign for `term`, skipping the terms before it, like a transfer to itself (3.10).

        This is safe because any node may raise its term; only a majority's votes make it the leader
        of that term. Raises NotLeader.
        """
        self._require_leader(now)
        assert term > self.term
        self._succeed_itself(term, causes.NewEpoch())

    def lead_again(self, now: float, reason: Cause) -> None:
        """Campaign for the next term at once, if this node leads. See `begin_epoch`."""
        if self._advance_clock(now) and self.leader:
            self._succeed_itself(self.term + 1, reason)

    def _succeed_itself(self, term: int, reason: Cause) -> None:
        self.become_follower(term - 1, None, reason)
        self.become_candidate(reason, transfer=True)
        self._finish_pass()

    def read(self, now: float, token: int) -> None:
        """Request a linearizable read (6.4). Raises NotLeader.

        A `ReadReady` with `token` follows, unless leadership ends first.
        """
        self._require_leader(now).read(token)

    def persisted(self, now: float, sequence: int) -> None:
        """Note that the write numbered `sequence` is durable."""
        was_durable = self.durability.hard_state_is_durable
        self.durability.last_write_seconds = now - self.writing_since
        # Release the messages first: the write is durable even if the node is halted or deposed.
        self.effects.send += self.durability.persisted(sequence, self.term)
        self._follower.defers_apply = False
        if not self._advance_clock(now):
            return
        self.repair.persisted()
        if self.durability.hard_state_is_durable and not was_durable:
            self.election.hard_state_stored(self.durability.last_write_seconds)
        if self.leader:
            self.leader.advance_commit()

    def write_failed(self, now: float) -> None:
        """Note that the pending write failed. A leader resigns, and the node halts."""
        self.resign(now, causes.WriteFailed())
        self.halted = True

    def fetched(self, now: float, node_id: str, entries: Sequence[Entry]) -> None:
        """Take the result of a `Fetch`. It is empty if the entries were compacted meanwhile."""
        if not self._advance_clock(now):
            return
        if node_id == self.node_id:
            self._fetching = False
            self._fetched = [entry for entry in entries if entry.index > self.applied_index]
            if self._fetched:
                self._emit_committed()
        elif self.leader:
            self.leader.fetched(node_id, entries)

    def compact(self, now: float, through: int) -> None:
        """Drop the entries up to `through`, which a durable snapshot covers (5.1)."""
        if not self._advance_clock(now):
            return
        through = min(through, self.applied_index, self.durability.durable_index)
        if through > self.log.base_index:
            self.durability.compacted(self.log.compact(through))

    def snapshot_sent(self, now: float, node_id: str, snapshot: SnapshotMeta | None) -> None:
        """Take the result of a `SendSnapshot`. `snapshot` is None if the transfer failed."""
        if self._advance_clock(now) and self.leader:
            self.leader.snapshot_sent(node_id, snapshot)

    def snapshot_fetched(self, now: float, snapshot: SnapshotMeta) -> None:
        """Use a snapshot that a member sent for a repair. It is durable and its state is loaded.

        The entries after it stay if the log has its index and term (paper, figure 13).
        """
        if not self._advance_clock(now) or self.leader or snapshot.index < self.log.base_index:
            return
        if self.log.term_at(snapshot.index) == snapshot.term:
            if self.repair.lacks_snapshot:
                self._load_snapshot(snapshot)
        elif snapshot.index > self.commit_index:
            if snapshot.term > self.term:
                self.become_follower(snapshot.term, None, causes.NewerSnapshot())
            self.restore(snapshot)

    def learn_committed(self, now: float, index: int, term: int) -> None:
        """Commit up to this entry, which a member has compacted and which is thus committed."""
        if not self._advance_clock(now) or self.election.hears_leader:
            return  # The leader will announce the commit index.
        if self.log.term_at(index) == term:
            self.advance_commit(index)

    def extend(self, now: float, end: EntryId, entries: Sequence[Entry]) -> bool:
        """Append entries that follow `end` in another member's log.

        Returns False if the log does not end there, or if its end has been checked meanwhile.
        """
        is_due = self._advance_clock(now) and self.repair.tail_unchecked
        if not is_due or end != self.log.end:
            return False
        self.log.append(entries)
        self.durability.log_changed(entries[0].index)
        return True

    def tail_checked(self, now: float) -> None:
        """The reachable voters have no entries that continue the log: take part in elections."""
        if self._advance_clock(now) and self.repair.tail_unchecked:
            self.repair.tail_unchecked = False
            if self.election.due <= now:  # Nodes that started together would campaign together.
                self.election.due = math.inf
                self.election.campaign_by_rank()

    def connected(self, now: float, node_id: str) -> None:
        """Use a new connection to `node_id` now, without waiting for the next timer."""
        if not self._advance_clock(now):
            return
        if self.leader:
            self.leader.connected(node_id)
        else:
            self.election.resend_request(node_id)

    def unreachable(self, now: float, node_id: str) -> None:
        """Note that messages in flight to `node_id` may be lost."""
        if self._advance_clock(now) and self.leader:
            self.leader.unreachable(node_id)

    def peer_lost(self, now: float, node_id: str) -> None:
        """Note that the process of `node_id` has ended: its connections closed, a redial failed.

        If it was the leader, campaign without waiting for the timeout. Other voters grant their
        votes only if they have lost it too, and safety does not depend on its being dead.
        """
        if self._advance_clock(now) and node_id == self.leader_id:
            self.election.lose_leader()

    def peers_tried(self, now: float) -> None:
        """Campaign early after a restart, once every peer has been dialled.

        Voters that hear a leader refuse the pre-vote, so a working cluster is not disturbed.
        """
        if self._advance_clock(now) and self.leader_id is None and self.heard_at == -math.inf:
            self.election.campaign_by_rank()

    # Output.

    def take(self) -> Effects:
        """Return the effects since the last call. The driver must perform all of them."""
        effects = self.effects
        if not self.halted:
            self._finish_pass()
            effects.write = self.durability.next_write(self.now, self.hard_state, self.log)
        self.effects = Effects()
        return effects

    def send(self, message: Message, *, stored_through: int = 0) -> None:
        """Send `message` once the hard state, and the log up to `stored_through`, are durable."""
        self.effects.send += self.durability.send(message, stored_through)

    # Work that precedes or follows every input.

    def _advance_clock(self, now: float) -> bool:
        """Set the time and check the leader's deadlines. Return False if this node is halted."""
        if now != self.now:
            assert now > self.now, "time never goes back"
            self.now = now
            if self.leader and not self.halted:
                self.leader.check_deadlines()
        return not self.halted

    def _finish_pass(self) -> None:
        """Emit committed entries, evict old ones from memory, and check the invariants."""
        if self.applied_index < self.commit_index:
            self._emit_committed()
        durable_index = self.durability.durable_index
        applies = not self.repair.lacks_snapshot
        self.log.evict(min(self.applied_index, durable_index) if applies else durable_index)
        self.removal.observe()
        self._check_invariants()

    def _check_invariants(self) -> None:
        """Check the invariants of a single state.

        These checks are cheap enough for every pass of a running daemon. The simulator also checks
        invariants over successive states and whole clusters.
        """
        log = self.log
        assert log.base_index <= self.applied_index, "what was compacted was applied"
        assert self.applied_index <= self.commit_index, "only committed entries are applied"
        assert self.commit_index <= log.last_index, "only entries of the log are committed"
        assert self.durability.durable_index <= log.last_index, "what is durable is in the log"
        assert log.last_term <= self.term, "no entry is newer than the term"
        assert (self.role is Role.LEADER) == (self.leader is not None), (
            "a leader's state ends with it"
        )
        if self.leader:
            assert self.leader_id == self.node_id
            assert self.hard_state.vote == self.node_id, "a leader has voted for itself"
        if self.lapse:
            assert self.is_incumbent, "only the winner of a term resumes it"

    def _emit_committed(self) -> None:
        """Give the driver one batch of committed entries, so that it has time for other work."""
        if not self._may_apply or self.effects.committed:
            return
        first = self.applied_index + 1
        if self._fetched:
            assert self._fetched[0].index == first
            entries = leading(self._fetched[:MAX_APPLY_ENTRIES], MAX_APPLY_BYTES)
            del self._fetched[: len(entries)]
        elif first < self.log.first_in_memory:
            last = min(self.commit_index, self.log.first_in_memory - 1)
            self.effects.fetch.append(Fetch(self.node_id, first, last))
            self._fetching = True
            return
        else:
            last = self.commit_index
            entries = self.log.in_memory(first, last, MAX_APPLY_BYTES, MAX_APPLY_ENTRIES)
        self.effects.committed += entries
        self.applied_index = entries[-1].index

    @property
    def _may_apply(self) -> bool:
        return not (self._fetching or self._follower.defers_apply or self.repair.lacks_snapshot)

    def _require_leader(self, now: float) -> Leader:
        if self._advance_clock(now) and self.leader:
            return self.leader
        member = self.log.configuration.get(self.leader_id or "")
        raise NotLeader(
            "this node is not the leader",
            leader_id=self.leader_id,
            leader_addr=member.address if member else None,
        )

    def advance_commit(self, index: int) -> None:
        """Raise the commit index to `index` (paper 5.3). A lower value is ignored."""
        if index <= self.commit_index:
            return
        assert index <= self.log.last_index
        self.commit_index = index
        self.removal.observe()

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Replace the log, the state and the commit index with `snapshot` (5.3)."""
        self.removal.replaced_by(snapshot)
        self.log.reset(snapshot)
        self.durability.log_replaced(snapshot)
        self._load_snapshot(snapshot)

    def _load_snapshot(self, snapshot: SnapshotMeta) -> None:
        """Have the driver replace the state with that of `snapshot`, which the log reaches."""
        self.repair.snapshot_installed()
        self._fetching = False
        self._fetched = []
        self.effects.committed.clear()
        self.effects.restore = snapshot
        self.applied_index = snapshot.index
        self.advance_commit(snapshot.index)

    def discard_log(self, hard_state: HardState) -> None:
        """Empty the log and the state, and adopt `hard_state`, which marks a pending repair."""
        self.become_follower(self.term, None, causes.LogDiscarded())
        self._store(hard_state)
        self.commit_index = 0
        self.restore(EMPTY_BASE)

    def notice(self, notice: Notice) -> None:
        self.effects.notices.append(notice)

    # Roles.

    def _become(self, role: Role, reason: Cause, leader_id: str | None) -> None:
        assert self.role is not Role.LEADER or role is Role.FOLLOWER, "a leader steps down first"
        old, self.role = self.role, role
        if old is Role.LEADER:
            self.led_until = self.contact_at = self.now
        if old is not role:
            self.notice(RoleChanged(old, role, self.term, leader_id, reason))
        if leader_id != self.leader_id:
            self.leader_id = leader_id
            self.notice(LeaderChanged(self.term, leader_id))
        self.leader = None
        self.election.end_campaign()

    def become_follower(self, term: int, leader_id: str | None, reason: Cause) -> None:
        """Follow `leader_id`, which is None while the leader is unknown."""
        if term > self.term:
            self.update_hard_state(term=term, vote=None)
        old = self.role
        self._become(Role.FOLLOWER, reason, leader_id)
        if leader_id is not None or old is Role.LEADER:
            self.campaign_cause = None
            self.election.reset_timer()
        elif old is not Role.FOLLOWER:
            self.election.retry_soon()
        # A follower that only learned of a newer term keeps its timer. Only a leader's message or a
        # granted vote resets it (paper 5.2); otherwise candidates that cannot win could delay this
        # node for ever.

    def become_pre_candidate(self, reason: Cause) -> None:
        self.campaign_cause = self.campaign_cause or reason
        self._become(Role.PRE_CANDIDATE, reason, None)
        self.election.request_pre_votes()

    def become_candidate(self, reason: Cause, *, transfer: bool = False) -> None:
        if transfer:
            self.campaign_cause = reason
        self.removal.clear_report()
        self.store_tenure(self.options.tenure_ms)
        self.update_hard_state(term=self.term + 1, vote=self.node_id)
        self._become(Role.CANDIDATE, reason, None)
        self.election.request_votes(transfer=transfer)

    def become_leader(self) -> None:
        lapse, self.lapse = self.lapse, None
        assert lapse or self.role in (Role.CANDIDATE, Role.PRE_CANDIDATE)
        if lapse:
            self.campaign_cause = lapse.summary
        self._become(Role.LEADER, lapse.summary if lapse else causes.WonElection(), self.node_id)
        self.election.leader_heard()
        self.is_incumbent = True
        self.leader = Leader(self, lapse)
        self.leader.begin()

    def vote_for(self, candidate: str) -> None:
        """Cast this term's one vote (paper 5.2)."""
        assert self.hard_state.vote in (None, candidate)
        self.update_hard_state(vote=candidate)

    def store_tenure(self, tenure_ms: int, *, clear: bool = False) -> None:
        """Keep the longer of this tenure and the stored one, or with `clear` this one alone."""
        if tenure_ms > self.hard_state.tenure_ms:
            self.update_hard_state(tenure_ms=tenure_ms)
        elif clear and tenure_ms < self.hard_state.tenure_ms:
            # The longer one is safe too, so a slow disk need not hold up the lease for this.
            self.hard_state = evolve(self.hard_state, tenure_ms=tenure_ms)
            self.durability.hard_state_changed(holds_messages=False)

    def finish_repair(self) -> None:
        """End the repair: the log has regained the lost entries, or their replacements."""
        self.update_hard_state(repair=None)
        if not self.repair.lacks_snapshot:
            self.notice(RepairFinished(self.node_id))

    def update_hard_state(self, **changes: Any) -> None:
        """Change fields of the hard state. Later messages wait until the change is durable."""
        hard_state = evolve(self.hard_state, **changes)
        assert hard_state.term >= self.term
        if hard_state != self.hard_state:
            self._store(hard_state)

    def _store(self, hard_state: HardState) -> None:
        if hard_state.term != self.term:
            self.is_incumbent, self.lapse = False, None
        self.hard_state, self.term = hard_state, hard_state.term
        self.durability.hard_state_changed()

    # Message dispatch (paper, figure 2, "Rules for Servers").

    def _receive(self, message: Message) -> None:
        if self.lapse and self.lapse.is_ended_by(message):
            return self.become_leader()
        if message.term == self.term and type(message) in (AppendEntries, AppendReply):
            return self._dispatch(message)  # Nearly all messages are these.
        match message:
            case PreVote() | RequestVote() if self.repair.has_amnesia:
                return None  # A node that may have forgotten a vote must not vote.
            case PreVote():
                # A pre-vote never changes the term (9.6).
                return self.election.on_pre_vote(message)
            case RequestVote(transfer=False) if self.election.hears_leader:
                return None  # Protect a working leader: keep both vote and term (4.2.3).
            case PreVoteReply() if message.term <= self.term:
                # A pre-vote may be granted by a voter whose term is older.
                return self.election.on_pre_vote_reply(message)
        if message.term > self.term:
            known = isinstance(message, AppendEntries | InstallSnapshot)
            self._follow_later_term(message.sender, message.term, message.sender if known else None)
        if message.term < self.term:
            return self._refuse_stale(message)
        return self._dispatch(message)

    def _follow_later_term(self, node_id: str, term: int, leader_id: str | None) -> None:
        if self.is_incumbent:
            self.notice(Superseded(node_id, term))
        self.become_follower(term, leader_id, causes.NewerTerm(node_id))

    def _dispatch(self, message: Message) -> None:
        """Process a message of the current term."""
        match message:
            case AppendEntries() | InstallSnapshot() | Heartbeat():
                self._follow(message)
            case AppendReply() | InstallSnapshotReply() | HeartbeatReply():
                if self.leader:
                    self.leader.on_reply(message)
            case RequestVote():
                self.election.on_request_vote(message)
            case VoteReply():
                self.election.on_vote_reply(message)
            case PreVoteReply():
                self.election.on_pre_vote_reply(message)
            case TimeoutNow():
                self.election.on_timeout_now(message)
            case Resigned():
                self.election.on_resigned(message)
            case RepairComplete():
                self.repair.on_healed(message)
            case PreVote():
                raise AssertionError("pre-votes are of no term")
            case _:
                assert_never(message)

    def _refuse_stale(self, message: Message) -> None:
        """Answer a request of an old term, so that its sender learns the current term."""
        match message:
            case RequestVote():
                self.election.answer_vote(message, False)
            case AppendEntries() | InstallSnapshot():
                # Do not echo the round: the sender may lead again by now, with new round numbers.
                self._follower.refuse(message.sender, round_=0)
                if validation.skips_too_many_epochs(message.term, self.term):
                    self.repair.term_rejected(message.term)
            case Heartbeat():
                self._follower.answer_alive(message.sender, round_=0)

    def _follow(self, message: AppendEntries | InstallSnapshot | Heartbeat) -> None:
        """Process a message of this term's leader, unless it is late and would stop an election."""
        if self.election.has_resigned(message.sender):
            return
        match message:
            case AppendEntries():
                self._on_leader_message(message)
                self._follower.on_append_entries(message)
            case InstallSnapshot():
                self._on_leader_message(message)
                self._follower.on_install_snapshot(message)
            case Heartbeat() if not (self.election.leader_lost or self.election.backs_another):
                if message.round:
                    self._on_leader_message(message)
                self._follower.answer_alive(message.sender, message.round)

    def _on_leader_message(self, message: AppendEntries | InstallSnapshot | Heartbeat) -> None:
        leader_id = message.sender
        if self.role is not Role.FOLLOWER or self.leader_id is None:
            self.become_follower(self.term, leader_id, causes.AnotherLeads(leader_id))
        self.heard_at = self.contact_at = self.now
        self.repair.tail_unchecked = False
        self.store_tenure(message.tenure_ms, clear=type(message) is AppendEntries and message.clear)
        self.removal.clear_report()
        self.election.leader_heard()
