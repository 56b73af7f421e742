"""Lets a leader whose lease has lapsed resume its term, which is quicker than an election.

Suppose that the leader's link drops all packets for a little longer than the lease. The lease
*lapses*, although nobody else has been elected. The node has then stepped down, and is a follower
in every respect. Besides, it asks the voters whether its term is still current. The question
restarts no timer, so it delays no election. Once a majority has answered in that term, the node
leads again, with a new `Leader` and no lease yet.

This is safe because a term has one winner, and Raft lets that node act whenever it likes, provided
that it has every entry that it ever sent. So a lapse lives in memory alone, and ends if the log has
changed. The new lease comes from new rounds, like any other. See also docs/design/fencing.md.
"""

from nefia.api.remarks.causes import MajorityReturned
from nefia.raft.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVoteReply,
    Resigned,
)
from nefia.raft.quorum import majority
lazy from nefia.raft.core import Raft

PATIENCE_TIMEOUTS = 10
"""The node stops asking after this many heartbeat timeouts."""


class Lapse:
    """What a leader keeps of its term while it has no majority."""

    def __init__(
        self,
        raft: Raft,
        contact_at: float,
        latest_round: int,
        elected_at: float,
        awaited: frozenset[str],
    ) -> None:
        self.elected_at = elected_at
        self.awaited = awaited
        """The voters whose disks may still be storing this term, and whose answers would have saved
        the lease (`Leader._awaited_voters`)."""
        self.latest_round = latest_round
        """Rounds go on from here, so that a late answer cannot pass for a new one."""
        self.due = raft.now
        """When it asks next."""
        self._raft = raft
        self.contact_at = contact_at
        """When the last round began that a majority has answered."""
        self._log_end = raft.log.last_index, raft.log.last_term
        self._has_asked = False
        self._answered_at: dict[str, float] = {}

    @property
    def summary(self) -> MajorityReturned:
        """Why this node leads again."""
        return MajorityReturned(round(self._raft.now - self.contact_at, 2))

    def tick(self) -> None:
        raft = self._raft
        if raft.now < self.due:
            return
        if raft.now - self.contact_at > PATIENCE_TIMEOUTS * raft.options.heartbeat_timeout:
            self.give_up()
            return
        self.due, self._has_asked = raft.now + raft.options.repeat_interval, True
        for voter in sorted(raft.log.configuration.voters - {raft.node_id}):
            raft.send(Heartbeat(sender=raft.node_id, recipient=voter, term=raft.term, round=0))

    def is_ended_by(self, message: Message) -> bool:
        """Note `message`, and return whether the node may now resume.

        Only answers count, since they show that a link works in both directions. None counts
        before the first `tick`: it may have waited for a frozen process, and the driver would miss
        the lapse, with which the old `Leader`'s reads have ended.
        """
        raft = self._raft
        is_answer = isinstance(message, HeartbeatReply | AppendReply | PreVoteReply)
        if not (is_answer and self._has_asked) or message.term != raft.term:
            return False
        self._answered_at[message.sender] = self._answered_at[raft.node_id] = raft.now
        since, voters = raft.now - raft.options.leader_lease, raft.log.configuration.voters
        heard = voters & {voter for voter, at in self._answered_at.items() if at >= since}
        has_majority = len(heard) >= majority(voters)
        is_log_untouched = self._log_end == (raft.log.last_index, raft.log.last_term)
        return has_majority and is_log_untouched and not raft.election.backs_another

    def give_up(self) -> None:
        self._raft.lapse = None
        say_resigned(self._raft)


def say_resigned(raft: Raft) -> None:
    """Tell the voters that this node will not lead its term again."""
    for voter in sorted(raft.log.configuration.voters - {raft.node_id}):
        raft.send(Resigned(sender=raft.node_id, recipient=voter, term=raft.term))
