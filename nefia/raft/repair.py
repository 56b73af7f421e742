"""Healing a damaged log from the peers (protocol-aware recovery, FAST '18; SPEC 6).

Raft takes for granted that what was durable stays so. A node that finds out at its start that this
was not so is of one of two kinds, and notes it durably before it does anything else (`noted`):

* With a *gap*. Term and vote are certain, and the *place*, (term, index) of the last entry that the
  log had. Nothing that anybody relies on is forgotten but the entries. So it votes as always, by
  that place, and stands for election once it has them again. A leader brings them as to any
  follower that is behind.
* *Forgotten*: anything less. It may have voted, in a term that it no longer knows, for a leader
  that others follow, and have acknowledged what is nowhere else. So it counts for nothing: no vote,
  no commit, no lease, no read. It stores what a leader sends and says of which damage it heals, by
  a random generation. On hearing of a damage the leader proposes an entry; once a majority, none of
  which heals, has committed it, the node holds it too, and the tenures of all earlier leaders are
  over, the leader says that it has healed.

A node may also have its log but no sound snapshot of what came before it (`lacks_snapshot`). It
votes and stores entries like any follower, but applies none and does not stand for election until
a member has sent it a snapshot. Nothing is noted for that: each start finds it again.

Why an entry that was proposed later, and not simply to be level with the leader? Because that
leader may be a deposed one, without what the node had acknowledged to its successor. For the entry
of a deposed leader there is no majority: one of it would have gone over to the successor with the
node, and refuse the entry, or have it and refuse the successor its vote.

What a leader counted before it heard of the damage stays counted: it was true when it was said, and
until the node has healed no leader can be elected without the others that have the entry.
"""

from __future__ import annotations

import math
from collections.abc import Set as AbstractSet
from random import Random
from typing import TYPE_CHECKING

from attrs import asdict, define, evolve, frozen

from nefia.raft.effects import RepairFinished, RepairStarted
from nefia.raft.entries import Corruption, Gap, HardState, RepairState
from nefia.raft.messages import AppendReply, InstallSnapshotReply, RepairComplete, RepairReply
from nefia.raft.quorum import majority

if TYPE_CHECKING:
    from nefia.raft.core import Raft
    from nefia.raft.leader import Leader


SUSPICION_PAUSE_TIMEOUTS = 5
"""Longer than it takes to dial again, or to elect a leader anew."""
SUSPICION_TIMEOUTS = 10
"""After so many heartbeat timeouts without a leader that it can follow, a node doubts what it was
told before."""

GENERATION_BITS = 52
"""Of the random number that tells a damage from others; JSON numbers hold it exactly."""


def record_corruption(
    hard_state: HardState, damage: Corruption, last_term: int, generation: int
) -> HardState:
    """What has to be durable before anything else is done about `damage`.

    `last_term` is that of the last entry that is still there. `generation` is random, not 0.
    """
    before = hard_state.repair
    if isinstance(damage, Gap) and (before is None or not before.has_amnesia):
        index, term = damage.place
        if before is not None:
            term, index = max((term, index), before.place)
        return evolve(hard_state, repair=RepairState(generation, term, index))
    term = max(hard_state.term, last_term)
    vote = hard_state.vote if term == hard_state.term else None
    return evolve(hard_state, term=term, vote=vote, repair=RepairState(generation))


def tail_gap(repair: RepairState | None, last_index: int) -> Gap | None:
    """The entries that a log which ends at `last_index` has lost at its end, if any are known."""
    if repair is None or repair.index <= last_index:
        return None
    place = repair.index, repair.term
    return Gap(last_index + 1, place, place)


@define
class _Suspicion:
    """Of this node's own log. A leader gives cause all the time; a message or two may be old, or
    lies. A liar that keeps it up is believed (SECURITY.md)."""

    cause: int = 0
    first_at: float = -math.inf
    last_at: float = -math.inf

    def has_lasted(self, raft: Raft, cause: int = 0) -> bool:
        """There is cause for it now. Another `cause`, or a pause, begins it anew."""
        timeout = raft.options.heartbeat_timeout
        if cause != self.cause or raft.now - self.last_at > SUSPICION_PAUSE_TIMEOUTS * timeout:
            self.cause, self.first_at = cause, raft.now
        self.last_at = raft.now
        return raft.now - self.first_at > SUSPICION_TIMEOUTS * timeout


