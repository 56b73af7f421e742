"""Repairs a corrupt log from the other members (protocol-aware recovery, FAST '18).

Raft assumes that durable data stays durable. A node that finds otherwise at its start records the
corruption durably before it does anything else (`record_corruption`). There are two kinds:

* A *gap*. The term, the vote and the (term, index) of the log's last entry are certain; only
  entries are lost. The node votes as usual, comparing candidates with that last entry, and
  campaigns once it has the entries again. A leader sends them as to any follower that is behind.
* *Amnesia*: anything worse. The node may have voted, in a term that it has forgotten, for a leader
  that others follow, and may have acknowledged entries that exist nowhere else. So it does not
  count for votes, commits, leases or reads. It stores what the leader sends, and its replies name
  the corruption by a random generation. The leader then proposes a no-op, and declares the repair
  complete once a majority without amnesia has committed that entry, the node holds it too, and the
  tenures of all earlier leaders are over.

A node may also have its log but no sound snapshot of the entries before it (`lacks_snapshot`). It
votes and stores entries like any follower, but neither applies them nor campaigns until a member
has sent it a snapshot. This is not recorded, because each start detects it again.

Catching up with the leader would not be enough to end amnesia: that leader may be deposed, and lack
entries that the node had acknowledged to its successor. A deposed leader cannot commit a new entry.
Any majority has a voter that, like the node, followed the successor and refuses the entry; had that
voter stored the entry first, it would have refused the successor its vote.

Acknowledgements that the leader counted before it learned of the corruption stay counted. They were
true when sent, and until the repair is complete every election needs the other voters that have the
entry.
"""

import math
from collections.abc import Set as AbstractSet
from random import Random

from attrs import asdict, define, evolve, frozen

from nefia.raft.effects import RepairFinished, RepairStarted
from nefia.raft.entries import Corruption, EntryId, Gap, HardState, RepairState
from nefia.raft.messages import AppendReply, InstallSnapshotReply, RepairComplete, RepairReply
from nefia.raft.quorum import majority
lazy from nefia.raft.core import Raft
lazy from nefia.raft.leader import Leader

SUSPICION_PAUSE_TIMEOUTS = 5
"""A suspicion lapses after this many heartbeat timeouts without new evidence. That is longer than a
reconnect or an election takes."""
SUSPICION_TIMEOUTS = 10
"""After this many heartbeat timeouts without a leader that it can follow, a node distrusts its own
log or term."""

GENERATION_BITS = 52
"""The size of a generation. JSON numbers hold it exactly."""


def record_corruption(
    hard_state: HardState, corruption: Corruption, last_term: int, generation: int
) -> HardState:
    """Return the hard state that must be durable before `corruption` is repaired.

    `last_term` is the term of the last surviving entry. `generation` is random and not 0.
    """
    before = hard_state.repair
    if isinstance(corruption, Gap) and (before is None or not before.has_amnesia):
        end = corruption.end if before is None else max(corruption.end, before.end)
        return evolve(hard_state, repair=RepairState(generation, end.term, end.index))
    term = max(hard_state.term, last_term)
    vote = hard_state.vote if term == hard_state.term else None
    return evolve(hard_state, term=term, vote=vote, repair=RepairState(generation))


def tail_gap(repair: RepairState | None, last_index: int) -> Gap | None:
    """Return the gap at the end of a log that now ends at `last_index`, if `repair` shows one."""
    if repair is None or repair.index <= last_index:
        return None
    return Gap(last_index + 1, end=repair.end, behind=repair.end)


@define
class _Suspicion:
    """Evidence that this node's own log or term is wrong.

    A real leader supplies such evidence continuously, whereas a few messages may be old or forged.
    A malicious member that persists is believed (see SECURITY.md).
    """

    cause: int = 0
    first_at: float = -math.inf
    last_at: float = -math.inf

    def has_lasted(self, raft: Raft, cause: int = 0) -> bool:
        """Note new evidence, and return whether it has persisted for long enough.

        Another `cause`, or a pause, restarts the period.
        """
        timeout = raft.options.heartbeat_timeout
        if cause != self.cause or raft.now - self.last_at > SUSPICION_PAUSE_TIMEOUTS * timeout:
            self.cause, self.first_at = cause, raft.now
        self.last_at = raft.now
        return raft.now - self.first_at > SUSPICION_TIMEOUTS * timeout


