"""What no honest node can say (SPEC 5, "nothing that a node accepts can end it").

Whoever breaks a rule here lies, or is a mistake of ours: its message is refused before anything is
changed, and its connection cut. All that the core asserts of what it is told is a rule here, or
follows from one. Of a message by itself `state.codec` has checked the form.

A rule says no more than is certain at any time: messages come late, twice and out of order. What a
member says within these bounds is believed, as in any Raft: see SECURITY.md.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, get_args

from attrs import fields, resolve_types

from nefia.raft.entries import Entry, SnapshotMeta
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    PreVote,
    RequestVote,
    VoteReply,
)
from nefia.raft.timing import MAX_EPOCHS_AHEAD, MAX_TENURE_MS, epoch_of, left_ms

if TYPE_CHECKING:
    from nefia.raft.core import Raft

MAX_NUMBER = 2**63 - 1
"""Of any kind: what every place that keeps it can hold."""

MAX_INDEX = 2**53
"""A log of a million entries a second has them after 285 years."""

MAX_CLUSTER_MS = 100 * 365 * 24 * 3600 * 1000
"""Cluster time counts from 0; all instants that are made of it have to be dates."""


class ProtocolViolation(Exception):
    """What the sender has said can only be a lie or a mistake of ours. Nothing was changed."""


class CommitConflict(ProtocolViolation):
    """What the sender has in its log and this node has committed cannot both be true."""


def check(message: Message, raft: Raft) -> None:
    """Raises ProtocolViolation."""
    if why := _why_impossible(message, raft):
        raise ProtocolViolation(f"{message.sender} sends {type(message).__name__} {why}")
    if why := _why_conflicting(message, raft):
        raise CommitConflict(f"{message.sender} sends {type(message).__name__} {why}")
    if why := _why_unsupported_payload(message, raft):
        raise ProtocolViolation(f"{message.sender} sends {type(message).__name__} with {why}")


def _numbers_of(kind: Any) -> Callable[[Message], tuple[int, ...]]:
    names = [field.name for field in fields(resolve_types(kind)) if field.type is int]
    return attrgetter(*names, "term")  # twice, so that it is a tuple even where it is alone


_NUMBERS = {kind: _numbers_of(kind) for kind in get_args(Message)}


def _why_impossible(message: Message, raft: Raft) -> str:
    """A clause; empty if there is nothing to say against the message."""
    numbers = _NUMBERS[type(message)](message)
    if min(numbers) < 0 or max(numbers) > MAX_NUMBER:
        return "with a number that nothing can have"
    if skips_too_many_epochs(raft.term, message.term) and not _may_have_missed_epochs(raft):
        return f"of term {message.term}, too far ahead of {raft.term}"
    match message:
        case AppendEntries():
            return _check_append(message) or _check_leader(message, raft)
        case InstallSnapshot():
            return why_invalid_snapshot(message.snapshot, message.term) or _check_leader(
                message, raft
            )
        case AppendReply() | InstallSnapshotReply() if message.term == raft.term:
            return _check_reply(message, raft)
        case PreVote() | RequestVote() if message.last_log_term > message.term:
            return f"in term {message.term}, with an entry of term {message.last_log_term}"
        case VoteReply() if message.tenure_left_ms > left_ms(MAX_TENURE_MS, 0):
            return f"with a tenure of {message.tenure_left_ms} ms still to come"
    return ""


def skips_too_many_epochs(term: int, later: int) -> bool:
    """Whether who is in `term` takes `later` for a lie."""
    return epoch_of(later) - epoch_of(term) > MAX_EPOCHS_AHEAD


def _may_have_missed_epochs(raft: Raft) -> bool:
    """It has no log yet; or there is no leader for long, perhaps as others believed a liar."""
    return raft.log.last_index == 0 or raft.repair.is_long_leaderless


def _check_append(message: AppendEntries) -> str:
    index, term, entries = message.prev_log_index, message.prev_log_term, message.entries
    if entries and entries[0].index != index + 1:
        return f"with entries from {entries[0].index} on, behind entry {index}"
    first, last = (entries[0].term, entries[-1].term) if entries else (term, term)
    if not term <= first <= last <= message.term or (index == 0) != (term == 0):
        return f"with entries of the terms {term}, {first} to {last} in term {message.term}"
    if index + len(entries) > MAX_INDEX:
        return f"with entry {index + len(entries)}"
    if message.cluster_ms > MAX_CLUSTER_MS:
        return f"with the cluster time {message.cluster_ms} ms"
    return ""


def _check_leader(message: AppendEntries | InstallSnapshot, raft: Raft) -> str:
    """Election safety (paper, figure 3), and what a leader says of itself."""
    if message.tenure_ms > MAX_TENURE_MS:
        return f"with a tenure of {message.tenure_ms} ms; at most {MAX_TENURE_MS} can be configured"
    if message.term == raft.term and raft.leader_id not in (None, message.sender):
        return f"as a second leader in term {raft.term}, that of {raft.leader_id}"
    return ""


def _why_conflicting(message: Message, raft: Raft) -> str:
    """Leader completeness (figure 3): what is committed is in the logs of all later leaders."""
    if message.term < raft.term:
        return ""
    match message:
        case AppendEntries():
            positions = [(message.prev_log_index, message.prev_log_term)]
            overlap = max(0, raft.commit_index - message.prev_log_index)
            positions += [(entry.index, entry.term) for entry in message.entries[:overlap]]
        case InstallSnapshot():
            positions = [(message.snapshot.index, message.snapshot.term)]
        case _:
            return ""
    log = raft.log
    for index, term in positions:
        if index < log.base_index and term > log.base_term:
            return f"with entry {index} of term {term}; committed is one of at most {log.base_term}"
        if log.base_index <= index <= raft.commit_index and log.term_at(index) != term:
            return f"with entry {index} of term {term}; committed is one of {log.term_at(index)}"
    return ""


def _why_unsupported_payload(message: Message, raft: Raft) -> str:
    """No leader sends what a voter does not know (SPEC 6); a learner it may have left behind."""
    match message:
        case AppendEntries() if message.term >= raft.term:
            return why_unsupported(message.entries, raft)
        case InstallSnapshot() if message.term >= raft.term:
            return why_unsupported(message.snapshot, raft)
    return ""


def why_unsupported(what: Sequence[Entry] | SnapshotMeta, raft: Raft) -> str:
    """A clause; empty if this node can go on with these entries, or the members of a snapshot."""
    if isinstance(what, SnapshotMeta):
        return raft.why_unsupported(what.configuration_index, what.configuration)
    for each in what:
        if why := raft.why_unsupported(each.index, each.payload):
            return why
    return ""


def why_invalid_snapshot(snapshot: SnapshotMeta, term: int) -> str:
    """A clause; empty if a leader of `term` can have a snapshot there."""
    if not (0 < snapshot.configuration_index <= snapshot.index <= MAX_INDEX):
        return (
            f"at entry {snapshot.index}, with the members of entry {snapshot.configuration_index}"
        )
    if not 0 < snapshot.term <= term:
        return f"of term {snapshot.term} in term {term}"
    if not snapshot.configuration.voters:
        return "without voters"
    return ""


def _check_reply(message: AppendReply | InstallSnapshotReply, raft: Raft) -> str:
    """To a leader of this term: who answers what it never said?"""
    if raft.leader is None:
        return ""
    if message.round > raft.leader.rounds.latest:
        return f"to round {message.round}; the newest is {raft.leader.rounds.latest}"
    if message.match_index > raft.log.last_index:
        return f"with entry {message.match_index}; the log ends at {raft.log.last_index}"
    return ""
