"""The cluster that transcripts drive. It appends one line to `lines` for each event.

The README in fixtures/transcripts explains the notation.
"""

from collections.abc import Iterable, Sequence
from typing import assert_never

from nefia.raft.configuration import Configuration
from nefia.raft.core import Raft
from nefia.raft.effects import (
    ConfigurationChanged,
    Effects,
    LeaderChanged,
    LogWentBack,
    Notice,
    Removed,
    RepairFinished,
    RepairStarted,
    Role,
    RoleChanged,
    Superseded,
    TransferAborted,
    TransferSent,
    Write,
)
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.leader import MAX_APPEND_BYTES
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
    RepairReply,
    RequestVote,
    Resigned,
    TimeoutNow,
    VoteReply,
)
from tests.raft.disk import Disk
from tests.raft.raft_cluster import Cluster

SHOWN_BYTES = 16
"""Longer commands are shown by their size."""


# Values as text.


def show_members(configuration: Configuration) -> str:
    learners = (
        m.id + (" (to be promoted)" if m.promote else "")
        for m in configuration.members
        if not m.voter
    )
    parts = [*sorted(configuration.voters), *(f"learner {learner}" for learner in learners)]
    return "{" + ", ".join(parts) + "}"


def show_entry(entry: Entry) -> str:
    match entry.payload:
        case None:
            what = "no-op"
        case Configuration() as configuration:
            what = show_members(configuration)
        case bytes() as command if len(command) <= SHOWN_BYTES:
            what = command.decode()
        case command:
            what = f"<{len(command)} bytes>"
    return f"{entry.index}/{entry.term} {what}"


def show_entries(entries: Iterable[Entry]) -> str:
    return "[" + ", ".join(map(show_entry, entries)) + "]"


def show_message(message: Message) -> str:
    kind = type(message).__name__
    head = f"{message.sender}->{message.recipient} {kind} t={message.term}"
    body = _show_body(message)
    return f"{head} {body}" if body else head


def _show_body(message: Message) -> str:
    match message:
        case PreVote() | RequestVote() as m:
            transfer = " transfer" if getattr(m, "transfer", False) else ""
            return f"last={m.last_log_index}/{m.last_log_term}{transfer}"
        case PreVoteReply(granted=granted, removed_by=index):
            verdict = "granted" if granted else "refused"
            return f"{verdict} removed-by={index}" if index else verdict
        case VoteReply(granted=granted):
            return "granted" if granted else "refused"
        case AppendEntries() as m:
            entries = f" entries={show_entries(m.entries)}" if m.entries else ""
            return (
                f"prev={m.prev_log_index}/{m.prev_log_term}{entries}"
                f" commit={m.commit_index} round={m.round}"
            )
        case RepairReply() as m:
            return f"match={m.match_index} round={m.round} healing={m.generation}"
        case (
            AppendReply(success=True, match_index=index, round=round_)
            | InstallSnapshotReply(match_index=index, round=round_)
        ):
            return f"match={index} round={round_}"
        case AppendReply() as m:
            hint = f"{m.hint_index}/{m.hint_term}"
            return f"refused prev={m.prev_log_index} hint={hint} round={m.round}"
        case InstallSnapshot(snapshot=snapshot, round=round_):
            return f"{show_snapshot(snapshot)} round={round_}"
        case RepairComplete(generation=generation):
            return f"healing={generation}"
        case Heartbeat(round=round_) | HeartbeatReply(round=round_):
            return f"round={round_}" + (" stalled" if getattr(message, "is_stalled", 0) else "")
        case TimeoutNow() | Resigned():
            return ""
        case _:
            assert_never(message)


def show_snapshot(snapshot: SnapshotMeta) -> str:
    members = show_members(snapshot.configuration)
    return f"through={snapshot.index}/{snapshot.term} members={members}"


def show_write(write: Write) -> str:
    parts = []
    if write.hard_state:
        parts.append(f"term={write.hard_state.term} vote={write.hard_state.vote or '-'}")
    if write.snapshot:
        parts.append(f"snapshot {show_snapshot(write.snapshot)}")
    if write.entries:
        parts.append(f"entries={show_entries(write.entries)}")
    if write.compact:
        parts.append(f"compacted through={write.compact.index}/{write.compact.term}")
    return ", ".join(parts)


