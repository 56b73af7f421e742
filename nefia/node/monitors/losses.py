"""Notices that committed entries are lost, which Raft assumes never happens.

It does happen if a node forgets what it has acknowledged, as a virtual machine does that is
reverted to a snapshot. That node can help to elect a leader without those entries. A node that
still has them then follows that leader, and gives them up in one of three ways:

* It knows that they are committed, rejects the leader, and in the end discards its log.
* It has restarted and forgotten its commit index, and the leader overwrites them.
* The leader's snapshot replaces them.

So a node keeps a *mark*: the newest entry on its disk that it knows to be committed. A write that
drops the mark carries a `Loss`, for which the store keeps a copy and a warning. Only proof counts,
since uncommitted entries are overwritten after many failovers. A leader also reports a follower
whose log has gone back.
"""

from __future__ import annotations

from attrs import evolve

from nefia.raft.core import Raft
from nefia.raft.effects import Write
from nefia.raft.entries import EMPTY_BASE, Loss
from nefia.raft.timing import epoch_of
from nefia.state.machine import Machine
from nefia.storage.interface import NO_MARK, LogStore, Mark


class LossMonitor:
    """Call `inspect` before each write, and `advance` after each pass."""

    def __init__(self, raft: Raft, store: LogStore, machine: Machine) -> None:
        self.conflict_index = 0
        """The committed entry that a leader has last contradicted, or 0."""
        self._raft = raft
        self._store = store
        self._mark = mark = store.commit_mark
        if raft.log.term_at(mark.index) != mark.term:  # It is compacted, corrupt or replaced.
            # A start completes the installation of a snapshot that a crash has interrupted.
            if first := _contradicted_by_history(mark, machine):
                store.record_loss(Loss(first, mark.index))
            self._mark = NO_MARK

    def advance(self) -> None:
        raft = self._raft
        index = min(raft.commit_index, raft.durability.durable_index)
        if index > self._mark.index and (term := raft.log.term_at(index)):
            self._mark, self.conflict_index = Mark(index, term), 0
            self._store.mark_committed(self._mark)

    def inspect(self, write: Write, machine: Machine) -> Write:
        """Return `write`, with its loss if it has one. `machine` has any snapshot of the write."""
        last = self._mark.index
        if write.snapshot is None:
            first = write.entries[0].index if write.entries else 0
            if not 0 < first <= last:
                return write
        elif write.snapshot == EMPTY_BASE:
            first = self.conflict_index  # Without a conflict, the node only gives up a forged term.
        else:
            first, base = _contradicted_by_history(self._mark, machine), write.snapshot
            # A snapshot replaces only a log that lacks its last entry.
            if not first and (base.index <= last or base.term < self._mark.term):
                first = min(base.index, last)
        self._mark = NO_MARK
        return evolve(write, loss=Loss(first, max(first, last))) if first else write


def _contradicted_by_history(mark: Mark, machine: Machine) -> int:
    """Return an index up to `mark` at which the machine's log had a later term, or 0.

    A snapshot has no terms but its last. Its history has events with their index and term, and each
    comes after the no-op that opened its term. Only the first entry of an epoch may be another.
    """
    for event in machine.history_after(0):
        is_later = event.term > mark.term and epoch_of(event.term) == epoch_of(mark.term)
        if is_later and event.index - 1 <= mark.index:
            return event.index - 1
    return 0
