"""Checks Raft's safety properties after every step of the core simulator (paper, figure 3).

* `ledger` maps each committed index to its term. An entry is recorded when the first node commits
  it, and never changes.
* `committed_in` maps a leader's term to the newest index committed in that term.
* `granted` maps (term, candidate) to the nodes that voted for that candidate.
* `voters` holds (node id, instance) of every voter in any configuration.
"""

from collections.abc import Sequence
from math import inf

from attrs import define, field, frozen

from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.effects import Effects, ReadReady, Role
from nefia.raft.entries import Entry, EntryId, HardState, Payload, RepairState
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    InstallSnapshotReply,
    Message,
    PreVote,
    PreVoteReply,
    RepairComplete,
    RepairReply,
    RequestVote,
    Resigned,
    TimeoutNow,
    VoteReply,
)
from nefia.raft.pacing import BATCH_SECONDS
from nefia.raft.progress import Progress
from nefia.raft.quorum import agreed_value, majority
from tests.simulation.resumptions import Leadership, check_resumption
from tests.simulation.tenures import Promises, Tenures
from tests.simulation.violation import Violation, require
lazy from tests.simulation.core_node import SimulatedNode
lazy from tests.simulation.core_simulator import Simulator

ROUNDING_SECONDS = 1e-6


@define
class _Seen:
    """One process's state at its previous step, used to check that nothing goes backward."""

    hard_state: HardState
    commit_index: int
    leadership: Leadership | None = None
    """Its current or latest one."""
    is_leader: bool = False
    ended_term: int = 0
    """The newest term that it has handed over or given up."""
    configuration_index: int = 0
    transferred_term: int = 0
    matched: dict[str, tuple[Progress, int]] = field(factory=dict)
    sent_at: dict[int, float] = field(factory=dict)
    """When each round of this term was sent, on the node's clock."""
    answered_at: float = -inf
    voters: frozenset[str] | None = None
    heard_at: dict[str, float] = field(factory=dict)
    """When each peer's latest message arrived, on the node's clock."""
    leader_heard_at: float = -inf
    excluded: dict[str, RepairState | None] = field(factory=dict)
    """The peers that this leader does not count, each with its repair when that began."""
    pre_vote_round: int = 0
    grantable: set[int] = field(factory=set)
    """The rounds of pre-votes that arrived while it sustained no leader's lease (4.2.3)."""


@frozen
class _Election:
    at: float
    term: int
    leader: str


@frozen
class _Read:
    """The moment at which a read was asked. `at` is on the leader's clock."""

    at: float
    committed_index: int
    configuration_index: int


