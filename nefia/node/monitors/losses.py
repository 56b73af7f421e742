"""Notices that committed entries are lost, which Raft assumes never happens.

It does happen if a node forgets what it has acknowledged, as a virtual machine does that is
reverted to a snapshot. That node can help to elect a leader without those entries. A node that
still has them then follows that leader, and gives them up in one of three ways:

* It knows that they are committed, rejects the leader, and in the end discards its log.
* It has restarted and forgotten its commit index, and the leader overwrites them.
* The leader's snapshot replaces them.

So a node keeps a *mark*: the newest entry on its disk that it knows to be committed. If a write
would drop the marked entry, this module adds a `Loss` to the write. The store then keeps a copy of
the lost entries, and a warning. Entries after the mark do not count, since uncommitted entries are
overwritten after many failovers. A leader also reports a follower whose log has gone back.
"""

from attrs import evolve

from nefia.raft.core import Raft
from nefia.raft.effects import Write
from nefia.raft.entries import EMPTY_BASE, Loss
from nefia.raft.timing import epoch_of
from nefia.state.machine import Machine
from nefia.storage.interface import NO_MARK, LogStore, Mark


class LossMonitor:
    """Call `inspect` before each write, and `advance` after each pass of the replica."""

    def __init__(self, raft: Raft, store: LogStore, machine: Machine) -> None:
        self.conflict_index = 0
        """The committed entry that a leader has last contradicted, or 0."""
        self._raft = raft
        self._store = store
        mark = store.commit_mark
        self._mark = mark
        if raft.log.term_at(mark.index) != mark.term:  # It is compacted, corrupt or replaced.
            # A start completes the installation of a snapshot that a crash has interrupted.
            if first := _contradicted_by_history(mark, machine):
                store.record_loss(Loss(first, mark.index))
            self._mark = NO_MARK

    def advance(self) -> None:
        raft = self._raft
        index = min(raft.commit_index, raft.durability.durable_index)
        if index > self._mark.index and (term := raft.log.term_at(index)):
            self._mark = Mark(index, term)
            self.conflict_index = 0
            self._store.mark_committed(self._mark)

    def inspect(self, write: Write, machine: Machine) -> Write:
        """Return `write`, with a `Loss` added if it drops committed entries.

        If the write installs a snapshot, `machine` must have the state of that snapshot.
        """
        last = self._mark.index
        if write.snapshot is None:
            first = write.entries[0].index if write.entries else 0
            if not 0 < first <= last:
                return write
        elif write.snapshot == EMPTY_BASE:
            # The node discards its log. Without a conflict, it only gives up a forged term.
            first = self.conflict_index
        else:
            first = _contradicted_by_history(self._mark, machine)
            base = write.snapshot
            # A snapshot replaces only a log that lacks its last entry.
            if not first and (base.index <= last or base.term < self._mark.term):
                first = min(base.index, last)
        self._mark = NO_MARK
        return evolve(write, loss=Loss(first, max(first, last))) if first else write


def _contradicted_by_history(mark: Mark, machine: Machine) -> int:
    """Return an index up to `mark` at which the machine's log had a later term, or 0.

    Suppose that the mark is entry 100 of term 3, and the history has an event of term 4 at index
    90. The no-op that opened term 4 precedes that event, so the logs differ at entry 89.

    The history is needed because a snapshot knows only the term of its last entry. Events of
    another epoch are ignored, since an epoch need not begin with a no-op.
    """
    for event in machine.history_after(0):
        is_later = event.term > mark.term and epoch_of(event.term) == epoch_of(mark.term)
        if is_later and event.index - 1 <= mark.index:
            return event.index - 1
    return 0