def show_notice(notice: Notice) -> str | None:
    """Return None for a notice that is not worth a line."""
    match notice:
        case RoleChanged(old=old, new=new, term=term, reason=reason):
            return f"{old.value} -> {new.value}, term {term}: {reason}"
        case LeaderChanged(term=term, leader=leader):
            return f"takes {leader} for the leader of term {term}" if leader else None
        case ConfigurationChanged(index=index, configuration=configuration, committed=committed):
            state = "committed" if committed else "in force"
            return f"configuration {index} {show_members(configuration)} is {state}"
        case Superseded():
            return None
        case TransferSent(target=target):
            return f"hands over to {target}"
        case TransferAborted(target=target, reason=reason):
            return f"gives up handing over to {target}: {reason}"
        case Removed(index=index):
            return f"learns that it was removed by {index}"
        case RepairStarted(node_id=node_id):
            return f"hears that {node_id} heals"
        case RepairFinished(node_id=node_id):
            return f"{node_id} has healed"
        case LogWentBack(loss=loss):
            return f"sees that {loss.follower} has lost {loss.first}..{loss.last}"
        case _:
            assert_never(notice)


def show_status(raft: Raft, now: float) -> str:
    terms = [str(raft.log.term_at(i)) for i in range(raft.log.first_index, raft.log.last_index + 1)]
    if raft.log.base:
        terms.insert(0, f"(..{raft.log.base.index}/{raft.log.base.term})")
    facts = [
        f"{raft.role.value:<12} t={raft.term} vote={raft.hard_state.vote or '-'}",
        f"leader={raft.leader_id or '-'} log={' '.join(terms) or '-'} commit={raft.commit_index}",
    ]
    if raft.leader:
        left = raft.lease_end - now
        facts.append("no lease" if left <= 0 else f"lease for {left:.3f}")
    return " ".join(facts)


class TranscriptCluster(Cluster):
    """`shows_sends`, `shows_writes` and `shows_arrivals` give those events a line of their own.
    `shows_times` prefixes each line with the time."""

    def __init__(self) -> None:
        super().__init__()
        self.configuration = Configuration()
        self.lines: list[str] = []
        self.indent = ""
        self.shows_sends = True
        self.shows_writes = True
        self.shows_arrivals = False
        self.shows_times = False
        self._leaders: dict[int, str] = {}
        self._committed: dict[int, Entry] = {}

    def say(self, line: str) -> None:
        self.lines.append(self.indent + line)

    def add_log(
        self, node_id: str, terms: Sequence[str], term: int = 0, vote: str | None = None
    ) -> None:
        """Add a node whose log has the first configuration and a command for each further term.

        An asterisk after a term makes the command so large that it needs a message of its own.
        """
        entries = [Entry(1, 1, self.configuration)] if terms else []
        for index, word in enumerate(terms[1:], 2):
            command = b"%d" % index
            if word.endswith("*"):
                command = command.ljust(MAX_APPEND_BYTES + 1, b".")
            entries.append(Entry(index, int(word.rstrip("*")), command))
        last_term = entries[-1].term if entries else 0
        # Otherwise each node would persist the tenure at its first heartbeat.
        heard_of = self.options.tenure_ms
        self.add(node_id, Disk(HardState(max(term, last_term), vote, heard_of), None, entries))

    def start(self, node_id: str) -> None:
        super().start(node_id)
        self.perform(node_id)

    def wake(self, node_id: str) -> None:
        if self.shows_times:
            self.indent = f"{self.now:.3f} "
        super().wake(node_id)

    def post(self, message: Message) -> None:
        super().post(message)
        if self.shows_sends:
            lost = (message.sender, message.recipient) in self.dropped
            self.say(show_message(message) + (", lost" if lost else ""))

    def arrive(self, message: Message) -> None:
        if self.shows_arrivals:
            self.say(show_message(message))
        super().arrive(message)

    def note(self, node_id: str, effects: Effects) -> None:
        assert not effects.fetch, "transcripts are short enough for memory"
        for notice in effects.notices:
            text = show_notice(notice)
            if text and notice != LeaderChanged(self[node_id].term, node_id):
                self.say(f"{node_id} {text}")
            if isinstance(notice, RoleChanged) and notice.new is Role.LEADER:
                first = self._leaders.setdefault(notice.term, node_id)
                assert first == node_id, f"two leaders in term {notice.term}"
        if effects.restore:
            self.say(f"{node_id} restores {show_snapshot(effects.restore)}")
        if effects.committed:
            self.say(f"{node_id} applies {show_entries(effects.committed)}")
        for entry in effects.committed:
            first_seen = self._committed.setdefault(entry.index, entry)
            assert first_seen == entry, f"two entries are committed at {entry.index}"
        for read in effects.reads:
            self.say(f"{node_id} may answer read {read.token} once {read.index} is applied")
        for wanted in effects.snapshots:
            least = wanted.minimum_index
            self.say(f"{node_id} wants a snapshot of {least} or newer brought to {wanted.node_id}")
        if effects.write and self.shows_writes:
            slow = ", not durable yet" if node_id in self.slow_disks else ""
            self.say(f"{node_id} writes {show_write(effects.write)}{slow}")
