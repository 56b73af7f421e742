"""The follower's side of replication (paper 5.3) and of snapshots (dissertation 5.3).

Each reply echoes the *round* of the leader's message: the number of its latest heartbeat. The
leader's lease counts from the newest round that a majority has answered.
"""

from collections.abc import Sequence

from nefia.raft.entries import Entry
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
)
lazy from nefia.raft.core import Raft


class Follower:
    """Handles the messages of the current term's leader."""

    def __init__(self, raft: Raft) -> None:
        self.defers_apply = False
        """True from a leader's new entries until a write ends or its next message arrives. The
        leader waits for that write's acknowledgement, so applying is put off until it is sent."""
        self._raft = raft

    def _answer(
        self, reply: AppendReply | InstallSnapshotReply, *, stored_through: int = 0
    ) -> None:
        self._raft.send(self._raft.repair.mark_reply(reply), stored_through=stored_through)

    def refuse(
        self, leader_id: str, round_: int, prev_log_index: int = 0, hint: tuple[int, int] = (0, 0)
    ) -> None:
        self._answer(
            AppendReply(
                sender=self._raft.node_id,
                recipient=leader_id,
                term=self._raft.term,
                round=round_,
                success=False,
                prev_log_index=prev_log_index,
                hint_index=hint[0],
                hint_term=hint[1],
            )
        )

    def answer_alive(self, leader_id: str, round_: int) -> None:
        """Answer a round without acknowledging entries. The term and tenure are stored first."""
        raft = self._raft
        if raft.hard_state.repair is None:  # This reply has no field to report a repair.
            raft.send(
                HeartbeatReply(
                    sender=raft.node_id,
                    recipient=leader_id,
                    term=raft.term,
                    round=round_,
                    is_stalled=raft.disk_is_stalled,
                )
            )

    def on_append_entries(self, message: AppendEntries) -> None:
        prev_index, entries = message.prev_log_index, message.entries
        if prev_index < self._raft.log.base_index:
            # Compacted entries were committed, so they equal the leader's (leader completeness).
            entries = tuple(e for e in entries if e.index > self._raft.log.base_index)
            match_index = entries[0].index - 1 if entries else self._raft.log.base_index
            match_index = min(match_index, prev_index + len(message.entries))
        elif self._raft.log.term_at(prev_index) == message.prev_log_term:
            match_index = prev_index
        else:
            hint = self._raft.log.newest_at_most(prev_index, message.prev_log_term)
            return self.refuse(message.sender, message.round, prev_index, hint)
        self._append_missing(entries)
        match_index += len(entries)
        if match_index >= self._raft.commit_index:
            self._raft.repair.leader_agreed()
        # Commit only the entries that this message has verified, and none after them.
        self._raft.advance_commit(min(message.commit_index, match_index))
        if self._raft.disk_is_stalled:
            return self.answer_alive(message.sender, message.round)
        self._answer(
            AppendReply(
                sender=self._raft.node_id,
                recipient=message.sender,
                term=self._raft.term,
                round=message.round,
                success=True,
                match_index=match_index,
            ),
            stored_through=match_index,
        )
        return None

    def _append_missing(self, entries: Sequence[Entry]) -> None:
        """Skip known entries, truncate at a conflict and append the rest (figure 2, steps 3, 4)."""
        self.defers_apply = False
        for position, entry in enumerate(entries):
            term_here = self._raft.log.term_at(entry.index)
            if term_here == entry.term:
                continue
            if term_here is not None:
                assert entry.index > self._raft.commit_index, "a committed entry conflicts"
                self._raft.log.truncate_from(entry.index)
            self._raft.log.append(entries[position:])
            self._raft.durability.log_changed(entry.index)
            # A node that is behind with applying must not fall further behind.
            self.defers_apply = self._raft.applied_index == self._raft.commit_index
            break

    def on_install_snapshot(self, message: InstallSnapshot) -> None:
        snapshot = message.snapshot
        if self._raft.log.term_at(snapshot.index) == snapshot.term:
            self._raft.advance_commit(snapshot.index)  # The log already has these entries.
        elif snapshot.index > self._raft.commit_index:
            self._raft.restore(snapshot)
        match_index = min(snapshot.index, self._raft.log.last_index)
        self._answer(
            InstallSnapshotReply(
                sender=self._raft.node_id,
                recipient=message.sender,
                term=self._raft.term,
                match_index=match_index,
                round=message.round,
            ),
            stored_through=match_index,
        )
