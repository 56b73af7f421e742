"""How long a new leader must wait before it runs services, as derived from its votes."""

from random import Random

import pytest
from attrs import evolve

from nefia.raft.core import Raft
from nefia.raft.effects import Role
from nefia.raft.entries import HardState
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    InstallSnapshot,
    PreVote,
    PreVoteReply,
    RequestVote,
    VoteReply,
)
from nefia.raft.timing import CLOCK_MARGIN, MAX_TENURE_MS, Options, left_ms, tenure_covering
from tests.raft.disk import Disk
from tests.raft.raft_cluster import Cluster, members, snapshot_at

TENURE = Options().leader_lease + Options().stop_budget
LONGEST = TENURE * (1 + CLOCK_MARGIN)
MILLISECOND = 0.001
"""The remaining time is rounded up to whole milliseconds."""


def test_the_remaining_time_is_never_negative() -> None:
    assert left_ms(1000, 0.0) == 1021
    assert left_ms(1000, 0.5) == 521
    assert left_ms(1000, 1.0205) == 1
    assert left_ms(1000, 2.0) == 0
    assert left_ms(0, 0.0) == 0


@pytest.mark.parametrize("old", [0.99, 1.01])
@pytest.mark.parametrize("voter", [0.99, 1.01])
@pytest.mark.parametrize("new", [0.99, 1.01])
@pytest.mark.parametrize("quiet_seconds", [0.0, 0.3, 0.7])
def test_the_margin_covers_clocks_of_different_rates(
    old: float, voter: float, new: float, quiet_seconds: float
) -> None:
    """In real time, the wait covers the old leader's tenure as measured by that leader's clock."""
    ends = TENURE / old
    waited = left_ms(round(TENURE * 1000), quiet_seconds * voter) / 1000 / new
    assert quiet_seconds + waited >= ends


def test_a_new_leader_waits_for_the_tenure_of_the_last() -> None:
    """No time passes between the two leaders, because leadership was transferred."""
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    cluster.pass_time(0.3)
    assert cluster["b"].hard_state.tenure_ms == 1000
    heard_at = cluster["b"].contact_at
    leader.transfer(cluster.now, "b")
    cluster.deliver()
    new = cluster["b"].leader
    assert new
    assert heard_at + LONGEST <= new.predecessors_end_at <= cluster.now + LONGEST + MILLISECOND


def campaigning(cluster: Cluster, node_id: str, *supporters: str) -> Raft:
    """Return a candidate that has only its own vote so far."""
    raft = cluster[node_id]
    cluster.cut(node_id, cluster.nodes)
    cluster.now = raft.election.due
    cluster.tick(node_id)
    question = cluster.said(node_id, PreVote)[-1]
    for supporter in supporters:
        answer = PreVoteReply(
            sender=supporter,
            recipient=node_id,
            term=raft.term,
            round=question.round,
            granted=True,
        )
        raft.step(cluster.now, answer)
    cluster.perform(node_id)
    assert raft.role is Role.CANDIDATE
    return raft


def test_the_latest_end_that_a_vote_reports_decides() -> None:
    cluster = Cluster(members("abcde"))
    raft = campaigning(cluster, "a", "b", "c")
    for voter, left in (("b", 700), ("c", 300)):
        raft.step(
            cluster.now,
            VoteReply(
                sender=voter, recipient="a", term=raft.term, granted=True, tenure_left_ms=left
            ),
        )
    assert raft.leader
    assert raft.leader.predecessors_end_at == cluster.now + 0.7


def test_its_own_vote_counts_too() -> None:
    cluster = Cluster(members("abc"))
    cluster.elect("b")
    cluster["a"].contact_at = cluster["a"].election.due - 0.1
    raft = campaigning(cluster, "a", "c")
    raft.step(
        cluster.now,
        VoteReply(sender="c", recipient="a", term=raft.term, granted=True, tenure_left_ms=0),
    )
    assert raft.leader
    assert raft.leader.predecessors_end_at == pytest.approx(
        cluster.now + LONGEST - 0.1, abs=MILLISECOND
    )


def test_a_voter_that_was_restarted_counts_from_its_start() -> None:
    raft = Raft(
        node_id="a",
        instance="a.0",
        options=Options(),
        random=Random("a"),
        now=50.0,
        hard_state=HardState(3, None, 1000),
        log=Cluster(members("ab"))["a"].log,
    )
    raft.step(
        50.4,
        RequestVote(sender="b", recipient="a", term=4, last_log_index=9, last_log_term=3),
    )
    write = raft.take().write
    assert write
    assert write.hard_state == HardState(4, "b", 1000)
    raft.persisted(50.4, write.sequence)
    (reply,) = raft.take().send
    assert reply == VoteReply(
        sender="a", recipient="b", term=4, granted=True, tenure_left_ms=left_ms(1000, 50.4 - 50.0)
    )


def test_a_former_leader_counts_from_when_it_stepped_down() -> None:
    cluster = Cluster(members("abc"))
    old = cluster.elect("a")
    cluster.cut("a", "bc")
    cluster.pass_time(0.6)
    assert old.leader is None
    assert old.contact_at == pytest.approx(cluster.now, abs=0.2)
    assert old.contact_at > old.heard_at


