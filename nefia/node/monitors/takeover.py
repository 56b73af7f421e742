"""Judges who could take over from the leader, and so how many failures the services survive.

A majority is not enough for that. With both standbys drained, the cluster survives its leader, but
the services do not. The leader knows best, and a follower judges by what it has heard.

A voter is *working* if it is not the leader, and would be of use in an election. A standby's
*electors* are the working voters that it is connected to, including itself.
"""

from nefia.api.remarks import Cause, causes
from nefia.base.clock import NodeClock
from nefia.node.cluster import followers
from nefia.node.placement.member_health import MemberHealth
from nefia.raft.core import Raft
from nefia.raft.leader_preference import UNKNOWN, Ability
from nefia.raft.quorum import majority


class Takeover:
    def __init__(self, raft: Raft, health: MemberHealth, clock: NodeClock) -> None:
        self._raft = raft
        self._health = health
        self._clock = clock

    def tolerance(self) -> int:
        """Return how many nodes may fail, whichever they are, while the services go on."""
        if self._raft.leader_id is None:
            return 0
        working = self._working()
        # A standby's margin is the number of failures after which it can still be elected. The
        # first failure is the leader's, and costs no elector. Each further failure may cost one.
        margins = []
        for standby, obstacle in self.obstacles().items():
            if obstacle is None:
                spare_electors = len(self._electors(standby, working)) - self._quorum
                margins.append(1 + spare_electors)
        # To survive n failures takes n standbys, each with a margin of at least n.
        survived = 0
        for margin in sorted(margins, reverse=True):
            if margin > survived:
                survived += 1
        return survived

    def is_majority_without(self, node_id: str) -> bool:
        """Tell whether enough voters work for that member to be switched off."""
        return len((self._working() | {self._raft.leader_id}) - {node_id}) >= self._quorum

    def can_another_serve(self, node_id: str) -> bool:
        """Tell on the leader whether another node is eligible, and has caught up with the log."""
        return bool(followers.eligible(self._raft, self._clock.now()) - {node_id})

    def obstacles(self) -> dict[str, Cause | None]:
        """Return for each voter but the leader why it could not take over, or None if it could."""
        cannot_vote = self.cannot_vote()
        others = self._others
        working = others.difference(cannot_vote)
        found = {}
        for each in sorted(others):
            obstacle = cannot_vote.get(each) or self._why_no_leader(each)
            if not obstacle and len(others) > 1:  # One other voter is no majority by design.
                obstacle = self._why_no_majority(each, working)
            found[each] = obstacle
        return found

    @property
    def _others(self) -> frozenset[str]:
        return self._raft.log.configuration.voters - {self._raft.leader_id}

    @property
    def _quorum(self) -> int:
        return majority(self._raft.log.configuration.voters)

    def _working(self) -> frozenset[str]:
        return self._others.difference(self.cannot_vote())

    def is_witness(self, node_id: str) -> bool:
        return self._raft.eligibility.get(node_id, UNKNOWN).ability is Ability.WITNESS

    def cannot_vote(self) -> dict[str, Cause]:
        """Return the voters that would be of no use in an election, each with the reason."""
        raft = self._raft
        now = self._clock.now()
        if raft.leader:
            answering = followers.answering(raft, now)
            counting = followers.counting(raft, now)
        else:
            answering = counting = frozenset({raft.node_id, *self._health.connected()})
        stalled = self._health.stalled
        not_storing = self._health.not_storing
        found: dict[str, Cause] = {}
        for each in self._others:
            if each in stalled:
                found[each] = self._health.why_stalled(each)
            elif each not in answering:
                found[each] = causes.NotAnswering()
            elif each not in counting:
                found[each] = causes.RepairingLog()
            elif each in not_storing:  # It could vote, but the next leader could not commit.
                found[each] = causes.NotStoring()
        return found

    def _why_no_leader(self, node_id: str) -> Cause | None:
        """Return why a voter that answers would not run the services reliably, or None."""
        if self.is_witness(node_id):
            return causes.OnlyVotes()
        if self._is_repairing(node_id):
            return causes.RepairingLog()
        # The role may pass to it in a failover, and an installation only delays its services.
        cause = self._health.lasting_cause(node_id)
        if isinstance(cause, causes.FailedRecently):  # It would take over, and needs no repair.
            cause = None
        if not cause and not self._health.is_examined(node_id):
            return causes.ChecksRunning()
        return cause

    def _is_repairing(self, node_id: str) -> bool:
        raft = self._raft
        if raft.leader:
            return node_id in raft.leader.repairs.repairing
        return node_id == raft.node_id and raft.hard_state.repair is not None

    def _why_no_majority(self, node_id: str, working: frozenset[str]) -> Cause | None:
        """Return why the voter could not be elected without the leader, or None."""
        electors = self._electors(node_id, working)
        if len(electors) >= self._quorum:
            return None
        cut_off = tuple(sorted(working - electors))
        return causes.TooFewVotes(self._raft.leader_id or "", len(electors), self._quorum, cut_off)

    def _electors(self, node_id: str, working: frozenset[str]) -> set[str]:
        return {each for each in working if self._are_connected(each, node_id)}

    def _are_connected(self, one: str, other: str) -> bool:
        """Return True unless either member reports that it cannot reach the other."""
        reports = ((self._health.report_of(one), other), (self._health.report_of(other), one))
        return not any(report and peer in report.unreached for report, peer in reports)
