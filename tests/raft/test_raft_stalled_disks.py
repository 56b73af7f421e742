"""A voter whose disk has stalled sustains the lease, but acknowledges nothing."""

import pytest

from nefia.raft.core import Raft
from nefia.raft.leader_preference import Eligibility
from nefia.raft.messages import Heartbeat, HeartbeatReply
from tests.raft.raft_cluster import Cluster, members


def stall(names: str, voters: str = "abc") -> tuple[Cluster, Raft]:
    cluster = Cluster(members(voters))
    leader = cluster.elect("a")
    cluster.pass_time(2.0)
    cluster.slow_disks |= set(names)
    leader.propose(cluster.now, [b"x"])
    cluster.deliver()
    return cluster, leader


def recover(cluster: Cluster, names: str) -> None:
    cluster.slow_disks -= set(names)
    for name in names:
        if name in cluster.writes:
            cluster.finish_write(name)
    cluster.deliver()


@pytest.mark.parametrize(
    ("stalled", "voters"),
    [("bc", "abc"), ("abc", "abc"), ("ab", "abc"), ("a", "a"), ("ab", "ab"), ("abc", "abcde")],
)
def test_the_lease_lasts_while_nobody_could_commit(stalled: str, voters: str) -> None:
    cluster, raft = stall(stalled, voters)
    leader = raft.leader
    cluster.pass_time(10.0)
    assert raft.leader is leader
    assert raft.lease_end > cluster.now
    assert leader.stalled_voters == set(stalled)
    assert cluster.commands("a") == [], "a stalled follower acknowledges nothing"
    recover(cluster, stalled)
    cluster.pass_time(3.0)
    assert raft.leader is leader
    assert not leader.stalled_voters
    assert cluster.commands("a") == [b"x"]


def test_a_stalled_follower_is_no_successor() -> None:
    cluster, raft = stall("bc")
    cluster.pass_time(1.5)
    recover(cluster, "c")
    raft.eligibility = {"b": Eligibility(priority=90)}
    raft.commit_index = raft.applied_index = raft.leader.progress["b"].match_index
    assert raft.leader.best_follower() == "c"


@pytest.mark.parametrize(("later_term", "tenure_ms"), [(1, 1000), (0, 5000)])
def test_a_stalled_follower_answers_only_for_a_term_and_tenure_that_it_has_stored(
    later_term: int, tenure_ms: int
) -> None:
    cluster, raft = stall("b")
    cluster.pass_time(1.5)
    term = raft.term + later_term
    beat = Heartbeat(sender="a", recipient="b", term=term, round=99, tenure_ms=tenure_ms)
    cluster["b"].step(cluster.now, beat)
    assert not [m for m in cluster.collect("b") if isinstance(m, HeartbeatReply)]


def test_a_stalled_voter_grants_no_pre_vote() -> None:
    """Its promise would make a second candidate, who splits the vote of the others."""
    cluster, _ = stall("c")
    cluster.crash("a")
    cluster.pass_time(3.0)
    assert cluster["b"].election.tally == ("pre-vote", {"b": True, "c": False})
    recover(cluster, "c")
    cluster.pass_time(1.2)
    assert cluster.leaders()
