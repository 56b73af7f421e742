"""Who is in the cluster, as this node knows it, and whether it is itself.

A node is removed by a committed configuration newer than the newest that contains it (SPEC 2). What
its own log has decided is kept (`HardState.removed_by`), as the log may forget that this node ever
was a member. What others say is believed for as long as nobody says otherwise: one that was away
learns of its removal so, and asks from time to time whether it is still true.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from nefia.raft.effects import ConfigurationChanged, Removed
from nefia.raft.entries import SnapshotMeta

if TYPE_CHECKING:
    from nefia.raft.core import Raft


class RemovalTracker:
    """Owned by `Raft`.

    `told`: (term, index) of the newest configuration that others say is without this node.
    """

    def __init__(self, raft: Raft) -> None:
        self.reported = (0, 0)
        self._raft = raft
        self._in_force = raft.log.configuration
        self._committed_index = raft.log.configuration_at(raft.commit_index)[0]
        self._was_removed = False
        self._on_committed(self._committed_index)

    @property
    def _newest_own_index(self) -> int:
        return self._raft.log.newest_configuration_with(self._raft.node_id, self._raft.instance)

    @property
    def removed_by_own_log(self) -> bool:
        """Whether this node's own log says so."""
        removed_by = self._raft.hard_state.removed_by
        return removed_by > 0 and self._newest_own_index <= removed_by

    @property
    def removed_by(self) -> int:
        """Index of the configuration that this node is removed by; 0 if it is not, as it knows."""
        if self.removed_by_own_log:
            return self._raft.hard_state.removed_by
        if self.reported == (0, 0):
            return 0
        # Terms count first: its own newest configuration may be one that never came to be.
        newest = self._newest_own_index
        return (
            self.reported[1]
            if self.reported > (self._raft.log.term_at_or_before(newest), newest)
            else 0
        )

    def clear_report(self) -> None:
        """Somebody leads who speaks to this node, or would have it lead: what was told is over."""
        self.reported = (0, 0)

    def observe(self) -> None:
        """Note what has changed of this, and tell whoever is to know."""
        raft, log = self._raft, self._raft.log
        if log.configuration is not self._in_force:
            self._in_force = log.configuration
            raft.notice(ConfigurationChanged(log.configuration_index, log.configuration, False))
            # One that was rolled back to is committed for long, and said to be so once more.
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
        """The log is about to begin anew there, and to forget what this node was."""
        is_member = snapshot.configuration.get_instance(self._raft.node_id, self._raft.instance)
        if 0 < self._newest_own_index < snapshot.configuration_index and not is_member:
            self._raft.update_hard_state(removed_by=snapshot.configuration_index)

    def _on_committed(self, index: int) -> None:
        """The configuration of entry `index` is committed: whether that removes this node."""
        newest = self._newest_own_index
        if newest >= index:
            self._raft.update_hard_state(removed_by=0)
        elif newest:
            self._raft.update_hard_state(removed_by=index)