@pytest.mark.parametrize("clear", [False, True])
def test_a_longer_tenure_is_durable_before_it_is_answered(clear: bool) -> None:
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    follower = cluster["b"]
    (heartbeat,) = [m for m in cluster.said("a", AppendEntries) if m.recipient == "b"][-1:]
    cluster.slow_disks = {"b"}
    follower.step(cluster.now, evolve(heartbeat, entries=(), tenure_ms=5000, clear=clear))
    assert not [m for m in cluster.collect("b") if isinstance(m, AppendReply)]
    assert cluster.writes["b"].hard_state == evolve(follower.hard_state, tenure_ms=5000)
    cluster.finish_write("b")
    assert [m for m in cluster.queue if isinstance(m, AppendReply)]


def test_a_shorter_tenure_changes_nothing_until_those_before_it_are_over() -> None:
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    (heartbeat,) = [m for m in cluster.said("a", AppendEntries) if m.recipient == "b"][-1:]
    shorter = evolve(heartbeat, entries=(), tenure_ms=400, clear=False)
    cluster["b"].step(cluster.now, shorter)
    assert cluster["b"].hard_state.tenure_ms == 1000
    assert cluster.perform("b").write is None
    cluster["b"].step(cluster.now, evolve(shorter, clear=True))
    assert cluster["b"].hard_state.tenure_ms == 400


def test_the_longest_tenure_is_forgotten_once_it_is_over() -> None:
    """A cluster that once ran with long timeouts does not keep waiting that long."""
    cluster = Cluster(members("abc"))
    for raft in cluster.nodes.values():
        raft.update_hard_state(tenure_ms=10_000)
    leader = cluster.elect("a")
    cluster.pass_time(8.0)
    assert {raft.hard_state.tenure_ms for raft in cluster.nodes.values()} == {10_000}
    cluster.pass_time(2.0)
    assert leader.leader
    assert {raft.hard_state.tenure_ms for raft in cluster.nodes.values()} == {1000}


def test_a_leader_counts_its_own_tenure_too() -> None:
    """If it votes after a restart, it must report its own tenure as well as those of others."""
    cluster = Cluster(members("abc"), options=Options(heartbeat_timeout=3.0, election_timeout=3.0))
    assert cluster.elect("a").hard_state.tenure_ms == 3000


def test_forgetting_a_tenure_holds_back_no_answer() -> None:
    cluster = Cluster(members("abc"))
    for raft in cluster.nodes.values():
        raft.update_hard_state(tenure_ms=3000)
    cluster.deliver()
    leader = cluster.elect("a").leader
    cluster.slow_disks = set("abc")
    cluster.pass_time(5.0)
    assert [cluster.writes[it].hard_state.tenure_ms for it in "abc"] == [1000] * 3
    assert cluster["a"].leader is leader


@pytest.mark.parametrize("tenure_ms", [1, 150, 999, 1000, 30_000, MAX_TENURE_MS])
@pytest.mark.parametrize("now", [0.0, 0.1, 31_536_000.7])
def test_a_wait_neither_grows_nor_shrinks_when_it_is_passed_on(tenure_ms: int, now: float) -> None:
    ends_at = now + left_ms(tenure_ms, 0) / 1000
    assert tenure_covering(ends_at - now) == tenure_ms


def waiting_for_a_long_tenure(heir: str) -> tuple[Cluster, float]:
    """`a` has led with the longest timeout, unheard by `c`, and is cut off. `heir` leads now.

    Returns the cluster, and the time until which the services of `a` may run.
    """
    cluster = Cluster(members("abc"))
    cluster.elect("b")
    seconds = MAX_TENURE_MS / 1000
    wide = cluster["a"].options = Options(heartbeat_timeout=seconds, election_timeout=seconds)
    cluster.crash("c")
    cluster["b"].transfer(cluster.now, "a")
    cluster.deliver()
    cluster.pass_time(2.0)
    ends_at = cluster["a"].lease_end + wide.stop_budget
    cluster.cut("a", "bcd")
    cluster.disks["c"].entries[:] = cluster.disks["b"].entries  # as after a check of its tail
    cluster.disks["c"].hard_state = HardState(cluster["b"].term, None, 1000)
    cluster.start("c")
    cluster.sent.clear()
    assert cluster.elect(heir).leader
    return cluster, ends_at


@pytest.mark.parametrize(
    ("heir", "changes"), [("b", ["bc", "bcd"]), ("c", ["bc", "bcd"]), ("c", ["bc", "c"])]
)
def test_no_membership_change_loses_a_tenure(heir: str, changes: list[str]) -> None:
    cluster, ends_at = waiting_for_a_long_tenure(heir)
    cluster.add("d", Disk())
    for voters in changes:
        cluster[heir].change(cluster.now, members(voters))
        cluster.deliver()
        cluster.pass_time(0.3)
    cluster.crash("b")
    cluster.crash("c")
    cluster.start("c")
    cluster.pass_time(2.0)
    (successor,) = cluster.leaders()
    assert cluster[successor].leader.predecessors_end_at >= ends_at
    assert not cluster.refused


@pytest.mark.parametrize("kind", [AppendEntries, Heartbeat, InstallSnapshot])
def test_each_message_of_a_waiting_leader_carries_its_wait(kind: type) -> None:
    cluster, ends_at = waiting_for_a_long_tenure("c")
    raft = cluster["c"]
    raft.compact(cluster.now, raft.commit_index)
    cluster.pass_time(1.0)
    raft.connected(cluster.now, "a")
    raft.snapshot_sent(cluster.now, "a", snapshot_at(raft, raft.commit_index))
    cluster.perform("c")
    announced = cluster.said("c", kind)[-1].tenure_ms
    assert ends_at - cluster.now <= announced / 1000 <= MAX_TENURE_MS / 1000
