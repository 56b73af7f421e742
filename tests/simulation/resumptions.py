"""Checks that a leader which resumes its term after a lapse continues where it stopped."""

from collections.abc import Mapping

from attrs import frozen

from nefia.raft.core import Raft
from nefia.raft.leader import Leader
from nefia.raft.quorum import majority
from tests.simulation.violation import require


@frozen
class Leadership:
    """A leader's state after its latest input."""

    leader: Leader
    term: int
    log_end: tuple[int, int]


def check_resumption(raft: Raft, before: Leadership, heard_at: Mapping[str, float]) -> None:
    """`heard_at` says when the node last received a message from each peer, on its own clock."""
    assert raft.leader
    old, new, resumes = before.leader, raft.leader, f"{raft.node_id} resumes term {raft.term}"
    require(new.rounds.latest > old.rounds.latest, f"{resumes} with a round that it has used")
    require(new.predecessors_end_at >= old.predecessors_end_at, f"{resumes} with a shorter wait")
    index, term = before.log_end
    require(raft.log.term_at(index) == term, f"{resumes} without its entry {index}")
    since, voters = raft.now - raft.options.leader_lease, raft.log.configuration.voters
    heard = voters & {raft.node_id, *(peer for peer, at in heard_at.items() if at >= since)}
    require(len(heard) >= majority(voters), f"{resumes}, but hears only {sorted(heard)}")