class SelfRepair:
    """What a node may do whose log was damaged. Its state is `HardState.healing`."""

    def __init__(self, raft: Raft, random: Random, *, lacks_snapshot: bool) -> None:
        self._raft = raft
        self._random = random
        self.lacks_snapshot = lacks_snapshot
        self.tail_unchecked = False
        """Set by the driver while it compares the end of the log with the other voters after a
        start (`node.replication.tail_check`). The node neither campaigns nor grants a vote."""
        self._snapshot_generation = self._generation() if lacks_snapshot else 0
        self._log_conflict, self._term_too_high = _Suspicion(), _Suspicion()

    @property
    def has_amnesia(self) -> bool:
        """Whether this node counts for nothing."""
        repair = self._raft.hard_state.repair
        return repair is not None and repair.has_amnesia

    @property
    def may_campaign(self) -> bool:
        if self.tail_unchecked:
            return False
        return self._raft.hard_state.repair is None and not self.lacks_snapshot

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """As `Log.is_up_to_date`, with what the log once had (paper 5.4.1)."""
        if self.tail_unchecked:
            return False
        repair = self._raft.hard_state.repair
        had = repair is None or (last_term, last_index) >= repair.place
        return had and self._raft.log.is_up_to_date(last_index, last_term)

    def persisted(self) -> None:
        """More of the log is durable: whether that fills the gap."""
        repair, log = self._raft.hard_state.repair, self._raft.log
        if repair is None or repair.has_amnesia:
            return
        durable_index = self._raft.durability.durable_index
        if (log.term_at_or_before(durable_index), durable_index) >= repair.place:
            self._raft.finish_repair()

    def snapshot_installed(self) -> None:
        if self.lacks_snapshot and self._raft.hard_state.repair is None:
            self._raft.notice(RepairFinished(self._raft.node_id))
        self.lacks_snapshot = False

    def on_healed(self, message: RepairComplete) -> None:
        repair = self._raft.hard_state.repair
        if repair is not None and repair.generation == message.generation:
            self._raft.finish_repair()

    # Lies. Who has believed one, and taken for committed what never was, can follow no honest
    # leader. After long enough it takes its own log for damaged. No honest run comes to this.

    @property
    def is_long_leaderless(self) -> bool:
        """Whether no leader that this node can follow has been there for long."""
        raft = self._raft
        long_seconds = SUSPICION_TIMEOUTS * raft.options.heartbeat_timeout
        return raft.leader is None and raft.now - raft.contact_at > long_seconds

    def leader_agreed(self) -> None:
        """A leader has all that this node has committed."""
        self._log_conflict.last_at = -math.inf

    def leader_conflicts(self) -> None:
        """A leader has another past than this node. Its term and votes are not in doubt."""
        raft = self._raft
        if raft.leader is None and self._log_conflict.has_lasted(raft):
            repair = raft.hard_state.repair
            if repair is None or not repair.has_amnesia:  # its old place is worth no vote
                repair = RepairState(self._generation(), index=1)
            raft.discard_log(evolve(raft.hard_state, repair=repair))

    def term_rejected(self, term: int) -> None:
        """A leader speaks in `term`, from which on this node's is taken for a lie."""
        if self._term_too_high.has_lasted(self._raft, term) and self.is_long_leaderless:
            self._raft.discard_log(HardState(repair=RepairState(self._generation())))

    def _generation(self) -> int:
        return self._random.getrandbits(GENERATION_BITS) + 1

    def mark_reply(
        self, reply: AppendReply | InstallSnapshotReply
    ) -> AppendReply | InstallSnapshotReply:
        """`reply` as a node says it while it heals."""
        repair = self._raft.hard_state.repair
        if repair is None and not self.lacks_snapshot:
            return reply
        values = asdict(reply, recurse=False)
        values.setdefault("success", True)
        generation = repair.generation if repair else self._snapshot_generation
        return RepairReply(**values, generation=generation, has_amnesia=self.has_amnesia)


@frozen
class _Repair:
    """`index`: of the entry that was proposed for whom has forgotten; 0 for one that has a gap.

    `round`: the newest when it was heard of.
    """

    generation: int
    index: int
    round: int

    @property
    def counts(self) -> bool:
        return self.index == 0


class RepairCoordinator:
    """The leader's part, for one term: who heals, whom it does not count, and until when."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._repairs: dict[str, _Repair] = {}

    @property
    def repairing(self) -> frozenset[str]:
        """All that heal, with or without a vote."""
        return frozenset(self._repairs)

    def counts(self, node_id: str) -> bool:
        known = self._repairs.get(node_id)
        return known is None or known.counts

    def counted(self, values: dict[str, int]) -> dict[str, int]:
        """`values` by node, without those of nodes that do not count."""
        for node_id, known in self._repairs.items():
            if not known.counts:
                values.pop(node_id, None)
        return values

    def leaves_majority(self, voters: AbstractSet[str]) -> bool:
        """Whether `voters` can decide anything; if not, those that heal never could either."""
        return sum(map(self.counts, voters)) >= majority(voters)

    def on_reply(self, reply: AppendReply | InstallSnapshotReply) -> None:
        """Take note of a damage, or of its end."""
        known = self._repairs.get(reply.sender)
        generation = reply.generation if isinstance(reply, RepairReply) else 0
        if generation == (known.generation if known else 0):
            return
        if known and reply.round <= known.round:
            return  # only an answer to what was sent since is surely newer
        raft = self._leader.raft
        if isinstance(reply, RepairReply):
            index = self._leader.append([None]) if reply.has_amnesia else 0
            self._repairs[reply.sender] = _Repair(generation, index, self._leader.rounds.latest)
            raft.notice(RepairStarted(reply.sender))
        else:
            del self._repairs[reply.sender]
            raft.notice(RepairFinished(reply.sender))

    def announce_completion(self, node_id: str) -> None:
        """Tell a node that it has healed, if it has; again with each answer, until it knows."""
        known = self._repairs.get(node_id)
        if known is None or known.counts:
            return
        raft = self._leader.raft
        held = min(raft.commit_index, self._leader.progress[node_id].match_index)
        if held >= known.index and raft.now >= self._leader.predecessors_end_at:
            raft.send(
                RepairComplete(
                    sender=raft.node_id,
                    recipient=node_id,
                    term=raft.term,
                    generation=known.generation,
                )
            )
