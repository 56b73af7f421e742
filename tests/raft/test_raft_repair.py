"""A node with a corrupt log, and how the other members treat it (`raft.repair`)."""

import pytest

from nefia.base.errors import PeerUnreachable, WouldLoseQuorum
from nefia.raft.core import Raft
from nefia.raft.effects import RepairFinished, RepairStarted
from nefia.raft.entries import (
    Amnesia,
    Corruption,
    Entry,
    EntryId,
    Gap,
    HardState,
    RepairState,
    SnapshotMeta,
)
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    PreVote,
    PreVoteReply,
    RepairComplete,
    RepairReply,
    RequestVote,
    VoteReply,
)
from nefia.raft.repair import SUSPICION_TIMEOUTS, record_corruption
from nefia.raft.timing import EPOCH_SHIFT
from tests.raft.raft_cluster import Cluster, members

AMNESIA = Amnesia("the state files are gone")


def restarted(cluster: Cluster, node_id: str, keep: int, corruption: Corruption | None) -> Raft:
    """Restart the node with its log cut to `keep` entries and `corruption` recorded."""
    cluster.crash(node_id)
    disk = cluster.disks[node_id]
    del disk.entries[keep:]
    if isinstance(corruption, Amnesia):
        disk.hard_state = HardState()
    if corruption:
        last_term = disk.entries[-1].term if disk.entries else 0
        generation = 1 + len(cluster.sent)  # The generation differs each time.
        disk.hard_state = record_corruption(disk.hard_state, corruption, last_term, generation)
    cluster.start(node_id)
    cluster.committed[node_id].clear()
    return cluster[node_id]


def gap_behind(raft: Raft, keep: int) -> Gap:
    return Gap(keep + 1, end=raft.log.end, behind=raft.log.end)


def leading(cluster: Cluster, node_id: str, commands: int = 3) -> Raft:
    raft = cluster.elect(node_id)
    raft.propose(cluster.now, [b"%d" % i for i in range(commands)])
    cluster.deliver()
    return raft


# Recording a corruption.


def test_a_gap_records_the_last_position_and_keeps_term_and_vote() -> None:
    state = record_corruption(
        HardState(5, "b", 1000), Gap(3, EntryId(term=4, index=9), EntryId(term=4, index=7)), 2, 1
    )
    assert state == HardState(5, "b", 1000, RepairState(1, term=4, index=9))


def test_a_second_gap_does_not_lower_the_position() -> None:
    state = HardState(5, repair=RepairState(1, term=4, index=9))
    assert record_corruption(
        state, Gap(3, EntryId(term=3, index=11), EntryId(term=3, index=11)), 2, 2
    ).repair == RepairState(2, term=4, index=9)


def test_a_gap_does_not_end_amnesia() -> None:
    state = HardState(5, repair=RepairState(1))
    assert record_corruption(
        state, Gap(3, EntryId(term=4, index=9), EntryId(term=4, index=9)), 2, 2
    ).repair == RepairState(2)


def test_a_forgotten_term_is_no_older_than_the_log() -> None:
    assert record_corruption(HardState(1, "b"), AMNESIA, 4, 1) == HardState(
        4, None, repair=RepairState(1)
    )


# A gap.


def ask(raft: Raft, now: float, last_index: int, last_term: int) -> None:
    raft.step(
        now,
        RequestVote(
            sender="b",
            recipient=raft.node_id,
            term=raft.term + 1,
            last_log_index=last_index,
            last_log_term=last_term,
            transfer=True,
        ),
    )


@pytest.mark.parametrize(("last_index", "granted"), [(4, False), (5, True), (6, True)])
def test_with_a_gap_a_node_votes_by_its_former_last_entry(last_index: int, granted: bool) -> None:
    cluster = Cluster(members("abc"), logs={"a": (1, 1, 1, 1)})
    raft = restarted(cluster, "a", 2, gap_behind(cluster["a"], 2))
    ask(raft, cluster.now, last_index, 1)
    answers = [m for m in cluster.collect("a") if isinstance(m, VoteReply)]
    assert [answer.granted for answer in answers] == [granted]


def test_with_a_gap_a_node_does_not_stand_for_election() -> None:
    cluster = Cluster(members("abc"), logs=dict.fromkeys("abc", (1, 1, 1)))
    raft = restarted(cluster, "a", 2, gap_behind(cluster["a"], 2))
    cluster.now = raft.election.due + 1
    cluster.tick("a")
    assert not cluster.said("a", PreVote)


