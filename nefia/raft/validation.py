"""Rejects messages that no honest node can have sent, so that no message can crash a node.

A sender that breaks one of these rules is malicious or has a bug. Its message is refused before any
state changes, and its connection is closed. Every assertion that the core makes about a message is
a rule here, or follows from one. `state.codec` has already checked the message's encoding.

Messages arrive late, twice and out of order, so a rule demands only what is certain at all times. A
member that stays within these rules is believed, as in any Raft (see SECURITY.md).

The `why_...` and `_check_...` functions return a clause for an error message, or "" if all is well.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, get_args

from attrs import fields, resolve_types

from nefia.raft.entries import Entry, SnapshotMeta
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    RequestVote,
    VoteReply,
)
from nefia.raft.timing import MAX_EPOCHS_AHEAD, MAX_TENURE_MS, epoch_of, left_ms
lazy from nefia.raft.core import Raft

MAX_NUMBER = 2**63 - 1
"""The largest integer that every field and file can hold."""

MAX_INDEX = 2**53
"""A log that grows by a million entries a second reaches this index after 285 years."""

MAX_CLUSTER_MS = 100 * 365 * 24 * 3600 * 1000
"""Cluster time counts from 0, and every instant derived from it must be a valid date."""


class ProtocolViolation(Exception):
    """The message can only come from a malicious or buggy node. No state was changed."""


class CommitConflict(ProtocolViolation):
    """The sender's log conflicts with entries that this node has committed."""

    def __init__(self, message: str, index: int) -> None:
        super().__init__(message)
        self.index = index
        """The first entry that is known to conflict."""


def check(message: Message, raft: Raft) -> None:
    """Raise ProtocolViolation if `raft` must not process `message`."""
    if why := _why_impossible(message, raft):
        raise ProtocolViolation(f"{message.sender} sends {type(message).__name__} {why}")
    if conflict := _conflict(message, raft):
        index, why = conflict
        raise CommitConflict(f"{message.sender} sends {type(message).__name__} {why}", index)
    if why := _why_unsupported_payload(message, raft):
        raise ProtocolViolation(f"{message.sender} sends {type(message).__name__} with {why}")


def _numbers_of(kind: Any) -> Callable[[Message], tuple[int, ...]]:
    names = [field.name for field in fields(resolve_types(kind)) if field.type is int]
    return attrgetter(*names, "term")  # With "term" repeated, the getter always returns a tuple.


_NUMBERS = {kind: _numbers_of(kind) for kind in get_args(Message)}


def _why_impossible(message: Message, raft: Raft) -> str:
    """Check the message's numbers against each other and against this node's term."""
    numbers = _NUMBERS[type(message)](message)
    if min(numbers) < 0 or max(numbers) > MAX_NUMBER:
        return "with a number that is out of range"
    is_far_ahead = message.term > raft.term and skips_too_many_epochs(raft.term, message.term)
    if is_far_ahead and not _may_have_missed_epochs(raft):
        return f"of term {message.term}, too far ahead of {raft.term}"
    match message:
        case AppendEntries():
            return _check_append(message) or _check_leader(message, raft)
        case InstallSnapshot():
            return why_invalid_snapshot(message.snapshot, message.term) or _check_leader(
                message, raft
            )
        case Heartbeat():
            return _check_leader(message, raft)
        case AppendReply() | InstallSnapshotReply() | HeartbeatReply() if message.term == raft.term:
            return _check_reply(message, raft)
        case PreVote() | RequestVote() if message.last_log_term > message.term:
            return f"in term {message.term}, with an entry of term {message.last_log_term}"
        case VoteReply() if message.tenure_left_ms > left_ms(MAX_TENURE_MS, 0):
            return f"with a tenure of {message.tenure_left_ms} ms still to come"
    return ""


def skips_too_many_epochs(term: int, later: int) -> bool:
    """Return whether a node in `term` rejects `later` as impossibly far ahead."""
    return epoch_of(later) - epoch_of(term) > MAX_EPOCHS_AHEAD


def _may_have_missed_epochs(raft: Raft) -> bool:
    """Return whether this node has no log yet, or has had no leader for a long time.

    The second case lets it rejoin nodes that have accepted a forged term.
    """
    return raft.log.last_index == 0 or raft.repair.is_long_leaderless


