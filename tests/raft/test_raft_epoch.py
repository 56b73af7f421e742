"""A leader moves to the first term of a new epoch (`raft.timing`)."""

import math

import pytest

from nefia.base.errors import NotLeader
from nefia.raft.effects import Role
from nefia.raft.repair import SUSPICION_TIMEOUTS
from nefia.raft.timing import (
    EPOCH_SHIFT,
    MAX_EPOCHS_AHEAD,
    epoch_of,
    first_of_epoch,
    first_of_next_epoch,
)
from tests.raft.raft_cluster import Cluster, members

FIRST = 1 << EPOCH_SHIFT


def test_numbers_of_epochs() -> None:
    assert first_of_next_epoch(1, 7) == FIRST
    assert first_of_next_epoch(3, FIRST + 5) == 2 * FIRST
    assert epoch_of(FIRST - 1) == 0
    assert epoch_of(FIRST) == 1
    assert first_of_epoch(FIRST + 9) == FIRST


def test_the_others_follow_it_into_the_new_epoch() -> None:
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    leader.propose(cluster.now, [b"x"])
    cluster.deliver()
    commit_index = leader.commit_index
    leader.begin_epoch(cluster.now, FIRST)
    assert leader.lease_end == -math.inf
    cluster.deliver()
    assert leader.role is Role.LEADER
    assert {cluster[name].term for name in "abc"} == {FIRST}
    assert leader.commit_index > commit_index
    cluster.pass_time(0.5)
    assert {cluster[name].leader_id for name in "abc"} == {"a"}


def test_without_a_majority_it_does_not_lead() -> None:
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    cluster.cut("a", "bc")
    leader.begin_epoch(cluster.now, FIRST)
    cluster.pass_time(0.3)
    assert leader.leader is None


def test_a_single_node_begins_an_epoch() -> None:
    cluster = Cluster(members("a"))
    leader = cluster.elect("a")
    leader.begin_epoch(cluster.now, FIRST)
    cluster.deliver()
    assert leader.leader is not None
    assert leader.term == FIRST


def test_only_a_leader_may_begin_an_epoch() -> None:
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    with pytest.raises(NotLeader):
        cluster["b"].begin_epoch(cluster.now, FIRST)


@pytest.mark.parametrize("down", [True, False])
def test_a_node_that_missed_many_epochs_rejoins(*, down: bool) -> None:
    """It treats the others' term as forged until it has been without a leader for a long time."""
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    cluster.pass_time(0.2)
    cluster.cut("c", "ab")
    if down:
        cluster.crash("c")
    for epoch in range(1, MAX_EPOCHS_AHEAD + 2):
        leader.begin_epoch(cluster.now, epoch << EPOCH_SHIFT)
        cluster.deliver()
        leader.propose(cluster.now, [b"%d" % epoch])
        cluster.deliver()
    if down:
        cluster.start("c")
    cluster.dropped.clear()
    cluster.pass_time(1.0)
    assert cluster["c"].term < leader.term
    assert cluster.refused
    cluster.pass_time(2 * SUSPICION_TIMEOUTS)
    assert cluster["c"].leader_id == "a"
    assert cluster["c"].commit_index == leader.commit_index
    assert cluster.leaders() == ["a"], "and nobody was disturbed"
    assert leader.term == (MAX_EPOCHS_AHEAD + 1) << EPOCH_SHIFT
    assert cluster["c"].hard_state.repair is None
