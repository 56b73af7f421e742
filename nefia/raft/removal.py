"""Tracks configuration changes, and whether this node has been removed from the cluster.

A node is removed by a committed configuration that is newer than the newest one containing it. A
removal found in the node's own log is stored (`HardState.removed_by`), because compaction may erase
every sign that the node was a member. A node that was offline learns of its removal from other
nodes instead. It believes them until a leader contacts it, and asks again from time to time.
"""

from nefia.raft.effects import ConfigurationChanged, Removed
from nefia.raft.entries import SnapshotMeta
lazy from nefia.raft.core import Raft


class RemovalTracker:
    """The removal state of one `Raft`."""

    def __init__(self, raft: Raft) -> None:
        self.reported = (0, 0)
        """The (term, index) of the newest configuration that others report to omit this node."""
        self._raft = raft
        self._in_force = raft.log.configuration
        self._committed_index = raft.log.configuration_at(raft.commit_index)[0]
        self._was_removed = False
        self._on_committed(self._committed_index)

    @property
    def _newest_own_index(self) -> int:
        return self._raft.log.newest_configuration_with(self._raft.node_id, self._raft.instance)

    @property
    def is_left_out(self) -> bool:
        """True if the newest configuration, committed or not, omits this former member."""
        return 0 < self._newest_own_index < self._raft.log.configuration_index

    @property
    def removed_by_own_log(self) -> bool:
        """True if this node's own log shows its removal."""
        removed_by = self._raft.hard_state.removed_by
        return removed_by > 0 and self._newest_own_index <= removed_by

    @property
    def removed_by(self) -> int:
        """The index of the configuration that removed this node, or 0 if it knows of none."""
        if self.removed_by_own_log:
            return self._raft.hard_state.removed_by
        if self.reported == (0, 0):
            return 0
        # Compare terms first: this node's newest configuration may never have been committed.
        newest = self._newest_own_index
        return (
            self.reported[1]
            if self.reported > (self._raft.log.term_at_or_before(newest), newest)
            else 0
        )

    def clear_report(self) -> None:
        """Forget a reported removal, because a leader has contacted this node or it campaigns."""
        self.reported = (0, 0)

    def observe(self) -> None:
        """Emit notices for a new configuration, a committed configuration and a removal."""
        raft, log = self._raft, self._raft.log
        is_settled = self._committed_index == log.configuration_index
        is_in_doubt = self._was_removed or raft.hard_state.removed_by or self.reported != (0, 0)
        if log.configuration is self._in_force and is_settled and not is_in_doubt:
            return
        if log.configuration is not self._in_force:
            self._in_force = log.configuration
            raft.notice(ConfigurationChanged(log.configuration_index, log.configuration, False))
            # After a rollback, announce the restored configuration as committed again.
            self._committed_index = min(self._committed_index, log.configuration_index - 1)
        index, configuration = log.configuration_at(raft.commit_index)
        if index > self._committed_index:
            self._committed_index = index
            raft.notice(ConfigurationChanged(index, configuration, True))
            self._on_committed(index)
        removed_by = self.removed_by
        if removed_by and not self._was_removed:
            raft.notice(Removed(removed_by))
        self._was_removed = removed_by > 0

    def replaced_by(self, snapshot: SnapshotMeta) -> None:
        """Record a removal that `snapshot` implies, before the snapshot replaces the log."""
        is_member = snapshot.configuration.get_instance(self._raft.node_id, self._raft.instance)
        if 0 < self._newest_own_index < snapshot.configuration_index and not is_member:
            self._raft.update_hard_state(removed_by=snapshot.configuration_index)

    def _on_committed(self, index: int) -> None:
        """Record whether the configuration committed at `index` removes this node."""
        newest = self._newest_own_index
        if 0 < newest < index:
            self._raft.update_hard_state(removed_by=index)
        elif newest >= index and not self.is_left_out:
            # After a restart the commit index lags, so an older configuration proves nothing.
            self._raft.update_hard_state(removed_by=0)