def _check_append(message: AppendEntries) -> str:
    index, term, entries = message.prev_log_index, message.prev_log_term, message.entries
    if entries and entries[0].index != index + 1:
        return f"with entries from {entries[0].index} on, after entry {index}"
    first, last = (entries[0].term, entries[-1].term) if entries else (term, term)
    if not term <= first <= last <= message.term or (index == 0) != (term == 0):
        return f"with entries of the terms {term}, {first} to {last} in term {message.term}"
    if index + len(entries) > MAX_INDEX:
        return f"with entry {index + len(entries)}"
    if message.cluster_ms > MAX_CLUSTER_MS:
        return f"with the cluster time {message.cluster_ms} ms"
    return ""


def _check_leader(message: AppendEntries | InstallSnapshot | Heartbeat, raft: Raft) -> str:
    """Check the announced tenure, and election safety (paper, figure 3)."""
    if message.tenure_ms > MAX_TENURE_MS:
        return f"with a tenure of {message.tenure_ms} ms; at most {MAX_TENURE_MS} can be configured"
    if message.term == raft.term and raft.leader_id not in (None, message.sender):
        return f"as a second leader in term {raft.term}, that of {raft.leader_id}"
    return ""


def _conflict(message: Message, raft: Raft) -> tuple[int, str] | None:
    """Check leader completeness: a later leader has all committed entries (paper, figure 3).

    Returns the index of a conflicting entry, and a clause that describes the conflict.
    """
    if message.term < raft.term:
        return None
    match message:
        case AppendEntries():
            positions = [(message.prev_log_index, message.prev_log_term)]
            overlap = max(0, raft.commit_index - message.prev_log_index)
            positions += [(entry.index, entry.term) for entry in message.entries[:overlap]]
        case InstallSnapshot():
            positions = [(message.snapshot.index, message.snapshot.term)]
        case _:
            return None
    log = raft.log
    for index, term in positions:
        if index < log.base_index and term > log.base_term:
            committed = f"at most {log.base_term}"
        elif log.base_index <= index <= raft.commit_index and log.term_at(index) != term:
            committed = str(log.term_at(index))
        else:
            continue
        return index, f"with entry {index} of term {term}; the committed term is {committed}"
    return None


def _why_unsupported_payload(message: Message, raft: Raft) -> str:
    """Check that this version supports the message's entries or snapshot.

    A leader sends nothing that a voter does not support. A learner may run too old a version.
    """
    match message:
        case AppendEntries() if message.term >= raft.term:
            return why_unsupported(message.entries, raft)
        case InstallSnapshot() if message.term >= raft.term:
            return why_unsupported(message.snapshot, raft)
    return ""


def why_unsupported(what: Sequence[Entry] | SnapshotMeta, raft: Raft) -> str:
    """Say why this version cannot apply these entries, or the configuration of a snapshot."""
    if isinstance(what, SnapshotMeta):
        return raft.why_unsupported(what.configuration_index, what.configuration)
    for each in what:
        if why := raft.why_unsupported(each.index, each.payload):
            return why
    return ""


def why_invalid_snapshot(snapshot: SnapshotMeta, term: int) -> str:
    """Say why a leader of `term` cannot have this snapshot."""
    if not (0 < snapshot.configuration_index <= snapshot.index <= MAX_INDEX):
        return (
            f"at entry {snapshot.index}, with the members of entry {snapshot.configuration_index}"
        )
    if not 0 < snapshot.term <= term:
        return f"of term {snapshot.term} in term {term}"
    if not snapshot.configuration.voters:
        return "without voters"
    return ""


def _check_reply(message: AppendReply | InstallSnapshotReply | HeartbeatReply, raft: Raft) -> str:
    """Check that a reply to this leader acknowledges only what the leader has sent."""
    if raft.leader is None:
        return ""
    if message.round > raft.leader.rounds.latest:
        return f"to round {message.round}; the newest is {raft.leader.rounds.latest}"
    if not isinstance(message, HeartbeatReply) and message.match_index > raft.log.last_index:
        return f"with entry {message.match_index}; the log ends at {raft.log.last_index}"
    return ""
