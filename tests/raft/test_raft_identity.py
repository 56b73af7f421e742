"""A node id that returns with an empty log."""

from random import Random

from attrs import evolve

from nefia.raft.configuration import Configuration, Member
from nefia.raft.core import Raft
from nefia.raft.entries import Entry, HardState
from nefia.raft.log import Log
from nefia.raft.messages import AppendEntries, AppendReply, PreVoteReply
from nefia.raft.timing import Options
from tests.raft.raft_cluster import Cluster, members


def test_a_readded_member_starts_with_match_index_zero() -> None:
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    leader.propose(cluster.now, [b"one", b"two"])
    cluster.deliver()
    assert leader.leader
    before = leader.leader.progress["c"].match_index
    cluster.cut("ab", "c")  # it is shut down, removed, wiped and added again
    full = leader.log.configuration
    leader.change(cluster.now, full.without("c"))
    cluster.deliver()
    newcomer = Member("c", "c:9700", voter=False, promote=True, instance="c.1")
    leader.change(cluster.now, leader.log.configuration.with_member(newcomer))
    cluster.deliver()
    assert before > 0
    assert leader.leader.progress["c"].match_index == 0


def test_a_wiped_node_is_not_the_voter_that_an_old_configuration_names() -> None:
    """While it replays the log, it passes configurations that list its previous instance."""
    alone = Configuration([Member("a", "a:9700", voter=True, instance="a.0")])
    wiped = Raft(node_id="a", instance="a.1", options=Options(), random=Random(1), now=0.0)
    wiped.step(
        0.0,
        AppendEntries(
            sender="b",
            recipient="a",
            term=5,
            prev_log_index=0,
            prev_log_term=0,
            entries=(Entry(1, 1, alone),),
            commit_index=1,
            round=1,
        ),
    )
    write = wiped.take().write
    assert write
    wiped.persisted(0.0, write.sequence)
    wiped.tick(100.0)
    assert not wiped.leader
    assert wiped.term == 5


def test_refusals_of_acknowledged_entries_cause_no_message_storm() -> None:
    cluster = Cluster(members("ab"))
    leader = cluster.elect("a")
    assert leader.leader
    acknowledged = leader.leader.progress["b"].match_index
    assert acknowledged > 0
    refusal = AppendReply(
        sender="b",
        recipient="a",
        term=leader.term,
        round=1,
        success=False,
        prev_log_index=acknowledged,
    )
    cluster.perform("a")
    leader.unreachable(cluster.now, "b")
    leader.propose(cluster.now, [b"one"])
    cluster.collect("a")
    for _ in range(5):
        leader.step(cluster.now, evolve(refusal))
        assert not [m for m in cluster.collect("a") if isinstance(m, AppendEntries)]


def test_an_old_removal_does_not_affect_a_readded_node_with_a_compacted_log() -> None:
    """The simulator found this (seed 100173, 120 s)."""
    before, again = members("b"), members("ab")
    entries = [Entry(1, 1, before), Entry(2, 3, again), Entry(3, 3), Entry(4, 3)]
    log = Log(last_index=0)
    log.append(entries)
    log.compact(3)
    raft = Raft(
        node_id="a",
        options=Options(),
        random=Random(1),
        now=0.0,
        hard_state=HardState(3),
        log=log,
        applied_index=3,
    )
    told = PreVoteReply(
        sender="b", recipient="a", term=3, round=1, granted=False, removed_by=1, removed_by_term=2
    )
    raft.step(0.0, told)
    assert not raft.removed
    raft.step(0.0, evolve(told, removed_by=9, removed_by_term=3))
    assert raft.removed
