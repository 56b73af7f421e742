"""Raft: the one mutable protocol object (paper, figure 2; dissertation 3 and 4).

The driver calls an input (`step`, `tick`, `propose`, ...) with the present time, then `take()`s
the effects and performs them; `deadline` says when `tick` is due next. One object is one node; it
is not thread-safe, does no I/O, and reads neither clock nor global randomness.

Here are terms, roles and the funnel for messages. `election.Election` asks for votes and gives
them, `follower.Follower` accepts a leader's log, and `leader.Leader` is what only a leader does: it
exists exactly while this node leads, so that nothing of it can outlive the term. `healing` is for a
log that was damaged. The role is set by the four `become_...` methods alone; each re-arms every
timer that it owns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, assert_never

from attrs import evolve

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
)
from nefia.raft.election import Election
from nefia.raft.entries import EMPTY_BASE, Entry, HardState, Payload, SnapshotMeta
from nefia.raft.follower import Follower
from nefia.raft.leader import Leader
from nefia.raft.leader_preference import EligibilityMap
from nefia.raft.log import Log
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RepairComplete,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from nefia.raft.removal import RemovalTracker
from nefia.raft.repair import SelfRepair
from nefia.raft.timing import Options

BOOTSTRAP_ENTRY_TERM = 1
MAX_APPLY_BYTES = 1024 * 1024
MAX_APPLY_ENTRIES = 1024
"""How much of the log is handed to the state machine at once."""

TRANSITIONS: dict[Role, frozenset[Role]] = {
    # A pre-candidate begins again as a pre-candidate when its round was lost.
    Role.FOLLOWER: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    Role.PRE_CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE}),
    # A candidate whose election came to nothing asks for pre-votes anew.
    Role.CANDIDATE: frozenset({Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER}),
    Role.LEADER: frozenset({Role.FOLLOWER}),
}
"""From a role to those that may follow it. FOLLOWER to CANDIDATE is TimeoutNow (3.10)."""


class Raft:
    """One node's protocol state.

    `instance` is that of its data directory (see `Member`), empty if it is known by none.
    `hard_state`, `log`: see their classes. `commit_index` never decreases; `applied_index` is how
    far committed entries were handed to the driver, and never exceeds it. `leader_id` is whom this
    node takes for the leader of its term, `heard_at` when it last heard it. `contact_at`: when it
    last heard any leader, ceased to lead or was started. `campaign_reason`: why it first campaigned
    since then. The driver sets: `cluster_ms`, which the leader's messages carry; `storing_since`,
    since when the disk is busy with a piece of a snapshot that arrives; `why_unknown`, which says
    why it cannot go on with an entry of that index and payload; `fitness` (see `preference`).
    """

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
        self.options = options
        self.now = now
        self.hard_state = hard_state or HardState()
        self.log = log or Log()
        self.durability = Durability(self.log.last_index)
        self.commit_index = self.applied_index = max(applied_index, self.log.base_index)
        self.role = Role.FOLLOWER
        self.leader: Leader | None = None
        self.leader_id: str | None = None
        self.heard_at = -math.inf
        self.contact_at = now
        self.cluster_ms = 0
        self.storing_since: float | None = None
        self.campaign_reason = ""
        self.why_unsupported: Callable[[int, Payload], str] = lambda index, payload: ""
        self.eligibility: EligibilityMap = {}
        self.halted = False
        self.effects = Effects()
        self._fetching = False
        self.removal = RemovalTracker(self)
        self.repair = SelfRepair(self, random, lacks_snapshot=lacks_snapshot)
        self.election = Election(self, random)
        self._follower = Follower(self)
        self.repair.persisted()

    # What the driver and status ask.

    @property
    def term(self) -> int:
        return self.hard_state.term

    @property
    def deadline(self) -> float:
        """When `tick` is due next; infinity if nothing is."""
        if self.halted:
            return math.inf
        if self._can_emit_committed:
            return self.now
        if self.leader:
            return self.leader.deadline
        return self.election.due if self.election.may_campaign else math.inf

    @property
    def lease_end(self) -> float:
        """Until when this node may act as the leader; -infinity if it may not."""
        return self.leader.lease_end if self.leader and not self.halted else -math.inf

    @property
    def write_in_flight(self) -> bool:
        """Whether the disk is busy, so that what is proposed now has to wait for its turn."""
        return self.durability.in_flight_since is not None

    @property
    def disk_is_stalled(self) -> bool:
        """Whether a write takes so long that this node must not lead: it cannot even vote."""
        began = (self.durability.in_flight_since, self.storing_since)
        return any(
            since is not None and self.now - since >= self.options.heartbeat_timeout
            for since in began
        )

    @property
    def removed(self) -> bool:
        """Whether it was a member of its cluster, as far as it knows (`raft.removal`)."""
        return self.removal.removed_by > 0

    @property
    def is_initialized(self) -> bool:
        """Whether it belongs to a cluster, be it that its log has lost all that says so."""
        return bool(self.log.configuration.members) or self.hard_state.repair is not None

    @property
    def state_name(self) -> str:
        """The state of SPEC 3."""
        if self.role is Role.LEADER:
            return "Leader"
        if self.removed:
            return "Removed"
        if not self.is_initialized:
            return "Uninitialized"
        if not self.log.configuration.is_voter(self.node_id):
            return "Learner"
        return "Follower" if self.role is Role.FOLLOWER else "Candidate"

    # Inputs.

    def bootstrap(self, now: float, configuration: Configuration) -> None:
        """Begin a new cluster: the first entry of every log is its first configuration."""
        assert self._advance_clock(now)
        assert self.log.last_index == self.term == 0
        self.update_hard_state(term=BOOTSTRAP_ENTRY_TERM)
        self.log.append([Entry(1, BOOTSTRAP_ENTRY_TERM, configuration)])
        self.durability.log_changed(1)
        self.election.due = now

    def tick(self, now: float) -> None:
        """Time has passed: whatever timer is due, runs out."""
        if not self._advance_clock(now):
            return
        if self.leader:
            self.leader.tick()
        elif now >= self.election.due and self.election.may_campaign:
            self.become_pre_candidate(self.election.reason)

    def step(self, now: float, message: Message) -> None:
        """A message has arrived, perhaps late, twice or out of order. Raises ProtocolViolation."""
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
        """Append `commands` to the log; returns the index of the first, the others follow.

        They are in the leader's term: an entry committed at such an index under another term means
        that the command was lost. Raises NotLeader; nothing was changed then.
        """
        leader = self._require_leader(now)
        if leader.transferring:
            raise NotLeader("leadership is being handed over", leader_id=None, leader_addr=None)
        return leader.append(commands)

    def change(self, now: float, configuration: Configuration) -> int:
        """Append a single-server change of the configuration (4.1); returns its index.

        Raises NotLeader, ChangeInProgress or WouldLoseQuorum; nothing was changed then.
        """
        return self._require_leader(now).change(configuration)

    def learn_removed(self, now: float, index: int, term: int) -> None:
        """A member says that the committed configuration at that place is without this node."""
        if self._advance_clock(now):
            self.removal.reported = max(self.removal.reported, (term, index))
            self._finish_pass()

    def transfer(self, now: float, target: str | None) -> str:
        """Begin to hand leadership to `target`, or to the best follower (3.10); returns whom.

        Proposals are refused from here on. Ends with a new leader, or with `TransferEnded`.
        Raises NotLeader, ChangeInProgress, NotMember or PeerUnreachable.
        """
        return self._require_leader(now).begin_transfer(target)

    def resign(self, now: float, reason: str) -> None:
        """Stop leading, if it leads, and let the best follower begin at once."""
        if self._advance_clock(now) and self.leader:
            self.leader.resign(reason)

    def begin_epoch(self, now: float, term: int) -> None:
        """Lead on in `term`, beyond the next: as after a transfer to itself (3.10, SPEC 9).

        Any node may raise its term; that a majority votes for it is what makes the term its own.
        Raises NotLeader.
        """
        self._require_leader(now)
        assert term > self.term
        self.become_follower(term - 1, None, "a new epoch begins")
        self.become_candidate("a new epoch begins", transfer=True)
        self._finish_pass()

    def read(self, now: float, token: int) -> None:
        """Ask for a linearizable read (6.4): `ReadReady` will name `token`, or leadership ends.

        Raises NotLeader.
        """
        self._require_leader(now).read(token)

    def persisted(self, now: float, sequence: int) -> None:
        """The write of that sequence is durable."""
        # First the release: what is on disk is on disk, whatever the time shows.
        self.effects.send += self.durability.persisted(sequence, self.term)
        if not self._advance_clock(now):
            return
        self.repair.persisted()
        if self.role is Role.CANDIDATE and self.durability.hard_state_is_durable:
            self.election.count_own_vote()
        if self.leader:
            self.leader.persisted()

    def write_failed(self, now: float) -> None:
        """The write that is out has failed: hand over if leading, then fall silent (SPEC 5)."""
        if self._advance_clock(now) and self.leader:
            self.leader.resign("the disk failed")
        self.halted = True

    def fetched(self, now: float, node_id: str, entries: Sequence[Entry]) -> None:
        """The entries of a `Fetch`, as read from storage; none: they were compacted meanwhile."""
        if not self._advance_clock(now):
            return
        if node_id == self.node_id:
            self._fetching = False
            due = [entry for entry in entries if entry.index > self.applied_index]
            assert not due or due[0].index == self.applied_index + 1
            self.effects.committed += due
            self.applied_index += len(due)
        elif self.leader:
            self.leader.fetched(node_id, entries)

    def compact(self, now: float, through: int) -> None:
        """A durable snapshot covers the log up to `through`: entries up to it may go (5.1)."""
        if not self._advance_clock(now):
            return
        through = min(through, self.applied_index, self.durability.durable_index)
        if through > self.log.base_index:
            self.durability.compacted(self.log.compact(through))

    def snapshot_sent(self, now: float, node_id: str, snapshot: SnapshotMeta | None) -> None:
        """The data of a `SendSnapshot` has arrived at `node_id`; None: it could not be brought."""
        if self._advance_clock(now) and self.leader:
            self.leader.snapshot_sent(node_id, snapshot)

    def snapshot_fetched(self, now: float, snapshot: SnapshotMeta) -> None:
        """A member has sent a snapshot for a repair; it is durable and its state is ready.

        The entries after it stay if the log has its index and term (paper, figure 13).
        """
        if not self._advance_clock(now) or self.leader or snapshot.index < self.log.base_index:
            return
        if self.log.term_at(snapshot.index) == snapshot.term:
            if self.repair.lacks_snapshot:
                self._load_snapshot(snapshot)
        elif snapshot.index > self.commit_index:
            if snapshot.term > self.term:
                self.become_follower(snapshot.term, None, "a snapshot has a newer term")
            self.restore(snapshot)

    def learn_committed(self, now: float, index: int, term: int) -> None:
        """A member has compacted its log up to this entry, so the entry is committed."""
        if not self._advance_clock(now) or self.election.hears_leader:
            return  # A leader says what is committed.
        if self.log.term_at(index) == term:
            self.advance_commit(index)

    def extend(self, now: float, end: tuple[int, int], entries: Sequence[Entry]) -> bool:
        """Append entries that follow `end`, an index and its term, in another member's log.

        Returns False if the log does not end there, or if its end has been checked meanwhile.
        """
        is_due = self._advance_clock(now) and self.repair.tail_unchecked
        if not is_due or end != (self.log.last_index, self.log.last_term):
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
        """A way to `node_id` has opened: do not wait for the next timer to use it."""
        if not self._advance_clock(now):
            return
        if self.leader:
            self.leader.connected(node_id)
        else:
            self.election.resend_request(node_id)

    def unreachable(self, now: float, node_id: str) -> None:
        """Messages on their way to `node_id` may be lost."""
        if self._advance_clock(now) and self.leader:
            self.leader.unreachable(node_id)

    def peer_lost(self, now: float, node_id: str) -> None:
        """`node_id`'s process has ended: no connection, and a redial proves it (SPEC 5).

        If it led, do not wait for the timeout. Others grant only if they have lost it too, and
        nothing rests on its being gone.
        """
        if not self._advance_clock(now):
            return
        if node_id == self.leader_id:
            self.election.leader_lost = True
            self.election.campaign_by_rank()

    def peers_tried(self, now: float) -> None:
        """After a restart: every peer was dialled once. Whoever knows a leader will refuse us."""
        if self._advance_clock(now) and self.leader_id is None and self.heard_at == -math.inf:
            self.election.campaign_by_rank()

    # Output.

    def take(self) -> Effects:
        """Everything that is to be done since the last call; the driver must do all of it."""
        effects = self.effects
        if not self.halted:
            self._finish_pass()
            effects.write = self.durability.next_write(self.now, self.hard_state, self.log)
        self.effects = Effects()
        return effects

    def send(self, message: Message, *, stored_through: int = 0) -> None:
        """Send, as soon as what the message says is durable. For `Leader` too."""
        self.effects.send += self.durability.send(message, stored_through)

    # Time, and what follows from any input.

    def _advance_clock(self, now: float) -> bool:
        """Take note of the time before anything else; False if this node is halted."""
        if now != self.now:
            assert now > self.now, "time never goes back"
            self.now = now
            if self.leader and not self.halted:
                self.leader.check_deadlines()
        return not self.halted

    def _finish_pass(self) -> None:
        """What follows from whatever has happened: hand over commits, forget, check."""
        self._emit_committed()
        durable_index = self.durability.durable_index
        applies = not self.repair.lacks_snapshot
        self.log.evict(min(self.applied_index, durable_index) if applies else durable_index)
        self.removal.observe()
        self._check_invariants()

    def _check_invariants(self) -> None:
        """What must always hold, of one state; each a sentence of the paper or of SPEC 5.

        Cheap enough for every pass of a running daemon. Over two successive states and over whole
        clusters, the simulator checks more.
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

    def _emit_committed(self) -> None:
        """Hand committed entries to the driver, one batch a pass: it has other things to do too."""
        if not self._can_emit_committed or self.effects.committed:
            return
        first = self.applied_index + 1
        if first < self.log.first_in_memory:
            last = min(self.commit_index, self.log.first_in_memory - 1)
            self.effects.fetch.append(Fetch(self.node_id, first, last))
            self._fetching = True
            return
        entries = self.log.in_memory(first, self.commit_index, MAX_APPLY_BYTES, MAX_APPLY_ENTRIES)
        self.effects.committed += entries
        self.applied_index = entries[-1].index

    @property
    def _can_emit_committed(self) -> bool:
        waits = self._fetching or self.repair.lacks_snapshot
        return self.applied_index < self.commit_index and not waits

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
        """Entries up to `index` are committed (paper 5.3). Never goes back. For `Leader` too."""
        if index <= self.commit_index:
            return
        assert index <= self.log.last_index
        self.commit_index = index
        self.removal.observe()

    def restore(self, snapshot: SnapshotMeta) -> None:
        """Begin anew behind a snapshot from the leader: log, state and commit index (5.3)."""
        self.removal.replaced_by(snapshot)
        self.log.reset(snapshot)
        self.durability.log_replaced(snapshot)
        self._load_snapshot(snapshot)

    def _load_snapshot(self, snapshot: SnapshotMeta) -> None:
        """Have the state replaced by that of `snapshot`, which the log reaches."""
        self.repair.snapshot_installed()
        self._fetching = False
        self.effects.committed.clear()
        self.effects.restore = snapshot
        self.applied_index = snapshot.index
        self.advance_commit(snapshot.index)

    def discard_log(self, hard_state: HardState) -> None:
        """With an empty log and state, and `hard_state`, which says that this node heals."""
        self.become_follower(self.term, None, "it begins anew, as its log contradicts the others'")
        self.hard_state = hard_state
        self.durability.hard_state_changed()
        self.commit_index = 0
        self.restore(EMPTY_BASE)

    def notice(self, notice: Notice) -> None:
        self.effects.notices.append(notice)

    # Roles.

    def _become(self, role: Role, reason: str, leader_id: str | None) -> None:
        assert role in TRANSITIONS[self.role], f"{self.role} to {role}"
        old, self.role = self.role, role
        if old is Role.LEADER:
            self.contact_at = self.now
        if old is not role:
            self.notice(RoleChanged(old, role, self.term, leader_id, reason))
        if leader_id != self.leader_id:
            self.leader_id = leader_id
            self.notice(LeaderChanged(self.term, leader_id))
        self.leader = None
        self.election.end_campaign()

    def become_follower(self, term: int, leader_id: str | None, reason: str) -> None:
        """Follow `leader_id`, or nobody yet."""
        if term > self.term:
            self.update_hard_state(term=term, vote=None)
        old = self.role
        if leader_id is not None or old is Role.LEADER:
            self.campaign_reason = ""
        self._become(Role.FOLLOWER, reason, leader_id)
        if leader_id is not None or old is Role.LEADER:
            self.election.reset_timer()
        elif old is not Role.FOLLOWER:
            self.election.retry_soon()
        # A follower that only learned of a newer term keeps its timer (paper 5.2: a leader's
        # message or a granted vote resets it), or hopeless candidates could hold it up for ever.

    def become_pre_candidate(self, reason: str) -> None:
        self.campaign_reason = self.campaign_reason or reason
        self._become(Role.PRE_CANDIDATE, reason, None)
        self.election.request_pre_votes()

    def become_candidate(self, reason: str, *, transfer: bool = False) -> None:
        if transfer:
            self.campaign_reason = reason
        self.removal.clear_report()
        tenure_ms = max(self.hard_state.tenure_ms, self.options.tenure_ms)
        self.update_hard_state(term=self.term + 1, vote=self.node_id, tenure_ms=tenure_ms)
        self._become(Role.CANDIDATE, reason, None)
        self.election.request_votes(transfer=transfer)

    def become_leader(self) -> None:
        self._become(Role.LEADER, "won the election", self.node_id)
        self.election.leader_heard()
        self.leader = Leader(self)
        self.leader.begin()

    def vote_for(self, candidate: str) -> None:
        """Give this term's one vote (paper 5.2)."""
        assert self.hard_state.vote in (None, candidate)
        if self.hard_state.vote is None:
            self.update_hard_state(vote=candidate)

    def finish_repair(self) -> None:
        """The log has what it had lost, or what came of it."""
        self.update_hard_state(repair=None)
        if not self.repair.lacks_snapshot:
            self.notice(RepairFinished(self.node_id))

    def update_hard_state(self, **changes: Any) -> None:
        """Have these fields of `HardState` written before any message that rests on them."""
        hard_state = evolve(self.hard_state, **changes)
        assert hard_state.term >= self.term
        if hard_state != self.hard_state:
            self.hard_state = hard_state
            self.durability.hard_state_changed()

    # The funnel (paper, figure 2, "Rules for Servers").

    def _receive(self, message: Message) -> None:
        match message:
            case PreVote() | RequestVote() if self.repair.has_amnesia:
                return None  # who has forgotten its votes has none
            case PreVote():
                return self.election.on_pre_vote(message)  # asks about a term, brings none (9.6)
            case RequestVote(transfer=False) if self.election.hears_leader:
                return None  # neither vote nor term: no disturbing a working leader (4.2.3)
            case PreVoteReply() if message.term <= self.term:
                return self.election.on_pre_vote_reply(message)  # no older for an older term
        if message.term > self.term:
            known = isinstance(message, AppendEntries | InstallSnapshot)
            leader_id = message.sender if known else None
            self.become_follower(message.term, leader_id, f"{message.sender} has a newer term")
        if message.term < self.term:
            return self._refuse_stale(message)
        return self._dispatch(message)

    def _dispatch(self, message: Message) -> None:
        """A message of this very term."""
        match message:
            case RequestVote():
                self.election.on_request_vote(message)
            case VoteReply():
                self.election.on_vote_reply(message)
            case PreVoteReply():
                self.election.on_pre_vote_reply(message)
            case AppendEntries():
                self._on_leader_message(message)
                self._follower.on_append_entries(message)
            case InstallSnapshot():
                self._on_leader_message(message)
                self._follower.on_install_snapshot(message)
            case TimeoutNow():
                self.election.on_timeout_now(message)
            case RepairComplete():
                self.repair.on_healed(message)
            case AppendReply() | InstallSnapshotReply():
                if self.leader:
                    self.leader.on_reply(message)
            case PreVote():
                raise AssertionError("pre-votes are of no term")
            case _:
                assert_never(message)

    def _refuse_stale(self, message: Message) -> None:
        """Tell the sender of an old term about ours, where it waits for an answer."""
        match message:
            case RequestVote():
                self.election.answer_vote(message, False)
            case AppendEntries() | InstallSnapshot():
                # Its rounds were of that term; it may lead again by now, and count others.
                self._follower.refuse(message.sender, round_=0)
                if validation.skips_too_many_epochs(message.term, self.term):
                    self.repair.term_rejected(message.term)
            case _:
                pass

    def _on_leader_message(self, message: AppendEntries | InstallSnapshot) -> None:
        leader_id = message.sender
        if self.role is not Role.FOLLOWER or self.leader_id is None:
            self.become_follower(self.term, leader_id, f"{leader_id} leads")
        self.heard_at = self.contact_at = self.now
        self.repair.tail_unchecked = False
        if type(message) is AppendEntries and message.clear:
            self.update_hard_state(tenure_ms=message.tenure_ms)
        else:
            self.update_hard_state(tenure_ms=max(self.hard_state.tenure_ms, message.tenure_ms))
        self.removal.clear_report()
        self.election.leader_heard()