def test_with_a_gap_a_node_counts_for_the_lease_while_it_is_repaired() -> None:
    cluster = Cluster(members("abc"))
    raft = leading(cluster, "a")
    cluster.crash("c")
    restarted(cluster, "b", 2, gap_behind(cluster["b"], 2))
    cluster.slow_disks.add("b")
    cluster.pass_time(0.3)
    assert raft.leader.repairs.repairing == {"b"}
    assert raft.leader.repairs.leaves_majority({"a", "b"})


def test_a_leader_fills_the_gap_of_a_follower_that_was_caught_up() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    last = leader.log.last_index
    raft = restarted(cluster, "b", 2, gap_behind(cluster["b"], 2))
    cluster.pass_time(0.3)
    assert leader.leader, "nobody had to be elected for it"
    assert raft.log.last_index == last
    assert raft.hard_state.repair is None
    assert RepairFinished("b") in cluster.notices["b"]
    assert RepairStarted("b") in cluster.notices["a"]
    assert RepairFinished("b") in cluster.notices["a"]


def test_with_a_gap_a_node_forms_a_majority_with_one_that_has_the_entries() -> None:
    cluster = Cluster(members("abc"))
    leading(cluster, "a")
    cluster.cut("a", "bc")
    restarted(cluster, "b", 2, gap_behind(cluster["b"], 2))
    cluster.pass_time(3.0)
    assert cluster.leaders() == ["c"]
    cluster["c"].propose(cluster.now, [b"more"])
    cluster.pass_time(0.2)
    assert cluster.commands("b") == [b"0", b"1", b"2", b"more"]


def test_with_a_gap_a_node_lets_nobody_lead_without_the_entries() -> None:
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    cluster.cut("a", "c")
    cluster["a"].propose(cluster.now, [b"only a and b have it"])
    cluster.deliver()
    cluster.cut("a", "b")
    restarted(cluster, "b", 2, gap_behind(cluster["b"], 2))
    cluster.pass_time(3.0)
    assert cluster.leaders() == []
    cluster.dropped.clear()
    cluster.pass_time(3.0)
    assert cluster.commands("c") == [b"only a and b have it"]
    assert cluster["b"].hard_state.repair is None


# Amnesia.


def test_a_node_with_amnesia_neither_votes_nor_campaigns() -> None:
    cluster = Cluster(members("abc"), logs=dict.fromkeys("abc", (1, 1)))
    raft = restarted(cluster, "a", 2, AMNESIA)
    ask(raft, cluster.now, 9, raft.term)
    question = PreVote(
        sender="b", recipient="a", term=9, round=1, last_log_index=9, last_log_term=9
    )
    raft.step(cluster.now, question)
    cluster.now = raft.election.due + 1
    cluster.tick("a")
    assert not [m for m in cluster.sent if isinstance(m, VoteReply | PreVoteReply | PreVote)]


def test_a_new_entry_committed_without_the_node_completes_its_repair() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    cluster.pass_time(1.5)  # The tenures of earlier leaders are over.
    last = leader.log.last_index
    raft = restarted(cluster, "b", 0, AMNESIA)
    cluster.cut("c", "ab")
    cluster.pass_time(0.3)
    assert raft.log.last_index == leader.log.last_index == last + 1
    assert leader.commit_index == last, "the damaged node is no majority with the leader"
    assert raft.repair.has_amnesia
    cluster.dropped.clear()
    cluster.pass_time(0.6)
    assert leader.leader is not None
    assert raft.hard_state.repair is None
    assert leader.leader.repairs.counts("b")


def test_nobody_repairs_before_the_tenures_of_earlier_leaders_are_over() -> None:
    cluster = Cluster(members("abc"))
    leading(cluster, "a")
    cluster.cut("a", "bc")
    leader = leading(cluster, "b")
    new = leader.leader
    assert new
    new.predecessors_end_at = cluster.now + 0.5
    cluster.dropped.clear()
    raft = restarted(cluster, "c", 2, AMNESIA)
    cluster.pass_time(0.4)
    assert raft.repair.has_amnesia
    cluster.pass_time(0.4)
    assert not raft.repair.has_amnesia


def test_a_deposed_leader_repairs_nobody() -> None:
    """`c` acknowledged an entry to `b`. `a` lacks it, and does not know yet that `b` leads."""
    cluster = Cluster(members("abc"))
    old = leading(cluster, "a")
    cluster.cut("a", "bc")
    new = cluster["b"]
    new.peer_lost(cluster.now, "a")
    cluster["c"].peer_lost(cluster.now, "a")
    cluster.pass_time(0.2)
    assert new.leader
    new.propose(cluster.now, [b"acknowledged"])
    cluster.deliver()
    assert old.leader
    cluster.dropped.clear()
    cluster.cut("b", "ac")
    old.leader.predecessors_end_at = cluster.now
    raft = restarted(cluster, "c", 2, AMNESIA)
    while "a" in cluster.leaders():
        cluster.pass_time(0.02)
        assert raft.repair.has_amnesia
    assert cluster.said("c", RepairReply), "they have spoken"
    cluster.pass_time(3.0)
    assert cluster.leaders() == []
    cluster.dropped.clear()
    cluster.pass_time(3.0)
    assert cluster.commands("c")[-1] == b"acknowledged"
    assert raft.hard_state.repair is None