class SelfRepair:
    """Restricts a node whose log is corrupt. Its durable state is `HardState.repair`."""

    def __init__(self, raft: Raft, random: Random, *, lacks_snapshot: bool) -> None:
        self._raft = raft
        self._random = random
        self.lacks_snapshot = lacks_snapshot
        """True while the node has no sound snapshot of the entries before its log."""
        self.tail_unchecked = False
        """Set by the driver while it compares the end of the log with the other voters after a
        start (`node.replication.tail_check`). The node neither campaigns nor grants a vote."""
        self._snapshot_generation = self._generation() if lacks_snapshot else 0
        self._log_conflict, self._term_too_high = _Suspicion(), _Suspicion()

    @property
    def has_amnesia(self) -> bool:
        """True if this node must not count for any majority."""
        repair = self._raft.hard_state.repair
        return repair is not None and repair.has_amnesia

    @property
    def may_campaign(self) -> bool:
        if self.tail_unchecked:
            return False
        return self._raft.hard_state.repair is None and not self.lacks_snapshot

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Like `Log.is_up_to_date`, but also compare with the entries that were lost."""
        if self.tail_unchecked:
            return False
        repair = self._raft.hard_state.repair
        had = repair is None or EntryId(last_term, last_index) >= repair.end
        return had and self._raft.log.is_up_to_date(last_index, last_term)

    def persisted(self) -> None:
        """Finish the repair of a gap if the durable log has reached its former end."""
        repair, log = self._raft.hard_state.repair, self._raft.log
        if repair is None or repair.has_amnesia:
            return
        durable_index = self._raft.durability.durable_index
        if EntryId(log.term_at_or_before(durable_index), durable_index) >= repair.end:
            self._raft.finish_repair()

    def snapshot_installed(self) -> None:
        if self.lacks_snapshot and self._raft.hard_state.repair is None:
            self._raft.notice(RepairFinished(self._raft.node_id))
        self.lacks_snapshot = False

    def on_healed(self, message: RepairComplete) -> None:
        repair = self._raft.hard_state.repair
        if repair is not None and repair.generation == message.generation:
            self._raft.finish_repair()

    # Recovery from forged messages. A node that took a forged entry for committed can follow no
    # honest leader, so it eventually treats its own log as corrupt. An honest cluster never gets
    # here.

    @property
    def is_long_leaderless(self) -> bool:
        """True if this node has had no leader that it can follow for a long time."""
        raft = self._raft
        long_seconds = SUSPICION_TIMEOUTS * raft.options.heartbeat_timeout
        return raft.leader is None and raft.now - raft.contact_at > long_seconds

    def leader_agreed(self) -> None:
        """Drop the suspicion: a leader has every entry that this node has committed."""
        self._log_conflict.last_at = -math.inf

    def leader_conflicts(self) -> None:
        """Discard the log if leaders keep contradicting it. The term and vote stay valid."""
        raft = self._raft
        if raft.leader is None and self._log_conflict.has_lasted(raft):
            repair = raft.hard_state.repair
            # The discarded log must not be a reason to refuse a vote.
            if repair is None or not repair.has_amnesia:
                repair = RepairState(self._generation(), index=1)
            raft.discard_log(evolve(raft.hard_state, repair=repair))

    def term_rejected(self, term: int) -> None:
        """Discard everything if the leader of `term` keeps rejecting this node's term as forged."""
        if self._term_too_high.has_lasted(self._raft, term) and self.is_long_leaderless:
            self._raft.discard_log(HardState(repair=RepairState(self._generation())))

    def _generation(self) -> int:
        return self._random.getrandbits(GENERATION_BITS) + 1

    def mark_reply(
        self, reply: AppendReply | InstallSnapshotReply
    ) -> AppendReply | InstallSnapshotReply:
        """Return `reply`, turned into a `RepairReply` while this node is under repair."""
        repair = self._raft.hard_state.repair
        if repair is None and not self.lacks_snapshot:
            return reply
        values = asdict(reply, recurse=False)
        values.setdefault("success", True)
        generation = repair.generation if repair else self._snapshot_generation
        return RepairReply(**values, generation=generation, has_amnesia=self.has_amnesia)


@frozen
class _Repair:
    """The leader's record of one member's repair."""

    generation: int
    index: int
    """The no-op proposed for a member with amnesia, or 0 for a member that still counts."""
    round: int
    """The newest round at the time when the leader learned of the corruption."""

    @property
    def counts(self) -> bool:
        return self.index == 0


class RepairCoordinator:
    """One `Leader`'s side of repairs. It excludes members with amnesia from quorums."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._repairs: dict[str, _Repair] = {}

    @property
    def repairing(self) -> frozenset[str]:
        """All members under repair, with or without amnesia."""
        return frozenset(self._repairs)

    def counts(self, node_id: str) -> bool:
        known = self._repairs.get(node_id)
        return known is None or known.counts

    def counted(self, values: dict[str, int]) -> dict[str, int]:
        """Remove the members with amnesia from `values`, and return it."""
        for node_id, known in self._repairs.items():
            if not known.counts:
                values.pop(node_id, None)
        return values

    def leaves_majority(self, voters: AbstractSet[str]) -> bool:
        """Return whether enough of `voters` count. Otherwise no repair could ever complete."""
        return sum(map(self.counts, voters)) >= majority(voters)

    def on_reply(self, reply: AppendReply | InstallSnapshotReply) -> None:
        """Note the start or the end of the sender's repair."""
        known = self._repairs.get(reply.sender)
        generation = reply.generation if isinstance(reply, RepairReply) else 0
        if generation == (known.generation if known else 0):
            return
        if known and reply.round <= known.round:
            return  # Only a reply to a later round is certain to be newer.
        raft = self._leader.raft
        if isinstance(reply, RepairReply):
            index = self._leader.append([None]) if reply.has_amnesia else 0
            self._repairs[reply.sender] = _Repair(generation, index, self._leader.rounds.latest)
            raft.notice(RepairStarted(reply.sender))
        else:
            del self._repairs[reply.sender]
            raft.notice(RepairFinished(reply.sender))

    def announce_completion(self, node_id: str) -> None:
        """Send `RepairComplete` if it is due. Each reply repeats this until the member has it."""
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
