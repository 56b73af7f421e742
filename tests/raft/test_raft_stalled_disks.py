"""A stalled disk costs the leader its place only if other voters would do better."""

from __future__ import annotations

import pytest

from nefia.raft.core import Raft
from nefia.raft.leader_preference import Ability, Eligibility
from nefia.raft.messages import Heartbeat, HeartbeatReply
from nefia.raft.progress import Mode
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


def test_followers_that_stall_just_after_the_leader_are_found_out() -> None:
    cluster, raft = stall("a")
    cluster.pass_time(0.5)
    cluster.slow_disks |= {"b", "c"}
    cluster.pass_time(10.0)
    assert raft.leader


@pytest.mark.parametrize(("later_seconds", "stays"), [(0.8, True), (1.3, False)])
def test_the_leader_s_disk_may_come_back_a_little_later(later_seconds: float, stays: bool) -> None:
    cluster, raft = stall("abc")
    cluster.pass_time(5.0)
    recover(cluster, "bc")
    cluster.pass_time(later_seconds)
    recover(cluster, "a")
    cluster.pass_time(3.0)
    assert bool(raft.leader) is stays
    assert len(cluster.leaders()) == 1


@pytest.mark.parametrize("ability", [Ability.WITNESS, Ability.DRAINED, Ability.UNFIT])
def test_it_stays_if_no_other_server_is_eligible(ability: Ability) -> None:
    cluster, raft = stall("a")
    raft.eligibility = {"b": Eligibility(ability), "c": Eligibility(Ability.WITNESS)}
    last_index = raft.log.last_index
    cluster.pass_time(10.0)
    assert raft.leader
    assert raft.log.last_index == last_index, "it has no reason to test their disks"


@pytest.mark.parametrize("needs", [{"fetching": True}, {"mode": Mode.SNAPSHOT}])
@pytest.mark.parametrize(("stalled", "stays"), [("a", False), ("ab", True)])
def test_a_voter_that_waits_for_the_stalled_disk_does_not_keep_the_leader(needs, stalled, stays):
    cluster = Cluster(members("abc"))
    raft = cluster.elect("a")
    cluster.pass_time(2.0)
    for name, value in needs.items():
        setattr(raft.leader.progress["c"], name, value)
    cluster.slow_disks |= set(stalled)
    raft.propose(cluster.now, [b"x"])
    cluster.pass_time(10.0)
    assert bool(raft.leader) is stays
    assert cluster.commands("c") == ([] if stays else [b"x"])


def test_it_resigns_if_every_write_is_that_slow() -> None:
    cluster, raft = stall("a")
    cluster.pass_time(1.5)
    cluster.finish_write("a")
    cluster.pass_time(1.2)
    assert not raft.leader


def test_the_test_of_the_disks_ends_with_the_stall() -> None:
    cluster, raft = stall("a")
    cluster.pass_time(1.5)
    recover(cluster, "a")
    cluster.pass_time(1.5)
    last_index = raft.log.last_index
    cluster.pass_time(5.0)
    assert raft.leader
    assert raft.log.last_index == last_index


def test_a_stalled_follower_is_no_successor() -> None:
    cluster, raft = stall("bc")
    cluster.pass_time(1.5)
    recover(cluster, "c")
    raft.eligibility = {"b": Eligibility(priority=90)}
    raft.commit_index = raft.applied_index = raft.leader.progress["b"].match_index
    assert raft.transfer(cluster.now, None) == "c"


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
