"""Checks that no two nodes are ever allowed to run the services at once.

A tenure begins when the leader may start services: its no-op is committed, the tenures that its
voters know of are over, and its lease runs. It ends one stop budget after the last lease. That
holds for a dead or frozen process too, since its guard then stops the services. A leader
that resumes its term prolongs its tenure at once, because it renews what its guard has kept.

An overlap needs several faults at just the right times. So the steps of the argument in
`nefia.raft.timing` are checked as well, since any one fault can break those: a node stores a tenure
before it sustains it, its votes state all that it has sustained, and a leader's wait covers every
earlier tenure.
"""

from collections import defaultdict

from attrs import define

from nefia.raft.core import Raft
from nefia.raft.entries import HardState
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    InstallSnapshotReply,
    Message,
    VoteReply,
)
from nefia.raft.timing import left_ms
from tests.simulation.violation import Violation, require
lazy from tests.simulation.core_node import SimulatedNode


@define
class _Tenure:
    """One tenure, in real time."""

    node_id: str
    term: int
    begin: float
    end: float


class Tenures:
    """The tenures of one simulation. One may begin only after those of all other nodes have
    ended.
    """

    def __init__(self) -> None:
        self.begun = 0
        self._current: dict[str, _Tenure] = {}

    def observe(self, node: SimulatedNode, raft: Raft, now: float) -> None:
        """Call this after each input of a leader."""
        leader = raft.leader
        assert leader
        if node.local(now) >= raft.lease_end:
            return
        if (due := self.end_before(raft.term)) > max(now, node.real(leader.predecessors_end_at)):
            raise Violation(f"{node.id} does not wait for a tenure that lasts to {due:.4f}")
        end = node.real(raft.lease_end + raft.options.stop_budget)
        mine = self._current.get(node.id)
        if mine is not None and mine.term == raft.term:
            mine.end = max(mine.end, end)
        elif raft.commit_index < leader.term_start or node.local(now) < leader.predecessors_end_at:
            return
        else:
            mine = self._current[node.id] = _Tenure(node.id, raft.term, now, end)
            self.begun += 1
        for other in self._current.values():
            if other.node_id != node.id and other.end > mine.begin:
                raise Violation(
                    f"{mine.node_id} may run services in term {mine.term} from {mine.begin:.4f} "
                    f"to {mine.end:.4f}, {other.node_id} in term {other.term} from "
                    f"{other.begin:.4f} to {other.end:.4f}"
                )

    def end_before(self, term: int) -> float:
        """Return when the tenures of all earlier terms end."""
        return max((each.end for each in self._current.values() if each.term < term), default=0.0)


class Promises:
    """A node that answers a round promises to make later leaders wait for that round's tenure,
    and for the earlier ones that the round's leader is still waiting for.
    """

    def __init__(self, tenures: Tenures) -> None:
        self._tenures = tenures
        self._rounds: dict[tuple[int, int], tuple[int, float]] = {}
        """Maps (term, round) to the leader's `tenure_ms`, and the real time to wait for."""
        self._promised: defaultdict[str, dict[int, float]] = defaultdict(dict)
        """For each instance and term, the end of the newest round's tenure that it has answered."""
        self._cleared_in: defaultdict[str, int] = defaultdict(int)
        """The newest term whose leader has told an instance that all earlier tenures are over."""

    def forgot(self, node: SimulatedNode) -> None:
        self._promised.pop(node.instance, None)

    def receiving(self, node: SimulatedNode, message: Message) -> None:
        if type(message) is AppendEntries and message.clear:
            self._clear(node, message.term)

    def _clear(self, node: SimulatedNode, term: int) -> None:
        self._cleared_in[node.instance] = max(self._cleared_in[node.instance], term)

    def leads(self, node: SimulatedNode, raft: Raft) -> None:
        assert raft.leader
        if raft.now >= raft.leader.predecessors_end_at:
            self._clear(node, raft.term)

    def sending(self, node: SimulatedNode, raft: Raft, message: Message, now: float) -> None:
        match message:
            case Heartbeat(round=0):
                pass  # A lapse's question sustains nothing, even if it leaves after the resumption.
            case AppendEntries() | InstallSnapshot() | Heartbeat():
                self._passes_on_its_wait(node, raft, message)
                if (message.term, message.round) not in self._rounds:
                    own_end = now + raft.options.heartbeat_timeout / node.rate
                    end = max(own_end, self._tenures.end_before(message.term))
                    self._rounds[message.term, message.round] = raft.options.tenure_ms, end
                    is_kept = now + left_ms(node.disk.hard_state.tenure_ms, 0) / 1000 >= end
                    require(is_kept, f"{node.id} leads before it has stored its wait")
            case AppendReply() | InstallSnapshotReply() | HeartbeatReply() if message.round:
                self._sustains(node, message.term, message.round, now)
            case VoteReply(granted=True):
                self._votes(node, message, now)

    @staticmethod
    def _passes_on_its_wait(
        node: SimulatedNode, raft: Raft, message: AppendEntries | InstallSnapshot | Heartbeat
    ) -> None:
        """The leader cannot know whether anybody still runs the services that it waits for."""
        if raft.leader and raft.term == message.term:
            wait_ms = int((raft.leader.predecessors_end_at - raft.now) * 1000)
            stored_ms, kind = node.disk.hard_state.tenure_ms, type(message).__name__
            require(left_ms(message.tenure_ms, 0) >= wait_ms, f"{node.id}'s {kind} omits its wait")
            require(left_ms(stored_ms, 0) >= wait_ms, f"{node.id} has not stored its wait")

    @staticmethod
    def heard(raft: Raft, message: Message, before: HardState) -> None:
        if not raft.leader and raft.hard_state.tenure_ms < before.tenure_ms:
            is_over = type(message) is AppendEntries and message.clear
            require(is_over, f"{raft.node_id} forgets a tenure that may not be over")

    def _sustains(self, node: SimulatedNode, term: int, round_: int, now: float) -> None:
        tenure_ms, end = self._rounds[term, round_]
        stored_ms = node.disk.hard_state.tenure_ms
        is_stored = stored_ms >= tenure_ms and now + left_ms(stored_ms, 0) / 1000 >= end
        require(is_stored, f"{node.id} sustains a lease before it has stored the tenure")
        promised = self._promised[node.instance]
        promised[term] = max(promised.get(term, end), end)

    def _votes(self, node: SimulatedNode, vote: VoteReply, now: float) -> None:
        stated = now + vote.tenure_left_ms / 1000 / node.world.nodes[vote.recipient].rate
        for term, end in self._promised[node.instance].items():
            if self._cleared_in[node.instance] <= term < vote.term and stated < end:
                raise Violation(
                    f"{node.id} has sustained a tenure of term {term} to {end:.4f}, but its vote "
                    f"makes {vote.recipient} wait only to {stated:.4f}"
                )
