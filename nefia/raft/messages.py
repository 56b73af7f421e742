"""The Raft messages, as immutable values.

Messages carry round numbers instead of clock readings. The leader remembers when it began each
round, so no other node's clock can extend its lease (`raft.timing`).

A *round* is one heartbeat to all followers. A leader's *tenure* is how long its services may run
after a heartbeat: the lease, plus the time to stop them. A node has *amnesia* if corruption has
erased its vote or the end of its log.
"""

from typing import TypeAlias

from attrs import frozen

from nefia.raft.entries import Entry, SnapshotMeta


@frozen(kw_only=True)
class _Message:
    sender: str
    recipient: str
    term: int
    """The sender's current term, also in a PreVote."""


@frozen(kw_only=True)
class PreVote(_Message):
    """Asks whether the recipient would vote for the sender in `term + 1` (9.6).

    It changes neither the term nor the vote of the recipient.
    """

    round: int
    """A random number that the reply echoes, so that replies to earlier rounds are ignored."""
    last_log_index: int
    """With `last_log_term`, the end of the candidate's log (paper 5.4.1)."""
    last_log_term: int


@frozen(kw_only=True)
class PreVoteReply(_Message):
    """Answers a PreVote. A refusal also tells a node that was offline of its removal."""

    round: int
    """The `round` of the request."""
    granted: bool
    removed_by: int = 0
    """In a refusal, the index of a committed configuration that omits the candidate, or 0."""
    removed_by_term: int = 0
    """The term of that entry, or 0."""


@frozen(kw_only=True)
class RequestVote(_Message):
    """Asks for the recipient's vote in `term` (paper 5.2)."""

    last_log_index: int
    """With `last_log_term`, the end of the candidate's log. That term is at most `term`."""
    last_log_term: int
    transfer: bool = False
    """True if the leader requested this election (3.10). Leader stickiness does not apply then."""


@frozen(kw_only=True)
class VoteReply(_Message):
    """Answers a RequestVote. It is sent only when the vote is durable."""

    granted: bool
    tenure_left_ms: int = 0
    """How long the services of an earlier leader may still run (`raft.timing`)."""


@frozen(kw_only=True)
class AppendEntries(_Message):
    """Replicates entries. Without entries it is the heartbeat (paper 5.3)."""

    prev_log_index: int
    """The index of the entry before `entries`."""
    prev_log_term: int
    """The term of that entry. It is 0 exactly if `prev_log_index` is 0."""
    entries: tuple[Entry, ...]
    """Consecutive entries, whose terms ascend from `prev_log_term` to at most `term`."""
    commit_index: int
    """The leader's commit index. It may lie beyond `entries`."""
    round: int
    """A round that began before this message was sent. The reply echoes it, which proves that the
    follower still accepted this leader after that moment (6.4)."""
    cluster_ms: int = 0
    """The leader's cluster time. The core only carries it."""
    tenure_ms: int = 0
    """This leader's tenure, or the rest of an earlier one if that is longer (`raft.timing`). The
    follower stores it before it replies."""
    clear: bool = False
    """True if the tenures of all earlier leaders are over, so the follower may forget them."""


@frozen(kw_only=True)
class AppendReply(_Message):
    """Answers an AppendEntries."""

    round: int
    """The `round` of the request, or 0 if the request was of an older term."""
    success: bool
    match_index: int = 0
    """On success, the follower's log equals the leader's, and is durable, up to this index."""
    prev_log_index: int = 0
    """On refusal, the `prev_log_index` of the request."""
    hint_index: int = 0
    """On refusal, with `hint_term`, the follower's newest entry whose index and term are at most
    those of the refused position. The leader probes there next."""
    hint_term: int = 0


@frozen(kw_only=True)
class Heartbeat(_Message):
    """Repeats an unanswered round. It travels as a datagram, which waits for no TCP back-off."""

    round: int
    """As in AppendEntries. It is 0 if the sender's lease has lapsed, and the sender only asks
    whether its term is still current (`raft.lapse`). That restarts no timer."""
    tenure_ms: int = 0
    """As in AppendEntries."""


@frozen(kw_only=True)
class HeartbeatReply(_Message):
    """Sustains the lease like an AppendReply, but acknowledges no entry."""

    round: int
    """The `round` of the request, or 0 if the request was of an older term."""
    is_stalled: bool = False
    """True if the sender's disk has stalled. It then answers AppendEntries in this way too."""


@frozen(kw_only=True)
class InstallSnapshot(_Message):
    """Tells a follower to install a snapshot whose data has arrived and was verified (5.3).

    The driver transfers the data. The core decides only whether the snapshot is needed.
    """

    snapshot: SnapshotMeta
    round: int
    """As in AppendEntries."""
    tenure_ms: int = 0
    """As in AppendEntries."""


@frozen(kw_only=True)
class InstallSnapshotReply(_Message):
    """Answers an InstallSnapshot."""

    match_index: int
    """The follower's log equals the leader's, and is durable, up to this index."""
    round: int
    """The `round` of the request."""


@frozen(kw_only=True)
class RepairReply(AppendReply):
    """Replaces either of the two replies above while the sender is under repair (`raft.repair`)."""

    generation: int
    """Identifies the corruption (`RepairState.generation`)."""
    has_amnesia: bool
    """True if this reply must not count for any majority."""


@frozen(kw_only=True)
class RepairComplete(_Message):
    """Tells a member with amnesia that it counts again. Only the leader sends it."""

    generation: int
    """The corruption that is repaired. A message for an earlier one is ignored."""


@frozen(kw_only=True)
class TimeoutNow(_Message):
    """Tells the target of a leadership transfer to campaign at once, without a pre-vote (3.10)."""


@frozen(kw_only=True)
class Resigned(_Message):
    """Says that the sender will not lead this term again, so nobody need wait for its timeout."""


Message: TypeAlias = (
    PreVote
    | PreVoteReply
    | RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | InstallSnapshotReply
    | RepairReply
    | RepairComplete
    | TimeoutNow
    | Resigned
)
