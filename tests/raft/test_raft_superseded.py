"""A leader that learns of a later term which it did not ask for."""

import math

import pytest

from nefia.raft.effects import Superseded
from nefia.raft.messages import AppendReply
from nefia.raft.timing import MAX_EPOCHS_AHEAD, first_of_next_epoch
from nefia.raft.validation import MAX_NUMBER
from tests.raft.raft_cluster import Cluster, members


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster(members("abc"))
    assert made.elect("a").leader
    return made


def superseded(cluster: Cluster) -> list[Superseded]:
    cluster.perform("a")
    return [each for each in cluster.notices["a"] if isinstance(each, Superseded)]


def test_a_refusal_of_a_later_term_supersedes_the_leader_once(cluster: Cluster) -> None:
    raft, term = cluster["a"], cluster["a"].term + 1
    for later in (term, term + 1):
        refusal = AppendReply(sender="b", recipient="a", term=later, round=0, success=False)
        raft.step(cluster.now, refusal)
    assert superseded(cluster) == [Superseded("b", term)]


@pytest.mark.parametrize("seconds", [0.0, 0.6], ids=["with its lease", "after its lease"])
def test_a_members_later_term_supersedes_the_leader(cluster: Cluster, seconds: float) -> None:
    raft, term = cluster["a"], cluster["a"].term + 1
    cluster.now += seconds
    raft.learn_term(cluster.now, "b", term)
    assert (raft.term, raft.lease_end) == (term, -math.inf)
    assert superseded(cluster) == [Superseded("b", term)]


@pytest.mark.parametrize(
    ("sender", "ahead"),
    [("b", 0), ("x", 1), ("b", (MAX_EPOCHS_AHEAD + 1) * first_of_next_epoch(0))],
    ids=["the same term", "no member", "an impossible term"],
)
def test_other_terms_leave_the_leader_alone(cluster: Cluster, sender: str, ahead: int) -> None:
    raft = cluster["a"]
    raft.learn_term(cluster.now, sender, raft.term + ahead)
    assert raft.lease_end > cluster.now


@pytest.mark.parametrize("how", ["transfer", "resignation", "epoch"])
def test_an_election_that_the_leader_asked_for_is_no_surprise(cluster: Cluster, how: str) -> None:
    raft, term = cluster["a"], cluster["a"].term
    if how == "transfer":
        raft.transfer(cluster.now, "b")
    elif how == "resignation":
        raft.resign(cluster.now, "it is tired")
    else:
        raft.begin_epoch(cluster.now, first_of_next_epoch(term))
    cluster.perform("a")
    cluster.deliver()
    assert raft.term > term
    assert superseded(cluster) == []


def test_answers_from_before_a_pause_add_nothing_to_the_time_after_it(cluster: Cluster) -> None:
    """The lease counts from the heartbeat, so it never ends later than a lease after the pause."""
    raft = cluster["a"]
    cluster.now = paused_at = raft.deadline
    raft.tick(paused_at)
    for heartbeat in cluster.collect("a"):
        cluster[heartbeat.recipient].step(paused_at, heartbeat)
    [first], [second] = cluster.collect("b"), cluster.collect("c")
    raft.step(paused_at + 0.3, first)
    assert raft.lease_end == paused_at + raft.options.leader_lease
    raft.learn_term(paused_at + 0.3, "b", raft.term + 1)
    raft.step(paused_at + 0.3, second)
    assert raft.lease_end == -math.inf


def test_its_votes_count_its_tenure_from_when_it_was_superseded(cluster: Cluster) -> None:
    raft = cluster["a"]
    cluster.now += 0.3
    raft.learn_term(cluster.now, "b", raft.term + 1)
    assert raft.contact_at == cluster.now


def test_a_follower_stays_with_its_leader(cluster: Cluster) -> None:
    raft = cluster["b"]
    raft.learn_term(cluster.now, "c", raft.term + 1)
    assert raft.leader_id == "a"


def test_a_term_that_cannot_be_stored_is_ignored() -> None:
    cluster = Cluster(members("abc"), terms=dict.fromkeys("abc", MAX_NUMBER - 1))
    raft = cluster.elect("a")
    raft.learn_term(cluster.now, "b", MAX_NUMBER + 1)
    assert raft.leader