class Checkers:
    def __init__(self, world: Simulator) -> None:
        self.world = world
        self.ledger: dict[int, int] = {}
        self.committed_index = 0
        self.committed_in: dict[int, int] = {}
        self.digests: dict[int, int] = {}
        self.leaders: dict[int, str] = {}
        self.entries: dict[tuple[int, int], tuple[int, Payload]] = {}
        self.configurations: dict[tuple[int, int], Configuration] = {}
        self.votes: dict[tuple[str, int], str] = {}
        self.granted: dict[tuple[int, str], set[str]] = {}
        self.voters: set[tuple[str, str]] = set()
        self.reads: dict[int, _Read] = {}
        self.tenures = Tenures()
        self.promises = Promises(self.tenures)
        self._pre_votes: dict[int, set[str]] = {}
        """The nodes that have granted each round of pre-votes."""
        self._candidacies: dict[tuple[int, str], tuple[int, int]] = {}
        """Maps (term or pre-vote round, candidate) to the term and index of its last entry."""
        self._before_amnesia: dict[str, set[tuple[int, int]]] = {}
        """The keys of `entries` at each node's latest amnesia."""
        self.last_start = -10.0
        self.lease_exclusivity = True
        self._elections: list[_Election] = []
        self._seen: dict[str, _Seen] = {}

    # One process, step by step.

    def started(self, node: SimulatedNode) -> None:
        raft = node.raft
        assert raft is not None
        before = self._seen.get(node.id)
        if before:
            self._legal(before.hard_state, raft.hard_state, restarted=True)
        self._seen[node.id] = _Seen(raft.hard_state, raft.commit_index)
        self.last_start = self.world.now
        if raft.commit_index:
            self._decided(raft, raft.commit_index - 1)

    def wiped(self, node: SimulatedNode) -> None:
        self._seen.pop(node.id, None)

    def forgot(self, node: SimulatedNode) -> None:
        """Forget the node's votes. After its repair it may vote again in an old term, and `leaders`
        still catches two leaders in one term."""
        for key in [key for key in self.votes if key[0] == node.instance]:
            del self.votes[key]
        self.promises.forgot(node)
        self._before_amnesia[node.id] = set(self.entries)

    def ended_term(self, node: SimulatedNode, term: int) -> None:
        """The node has said, or was told, that it will not resume this term."""
        seen = self._seen[node.id]
        seen.ended_term = max(seen.ended_term, term)

    @staticmethod
    def _legal(old: HardState, new: HardState, *, restarted: bool = False) -> None:
        """A restart may lose state that no message has revealed. `sending` checks the latter."""
        if restarted:
            return
        require(new.term >= old.term, f"the term went back: {old} to {new}")
        if new.term == old.term:
            require(old.vote in (None, new.vote), f"the vote was changed: {old} to {new}")

    def after_input(self, node: SimulatedNode, raft: Raft) -> None:
        seen = self._seen[node.id]
        if raft.hard_state is not seen.hard_state:
            self._legal(seen.hard_state, raft.hard_state)
            seen.hard_state = raft.hard_state
        if raft.commit_index != seen.commit_index:
            require(raft.commit_index > seen.commit_index, "the commit index went back")
            self._decided(raft, seen.commit_index)
            seen.commit_index = raft.commit_index
        if raft.leader:
            self._leads(node, raft, seen)
        if self._elections and raft.leader:
            self._lease_is_exclusive(node, raft)
        seen.is_leader = raft.leader is not None
        self._check_durable_index(node, raft)

    @staticmethod
    def _check_durable_index(node: SimulatedNode, raft: Raft) -> None:
        """The entry that the core takes for durable is on the disk."""
        index, disk = raft.durability.durable_index, node.disk
        is_known = index >= max(raft.log.base_index, disk.base_index, 1)
        if is_known and disk.term_at(index) != raft.log.term_at(index):
            raise Violation(f"{node.id} takes entry {index} for durable, but its disk lacks it")

    def receiving(self, node: SimulatedNode, raft: Raft, message: Message) -> None:
        seen = self._seen[node.id]
        now = seen.heard_at[message.sender] = node.local(self.world.now)
        is_free = raft.election.leader_lost or now >= raft.heard_at + raft.options.leader_lease
        if is_free and type(message) is PreVote:
            seen.grantable.add(message.round)
        seen.leader_heard_at = raft.heard_at
        self.promises.receiving(node, message)

    def heard(self, raft: Raft, message: Message, before: HardState) -> None:
        """A node adopts any newer term (paper 5.1), except from a vote request (dissertation 4.2.3,
        9.6)."""
        self.promises.heard(raft, message, before)
        if isinstance(message, PreVote):
            require(raft.hard_state == before, f"{raft.node_id} is changed by a pre-vote: {before}")
        if message.term > raft.term and not raft.halted:
            require(
                isinstance(message, PreVote | RequestVote),
                f"{raft.node_id} stays in term {raft.term} although it has heard {message}",
            )
        seen = self._seen[raft.node_id]
        if type(message) is Heartbeat and not message.round:
            require(raft.heard_at == seen.leader_heard_at, "a lapsed leader delays the election")
        campaigns = raft.term > before.term and raft.role is Role.CANDIDATE
        if campaigns and type(message) is not TimeoutNow:
            self._check_pre_votes(raft, seen)

    def _check_pre_votes(self, raft: Raft, seen: _Seen) -> None:
        """A node raises its term only if a majority has granted its latest pre-vote (9.6)."""
        voters = raft.log.configuration.voters
        votes = voters & {raft.node_id, *self._pre_votes.get(seen.pre_vote_round, ())}
        require(
            len(votes) >= majority(voters),
            f"{raft.node_id} begins term {raft.term} by the pre-votes of {sorted(votes)}",
        )

    def _decided(self, raft: Raft, before: int) -> None:
        """State machine safety: a committed entry is the same on all nodes and never changes."""
        log = raft.log
        for index in range(max(before + 1, log.base_index, 1), raft.commit_index + 1):
            term = log.term_at(index)
            assert term is not None
            known = self.ledger.setdefault(index, term)
            require(known == term, f"entry {index} was decided in term {known} and in {term}")
        if raft.commit_index > self.committed_index:
            if raft.role is Role.LEADER:
                self.committed_in[raft.term] = raft.commit_index
                own = log.term_at(raft.commit_index) == raft.term
                require(own, "a leader commits an entry of an older term by counting (5.4.2)")
                self._stored_by_majority(raft)
            self.committed_index = raft.commit_index

    def _stored_by_majority(self, raft: Raft) -> None:
        index, term = raft.commit_index, raft.log.term_at(raft.commit_index)
        voters = raft.log.configuration.voters
        disks = {voter: self.world.nodes[voter].disk for voter in voters}
        sound = {voter: disk for voter, disk in disks.items() if not disk.has_amnesia}
        stored = [v for v, disk in sound.items() if disk.term_at(index) == term]
        # A follower may have compacted past the entry, which requires it to be committed.
        stored += [v for v, disk in disks.items() if disk.base_index > index]
        # A follower that has since lost the entry was counted before the leader learned of the
        # loss.
        stored += [v for v, disk in disks.items() if disk.had.get(index) == term]
        require(
            len(set(stored)) >= majority(voters),
            f"entry {index} was committed but is durable only on {sorted(stored)}",
        )

    def _check_pacing(self, raft: Raft) -> None:
        """Entries wait for at most one batch, and only for followers that no commit needs."""
        assert raft.leader
        pacer, progress = raft.leader.pacer, raft.leader.progress
        if not pacer.held:
            return
        voters = raft.log.configuration.voters
        require(2 * len(voters.difference(pacer.held)) > len(voters), "no majority is served")
        require(raft.deadline <= raft.now + BATCH_SECONDS, "a batch is not due in time")
        if any(progress[n].next_index <= raft.log.last_index for n in pacer.held if n in progress):
            self.world.count("inputs while entries wait for a batch")

    def _leads(self, node: SimulatedNode, raft: Raft, seen: _Seen) -> None:
        assert raft.leader
        last = seen.leadership
        if last is None or last.leader is not raft.leader:
            seen.matched, seen.excluded = {}, {}
            seen.sent_at, seen.answered_at, seen.voters = {}, -inf, None
            if last and last.term == raft.term:
                self.world.count("terms resumed")
                require(seen.ended_term < raft.term, f"{node.id} resumes a term that it has ended")
                require(not seen.is_leader, f"{node.id} hides a lapse from its driver")
                check_resumption(raft, last, seen.heard_at)
            else:
                self._elected(node, raft)
        log_end = raft.log.last_index, raft.log.last_term
        seen.leadership = Leadership(raft.leader, raft.term, log_end)
        self._check_right_to_lead(node, raft, seen)
        self._check_lease_start(node, raft, seen)
        self._check_pacing(raft)
        self._check_exclusions(raft, seen)
        begun = self.tenures.begun
        self.tenures.observe(node, raft, self.world.now)
        self.world.count("tenures begun", self.tenures.begun - begun)
        self.promises.leads(node, raft)
        if raft.log.configuration_index != seen.configuration_index:
            seen.configuration_index = raft.log.configuration_index
            for peer, progress in raft.leader.progress.items():
                self._is_held(raft, peer, progress.match_index)
        for peer, progress in raft.leader.progress.items():
            known = seen.matched.get(peer)
            before = known[1] if known and known[0] is progress else 0
            if progress.match_index != before:
                member = self.world.nodes[peer]
                grows = progress.match_index > before or member.disk.had or member.wipes
                require(bool(grows), f"match index of {peer} went back")
                require(progress.match_index < progress.next_index, "next is above match")
                self._is_held(raft, peer, progress.match_index)
            seen.matched[peer] = (progress, progress.match_index)
        if raft.commit_index >= raft.leader.term_start:
            log = raft.log
            if log.configuration_index > raft.commit_index:
                earlier, _ = log.configuration_at(log.configuration_index - 1)
                require(earlier <= raft.commit_index, "two configurations are undecided")

    def _check_exclusions(self, raft: Raft, seen: _Seen) -> None:
        """A leader that knows of a peer's amnesia counts the peer only when that is over."""
        assert raft.leader
        for peer in sorted({*raft.leader.repairs.repairing, *seen.excluded}):
            disk = self.world.nodes[peer].disk
            if not raft.leader.repairs.counts(peer):
                seen.excluded.setdefault(peer, disk.hard_state.repair)
            elif seen.excluded.pop(peer, None) == disk.hard_state.repair:
                require(not disk.has_amnesia, f"{raft.node_id} forgets the amnesia of {peer}")

    def _check_right_to_lead(self, node: SimulatedNode, raft: Raft, seen: _Seen) -> None:
        """A majority has answered recently, and a transfer ends the lease (dissertation 6.2,
        3.10).
        """
        assert raft.leader
        if seen.transferred_term == raft.term:
            require(raft.lease_end == -inf, f"the lease of {node.id} survives handing over")
        else:
            patience_end = raft.leader.began_at + self.world.scenario.options.leader_lease
            answered = node.local(self.world.now) < max(raft.lease_end, patience_end)
            require(
                answered or raft.leader.transfer_sent,
                f"{node.id} acts in term {raft.term} although no majority has answered for a lease",
            )

    def _check_lease_start(self, node: SimulatedNode, raft: Raft, seen: _Seen) -> None:
        """The lease counts from the sending of the newest round that a majority has answered."""
        assert raft.leader
        now, voters = node.local(self.world.now), raft.log.configuration.voters
        acked = {peer: progress.acked_round for peer, progress in raft.leader.progress.items()}
        acked[node.id] = raft.leader.rounds.latest
        # The input may have changed the voters at its end.
        for counted in {voters, seen.voters or voters}:
            sent_at = seen.sent_at.get(agreed_value(counted, acked), -inf)
            seen.answered_at = max(seen.answered_at, now if counted <= {node.id} else sent_at)
        seen.voters = voters
        lease = self.world.scenario.options.leader_lease
        require(
            raft.lease_end <= seen.answered_at + lease + ROUNDING_SECONDS,
            f"the lease of {node.id} ends {raft.lease_end - seen.answered_at:.4f} s after the last "
            "round that a majority has answered",
        )

    def _is_held(self, raft: Raft, peer: str, match_index: int) -> None:
        """The entries up to the match index are on the member's disk, unless a later leader has
        truncated them."""
        node, member = self.world.nodes[peer], raft.log.configuration.get(peer)
        same = member is not None and member.instance == node.instance
        if same and node.disk.hard_state.term <= raft.term:
            require(
                match_index <= max(node.disk.last_index, *node.disk.had, 0),
                f"{raft.node_id} counts on {peer} for entry {match_index}, but the disk there "
                f"ends at {node.disk.last_index}",
            )

    def _elected(self, node: SimulatedNode, raft: Raft) -> None:
        """Election safety and leader completeness."""
        world = self.world
        world.count("elections won")
        world.record(node.id, f"leads term {raft.term}")
        world.elected(node)
        other = self.leaders.setdefault(raft.term, node.id)
        require(other == node.id, f"{other} and {node.id} both lead term {raft.term}")
        voters = raft.log.configuration.voters
        votes = voters & (self.granted.get((raft.term, node.id), set()) | {node.id})
        require(len(votes) >= majority(voters), f"{node.id} leads by the votes of {sorted(votes)}")
        # A leader that wins a term which is already over may lack entries of later terms.
        top = max((i for term, i in self.committed_in.items() if term < raft.term), default=0)
        if top:
            term = raft.log.term_at(top)
            lacks = term != self.ledger[top] and raft.log.base_index < top
            require(not lacks, f"{node.id} leads without the committed entry {top}")
        # A restarted voter has forgotten its leader. Nothing else may cut a lease short.
        forgetful = self.last_start + world.scenario.options.leader_lease * 1.05
        if self.lease_exclusivity and world.now > forgetful:
            self._elections.append(_Election(world.now, raft.term, node.id))
            for peer in world.nodes.values():
                if peer.raft and peer.raft.leader and peer is not node:
                    self._lease_is_exclusive(peer, peer.raft)

    def _lease_is_exclusive(self, node: SimulatedNode, raft: Raft) -> None:
        """Stickiness (dissertation 4.2.3): no node is elected while an older term's lease runs."""
        if raft.lease_end == -inf:
            return
        lease_end = node.real(raft.lease_end)
        for election in reversed(self._elections):
            if election.term <= raft.term:
                break
            require(
                lease_end <= election.at,
                f"{election.leader} was elected in term {election.term} at {election.at:.4f} "
                f"while the lease of {node.id} in term {raft.term} runs to {lease_end:.4f}",
            )

    # Effects.

    def after_take(self, node: SimulatedNode, raft: Raft, effects: Effects) -> None:
        write = effects.write
        if write and write.compact:
            is_stored = write.compact.index <= node.disk.last_index
            require(is_stored, f"{node.id} compacts entries that are not on its disk")
        if write and write.entries:
            before = raft.log.term_at(write.entries[0].index - 1)
            assert before is not None
            self._log_matching(before, write.entries)
            self._check_changes_wait_for_commit(raft, write.entries)
        self._check_configuration_in_log(raft)

    @staticmethod
    def _check_changes_wait_for_commit(raft: Raft, entries: Sequence[Entry]) -> None:
        """A leader changes the membership only after it has committed an entry of its own term (the
        2015 correction to dissertation 4.1). That may have been before a lapse."""
        if raft.leader and raft.log.term_at(raft.commit_index) != raft.term:
            early = [e for e in entries if e.term == raft.term and type(e.payload) is Configuration]
            require(not early, "members are changed before an entry of the own term is committed")

    def _check_configuration_in_log(self, raft: Raft) -> None:
        """The configuration in force is in the log, and was not truncated (dissertation 4.1)."""
        log = raft.log
        index, configuration = log.configuration_index, log.configuration
        known = (index, configuration) == log.configuration_at(log.last_index)
        require(known, f"the members are those of {index}, of which the log knows nothing")
        term = raft.log.term_at(index)
        if term is not None and index > raft.log.base_index and (index, term) in self.entries:
            payload = self.entries[index, term][1]
            require(payload == configuration, f"a configuration at {index} that is not in the log")

    def _log_matching(self, before: int, entries: Sequence[Entry]) -> None:
        """Entries with the same index and term are equal, as are all before them (paper 5.3)."""
        for entry in entries:
            known = self.entries.setdefault((entry.index, entry.term), (before, entry.payload))
            if isinstance(entry.payload, Configuration):
                self.configurations[entry.index, entry.term] = entry.payload
                self.voters |= {(m.id, m.instance) for m in entry.payload.members if m.voter}
            require(
                known == (before, entry.payload),
                f"two logs differ at or before entry {entry.index} of term {entry.term}",
            )
            before = entry.term

    def sending(self, node: SimulatedNode, raft: Raft, message: Message) -> None:
        """No message depends on state that is not yet durable."""
        disk = node.disk
        self._check_address(node, message)
        if disk.hard_state.term < message.term:  # `require` would format every message.
            raise Violation(f"{message} says a term that is not durable")
        if disk.has_amnesia:
            require(type(message) is RepairReply, f"{node.id} counts while it heals")
        self.promises.sending(node, raft, message, self.world.now)
        self._note_round(node, message)
        match message:
            case PreVote():
                self._check_candidate(node)
                self._seen[node.id].pre_vote_round = message.round
                log_end = message.last_log_term, message.last_log_index
                self._candidacies[message.round, node.id] = log_end
            case PreVoteReply(granted=True):
                is_free = message.round in self._seen[node.id].grantable
                require(is_free, f"{node.id} grants a pre-vote although it hears a leader")
                self._check_lost_entries(node, message.round, message.recipient)
                self._pre_votes.setdefault(message.round, set()).add(node.id)
            case RequestVote():
                self._check_candidate(node)
                self._vote(node, message.term, node.id)
                log_end = message.last_log_term, message.last_log_index
                self._candidacies[message.term, node.id] = log_end
            case TimeoutNow():
                self._seen[node.id].transferred_term = message.term
                self.ended_term(node, message.term)
            case Resigned():
                self.ended_term(node, message.term)
            case VoteReply(granted=True):
                self._vote(node, message.term, message.recipient)
                self._check_lost_entries(node, message.term, message.recipient)
            case RepairComplete():
                self._check_repair(raft, message)
            case (
                AppendReply(success=True, match_index=index)
                | InstallSnapshotReply(match_index=index)
            ):
                self._is_stored(node, raft, message, index)
            case AppendEntries():
                self._log_matching(message.prev_log_term, message.entries)
            case _:
                pass

    def _note_round(self, node: SimulatedNode, message: Message) -> None:
        """A round for reads may first be sent when a heartbeat repeats it."""
        if isinstance(message, AppendEntries | Heartbeat):
            self._seen[node.id].sent_at.setdefault(message.round, node.local(self.world.now))

    def _check_candidate(self, node: SimulatedNode) -> None:
        """A wiped node is not the voter that had its id before."""
        known = (node.id, node.instance) in self.voters
        require(known, f"{node.id} stands for election, but with this data it never was a voter")
        require(node.disk.is_intact, f"{node.id} stands for election with a corrupt log")

    def _check_lost_entries(self, node: SimulatedNode, ballot: int, candidate: str) -> None:
        """The entries that a voter has lost still count against a candidate (paper 5.4.1)."""
        if repair := node.disk.hard_state.repair:
            require(
                EntryId(*self._candidacies[ballot, candidate]) >= repair.end,
                f"{node.id} votes for {candidate}, whose log is older than its own was",
            )

    def _check_address(self, node: SimulatedNode, message: Message) -> None:
        """The network may lose any message, so it would hide one that has a wrong address."""
        if message.sender != node.id or message.recipient not in self.world.nodes:
            raise Violation(f"{message} is not from {node.id} to a node that exists")

    def _check_repair(self, raft: Raft, message: RepairComplete) -> None:
        """Amnesia ends only by the commit of a later entry, which no deposed leader achieves."""
        repair = self.world.nodes[message.recipient].disk.hard_state.repair
        is_current = repair and repair.generation == message.generation
        if is_current and self.world.nodes[message.recipient].raft:
            committed = raft.commit_index, raft.log.term_at(raft.commit_index)
            require(
                committed not in self._before_amnesia.get(message.recipient, ()),
                f"{raft.node_id} ends the amnesia of {message.recipient} without a new commit",
            )

    def _vote(self, node: SimulatedNode, term: int, candidate: str) -> None:
        stored = node.disk.hard_state
        durable = stored.term > term or (stored.term, stored.vote) == (term, candidate)
        require(durable, f"{node.id} votes for {candidate} in {term} with {stored} on its disk")
        known = self.votes.setdefault((node.instance, term), candidate)
        require(known == candidate, f"{node.id} votes for {known} and {candidate} in term {term}")
        self.granted.setdefault((term, candidate), set()).add(node.id)

    @staticmethod
    def _is_stored(node: SimulatedNode, raft: Raft, message: Message, index: int) -> None:
        disk, log = node.disk, raft.log
        if index <= min(disk.base_index, log.base_index):
            return
        if index > disk.base_index and disk.term_at(index) is None:
            raise Violation(f"{node.id} says {message}, but its disk ends at {disk.last_index}")
        # A newer leader may have replaced entries in the same pass that produced this reply.
        if message.term == raft.term and index > max(disk.base_index, log.base_index):
            require(
                disk.term_at(index) == log.term_at(index),
                f"{node.id} acknowledges entry {index}, of which its disk has another",
            )

    def applied(self, node: SimulatedNode) -> None:
        known = self.digests.setdefault(node.applied_index, node.digest)
        require(known == node.digest, f"{node.id} has another state at {node.applied_index}")

    # Reads.

    def read_asked(self, node: SimulatedNode, token: int) -> None:
        assert node.raft
        now = node.local(self.world.now)
        self.reads[token] = _Read(now, self.committed_index, node.raft.log.configuration_index)

    def read_ready(self, node: SimulatedNode, read: ReadReady) -> None:
        """A read is not stale, and that rests on a majority's answers and not on a clock (6.4)."""
        assert node.raft
        asked, log = self.reads.pop(read.token), node.raft.log
        require(read.index >= asked.committed_index, f"{node.id} answers {asked} at {read.index}")
        if log.configuration_index == asked.configuration_index:
            heard_at, voters = self._seen[node.id].heard_at, log.configuration.voters
            heard = voters & {node.id, *(peer for peer in heard_at if heard_at[peer] >= asked.at)}
            require(len(heard) >= majority(voters), f"{node.id} answers a read without a majority")
        self.world.count("linearizability checks")

    # Final checks.

    def nothing_is_lost(self, raft: Raft) -> None:
        """Every entry that was ever committed is in the log of the last leader."""
        for index, term in self.ledger.items():
            if raft.log.base_index <= index:
                require(raft.log.term_at(index) == term, f"the committed entry {index} is lost")

    def undecided_configurations(self) -> list[Configuration]:
        """Return the newest committed configuration, and those that may still be committed."""
        decided = [key for key in self.configurations if self.ledger.get(key[0]) == key[1]]
        open_ = [key for key in self.configurations if key[0] > self.committed_index]
        return [self.configurations[key] for key in [max(decided), *open_]]