def test_a_repair_continues_after_a_restart() -> None:
    cluster = Cluster(members("abc"), logs=dict.fromkeys("abc", (1, 1)))
    restarted(cluster, "a", 2, AMNESIA)
    cluster.cut("a", "bc")
    leader = leading(cluster, "b")
    cluster.dropped.clear()
    cluster.cut("c", "ab")
    cluster.pass_time(0.2)
    assert cluster["a"].term == leader.term, "a newer term makes nobody whole"
    assert restarted(cluster, "a", 3, None).repair.has_amnesia


def test_a_new_corruption_needs_a_new_entry() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    cluster.cut("c", "ab")
    first = restarted(cluster, "b", 2, AMNESIA)
    cluster.pass_time(0.1)
    second = restarted(cluster, "b", 2, AMNESIA)
    last = leader.log.last_index
    cluster.pass_time(0.15)
    assert leader.log.last_index == last + 1
    assert first.hard_state.repair
    complete = RepairComplete(
        sender="a",
        recipient="b",
        term=second.term,
        generation=first.hard_state.repair.generation,
    )
    second.step(cluster.now, complete)
    assert second.repair.has_amnesia


def test_a_reply_from_before_the_corruption_does_not_end_the_repair() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    before = cluster.said("b", AppendReply)[-1]
    cluster.cut("c", "ab")
    restarted(cluster, "b", 2, AMNESIA)
    cluster.pass_time(0.15)
    committed = leader.commit_index
    leader.step(cluster.now, before)
    leader.propose(cluster.now, [b"not without c"])
    cluster.deliver()
    assert leader.commit_index == committed


def test_a_node_under_repair_is_refused_as_transfer_target() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    cluster.cut("c", "ab")
    restarted(cluster, "b", 2, AMNESIA)
    cluster.pass_time(0.15)
    with pytest.raises(PeerUnreachable, match="b is still repairing"):
        leader.transfer(cluster.now, "b")
    assert leader.leader.best_follower() == "c"


def test_a_node_with_a_gap_is_not_chosen_as_successor() -> None:
    """It cannot campaign yet, so the cluster would be leaderless for a whole timeout."""
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    reply = RepairReply(
        sender="c",
        recipient="a",
        term=leader.term,
        round=0,
        success=True,
        generation=5,
        has_amnesia=False,
    )
    leader.step(cluster.now, reply)
    assert leader.leader.best_follower() == "b"


def test_a_member_that_a_repair_needs_cannot_be_removed() -> None:
    cluster = Cluster(members("abc"))
    leader = leading(cluster, "a")
    cluster.pass_time(0.1)
    restarted(cluster, "b", 2, AMNESIA)
    cluster.cut("b", "c")
    assert leader.leader
    leader.leader.predecessors_end_at = cluster.now + 10  # This keeps the repair from completing.
    cluster.pass_time(0.15)
    with pytest.raises(WouldLoseQuorum):
        leader.change(cluster.now, members("ab"))
    leader.change(cluster.now, members("ac"))
    cluster.deliver()
    assert cluster.leaders() == ["a"]


@pytest.mark.parametrize("voters", ["a", "ab"])
def test_where_no_majority_remains_nobody_leads(voters: str) -> None:
    cluster = Cluster(members(voters), logs=dict.fromkeys(voters, (1, 1)))
    restarted(cluster, "a", 2, AMNESIA)
    cluster.pass_time(5.0)
    assert cluster.leaders() == []


def test_a_reply_to_an_old_term_acknowledges_no_round_of_the_new_one() -> None:
    cluster = Cluster(members("abc"), terms=dict.fromkeys("abc", 3))
    late = AppendEntries(
        sender="b",
        recipient="a",
        term=2,
        prev_log_index=1,
        prev_log_term=1,
        entries=(),
        commit_index=0,
        round=40,
    )
    cluster["a"].step(cluster.now, late)
    assert [m.round for m in cluster.collect("a") if isinstance(m, AppendReply)] == [0]


# Forged messages.


