"""Notices the members that a leader hears late in its term.

Suppose that an earlier leader wakes from a pause, and serves for a moment. It may draw clients to
itself with frames that this node never sees, such as a unicast ARP reply. So this leader's services
announce themselves again when that member is first heard. They do so once more when the member has
reached this term, since it has fenced its own services by then.
"""

from collections.abc import Callable

from nefia.raft.core import Raft


class ReturningMembers:
    """Calls `observers` whenever a member shows this leader a later term than it has before.

    Terms only grow, so no member can cause an endless series of announcements.
    """

    def __init__(self, raft: Raft) -> None:
        self.observers: list[Callable[[], None]] = []
        self._raft = raft
        self._own_term = 0
        self._shown: dict[str, int] = {}
        """The latest term that each member has shown while this node led `_own_term`."""

    def heard(self, node_id: str, term: int) -> None:
        raft = self._raft
        if raft.leader is None or term > raft.term:
            return
        if self._own_term != raft.term:
            self._own_term = raft.term
            self._shown = {}
        if term > self._shown.get(node_id, -1):
            self._shown[node_id] = term
            for observe in self.observers:
                observe()
