"""Checks that no two nodes are ever allowed to run the services at once.

A tenure begins when the leader may start services: its no-op is committed, the tenures that its
voters know of are over, and its lease runs. It ends one stop budget after the last lease. That
holds for a dead or frozen process too, since its guard then stops the services. A leader
that resumes its term prolongs its tenure at once, because it renews what its guard has kept.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from attrs import define

from nefia.raft.core import Raft

if TYPE_CHECKING:
    from tests.simulation.core_node import SimulatedNode


@define
class _Tenure:
    """One tenure, in real time."""

    node_id: str
    term: int
    begin: float
    end: float


class Overlap(Exception):
    """Two nodes might have run the services at once."""


class Tenures:
    """The tenures of one simulation. One may begin only after those of all other nodes have
    ended.
    """

    def __init__(self) -> None:
        self.begun = 0
        self._current: dict[str, _Tenure] = {}

    def observe(self, node: SimulatedNode, raft: Raft, now: float) -> None:
        """Call this after each input of a leader. Raises Overlap."""
        leader = raft.leader
        assert leader
        if node.local(now) >= raft.lease_end:
            return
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
                raise Overlap(
                    f"{mine.node_id} may run services in term {mine.term} from {mine.begin:.4f} "
                    f"to {mine.end:.4f}, {other.node_id} in term {other.term} from "
                    f"{other.begin:.4f} to {other.end:.4f}"
                )