def commit_forged_entry(cluster: Cluster) -> Raft:
    """Make b commit a forged entry from c, which claims to be the leader."""
    raft = cluster["b"]
    forged = AppendEntries(
        sender="c",
        recipient="b",
        term=raft.term + 1,
        prev_log_index=raft.log.last_index,
        prev_log_term=raft.log.last_term,
        entries=(Entry(raft.log.last_index + 1, raft.term + 1, b"lie"),),
        commit_index=raft.log.last_index + 1,
        round=1,
    )
    raft.step(cluster.now, forged)
    cluster.perform("b")
    cluster.queue.clear()
    assert cluster.commands("b")[-1] == b"lie"
    cluster.crash("c")
    return raft


def test_a_node_that_committed_a_forged_entry_discards_its_log() -> None:
    cluster = Cluster(members("abcde"))
    cluster.elect("a")
    commit_forged_entry(cluster)
    cluster.cut("b", "ade")
    cluster["a"].propose(cluster.now, [b"true"])
    cluster.pass_time(1.0)
    cluster.dropped.clear()
    cluster.pass_time(9.0)
    assert cluster.refused
    assert cluster.commands("b")[-1] == b"lie"
    cluster.pass_time(3.0)
    assert cluster["b"].hard_state.repair is None, "it has what it gave up, or what came of it"
    assert cluster.commands("b")[-1] == b"true"


def test_discarding_a_contradicted_log_does_not_end_amnesia() -> None:
    cluster = Cluster(members("abc"))
    leading(cluster, "a")
    raft = restarted(cluster, "b", 2, AMNESIA)
    for _ in range(SUSPICION_TIMEOUTS + 2):
        raft.repair.leader_conflicts()
        raft.now += raft.options.heartbeat_timeout
    assert raft.log.last_index == 0
    assert raft.repair.has_amnesia


def test_a_node_that_discards_its_log_follows_nobody() -> None:
    cluster = Cluster(members("abc"))
    leading(cluster, "a")
    raft = cluster["b"]
    assert raft.leader_id == "a"
    raft.discard_log(HardState(raft.term, repair=RepairState(generation=1, index=1)))
    assert raft.leader_id is None


def test_a_node_with_a_forged_term_rejoins() -> None:
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    cluster.crash("b")
    cluster.disks["b"].hard_state = HardState(99 << EPOCH_SHIFT)
    cluster.start("b")
    cluster.pass_time(9.0)
    assert cluster.refused
    assert cluster["b"].term > leader.term
    cluster.pass_time(3.0)
    assert leader.leader
    assert cluster["b"].term == leader.term
    assert cluster["b"].hard_state.repair is None


# What a node learns from other members than the leader.


def uninformed(cluster: Cluster) -> Raft:
    """Return b, which has just heard its leader, and has an entry that it thinks uncommitted."""
    leader = leading(cluster, "a")
    cluster.pass_time(0.3)
    cluster.cut("a", "c")
    cluster.dropped.add(("b", "a"))
    leader.propose(cluster.now, [b"late"])
    cluster.pass_time(0.3)
    assert cluster["b"].commit_index == cluster["b"].log.last_index - 1
    return cluster["b"]


@pytest.mark.parametrize(
    ("silent_seconds", "other_term", "is_committed"),
    [(0, False, False), (5, True, False), (5, False, True)],
    ids=["while it hears a leader", "of another term", "without a leader"],
)
def test_a_members_word_commits_only_the_same_entry_and_only_without_a_leader(
    silent_seconds: float, other_term: bool, is_committed: bool
) -> None:
    cluster = Cluster(members("abc"))
    raft = uninformed(cluster)
    cluster.cut("b", "ac")
    cluster.pass_time(silent_seconds)
    raft.learn_committed(cluster.now, raft.log.last_index, raft.log.last_term + other_term)
    assert (raft.commit_index == raft.log.last_index) == is_committed


def test_a_halted_node_is_changed_by_nothing_that_it_learns() -> None:
    cluster = Cluster(members("abc"))
    raft = uninformed(cluster)
    cluster.cut("b", "ac")
    cluster.pass_time(5)
    raft.write_failed(now := cluster.now)
    raft.take()
    index, term = raft.log.last_index, raft.log.last_term
    before = raft.hard_state, raft.commit_index, raft.log.base_index, index

    raft.learn_committed(now, index, term)
    raft.learn_term(now, "c", term + 1)
    raft.compact(now, raft.applied_index)
    raft.snapshot_fetched(now, SnapshotMeta(index + 5, term + 1, members("abc"), 1))
    raft.fetched(now, "b", [Entry(raft.applied_index + 1, term, b"late")])
    assert not raft.extend(now, EntryId(term, index), [Entry(index + 1, term, b"more")])

    assert (raft.hard_state, raft.commit_index, raft.log.base_index, raft.log.last_index) == before
    effects = raft.take()
    assert not any((effects.send, effects.write, effects.committed))
