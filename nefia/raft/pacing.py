"""Decides which followers get each entry at once, and which get entries in batches.

An entry commits on a majority, so the other followers are in no hurry. Holding their entries for up
to `BATCH_SECONDS` saves them and the leader most of the cost of a message and a disk write. This
changes only when entries are sent, which Raft leaves open. Heartbeats never wait.

The followers that are served at once are the preferred successors, so that the node which campaigns
first after a crash also has the newest log. If one of them is slow, or has stopped answering, all
followers are served at once. No entry waits for longer than one batch.

During a batch, entries carry the commit index of its beginning. So all followers apply entries
together, which is cheaper too, and up to twice `BATCH_SECONDS` later than they otherwise would.
"""

import math
from collections.abc import Collection

from nefia.raft.leader_preference import best_first
from nefia.raft.progress import Mode
from nefia.raft.quorum import majority
lazy from nefia.raft.leader import Leader

BATCH_SECONDS = 0.010

SLOW_FACTOR = 2.0
"""A follower is not held back if a preferred one takes this many times as long to store entries."""


class Pacer:
    """The batches of one `Leader`."""

    def __init__(self, leader: Leader) -> None:
        self.held: Collection[str] = ()
        """The followers that are sent no entries until `due`."""
        self.due = math.inf
        """When the timer ends the batch."""
        self.commit_index = 0
        """The leader's commit index when the batch began."""
        self._full_at = math.inf
        """From this time on, a new entry ends the batch."""
        self._is_empty = True
        self._leader = leader

    def hold_entry(self) -> bool:
        """Add a new entry to the batch. Return False if it must end the batch instead.

        The timer counts from the first entry that is held. Under steady load an entry then ends the
        batch before the timer does, which saves the leader a wake-up.
        """
        now = self._leader.raft.now
        if not self.held or now >= self._full_at:
            return False
        if self._is_empty:
            self.due, self._is_empty = now + BATCH_SECONDS, False
        return True

    def release(self) -> None:
        """End the batch. The caller then sends what was held back."""
        self.held, self.due = (), math.inf

    def begin_batch(self) -> None:
        """Hold back the followers that have been sent everything, and that no commit needs."""
        raft, progress = self._leader.raft, self._leader.progress
        delay_seconds = max(map(self._delay_seconds, preferred := self._preferred()), default=0.0)
        self.held = [
            node_id
            for node_id, each in progress.items()
            if node_id not in preferred
            and each.next_index > raft.log.last_index
            and delay_seconds < SLOW_FACTOR * each.store_seconds
        ]
        self.due = self._full_at = raft.now + BATCH_SECONDS if self.held else math.inf
        self.commit_index, self._is_empty = raft.commit_index, True

    def _preferred(self) -> list[str]:
        """Return the best successors, as many as make a majority with the leader."""
        raft = self._leader.raft
        voters = raft.log.configuration.voters
        needed = majority(voters) - (raft.node_id in voters)
        return best_first(voters - {raft.node_id}, raft.eligibility)[:needed]

    def _delay_seconds(self, node_id: str) -> float:
        """Estimate how long a commit waits for this follower."""
        progress = self._leader.progress[node_id]
        if progress.mode is not Mode.REPLICATE or not self._leader.repairs.counts(node_id):
            return math.inf
        since = progress.unanswered_since()
        waited_seconds = 0.0 if since is None else self._leader.raft.now - since
        return max(progress.store_seconds, waited_seconds)
