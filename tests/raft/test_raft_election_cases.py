"""The rarer conditions under which a node campaigns, waits, or grants a pre-vote."""

import pytest

from nefia.api.remarks import causes
from nefia.raft.core import Raft
from nefia.raft.effects import Role
from nefia.raft.entries import Entry
from nefia.raft.leader_preference import Ability, Eligibility
from nefia.raft.messages import Message, PreVote, PreVoteReply, RequestVote, TimeoutNow, VoteReply
from nefia.raft.timing import GRANT_HOLD_SECONDS, RETRY_SECONDS
from tests.raft.raft_cluster import Cluster, members
from tests.raft.samples import heartbeat

TERM = 3
LAST_INDEX = 2
FROM_A = {"sender": "a", "recipient": "b", "term": TERM}


@pytest.fixture
def cluster() -> Cluster:
    """Three nodes with equal logs and no leader. The tests are about b."""
    return Cluster(
        members("abc"), logs=dict.fromkeys("abc", (1,)), terms=dict.fromkeys("abc", TERM)
    )


def receive(cluster: Cluster, message: Message) -> list[Message]:
    cluster["b"].step(cluster.now, message)
    return cluster.collect("b")


def follower(cluster: Cluster) -> Raft:
    receive(cluster, heartbeat(FROM_A))
    return cluster["b"]


def candidate(cluster: Cluster) -> Raft:
    cluster["b"].become_candidate(causes.WonPreVote())
    cluster.collect("b")
    return cluster["b"]


def ask_for_pre_vote(
    cluster: Cluster, sender: str, *, entries_behind: int = 0, terms_behind: int = 0
) -> PreVoteReply:
    raft = cluster["b"]
    request = PreVote(
        sender=sender,
        recipient="b",
        term=raft.term - terms_behind,
        round=7,
        last_log_index=raft.log.last_index - entries_behind,
        last_log_term=raft.log.last_term,
    )
    [reply] = receive(cluster, request)
    return reply


def vote_for_c(cluster: Cluster) -> None:
    request = RequestVote(
        sender="c",
        recipient="b",
        term=TERM + 1,
        last_log_index=LAST_INDEX,
        last_log_term=1,
        transfer=False,
    )
    receive(cluster, request)
    assert cluster["b"].hard_state.vote == "c"


# Campaigning.


def test_the_own_vote_does_not_count_when_only_an_earlier_write_has_ended(cluster: Cluster) -> None:
    cluster.slow_disks.add("b")
    vote_for_c(cluster)
    raft = candidate(cluster)
    cluster.finish_write("b")
    assert raft.election.tally == ("vote", {})
    cluster.finish_write("b")
    assert raft.election.tally == ("vote", {"b": True})


@pytest.mark.parametrize(("is_lost", "role"), [(False, Role.CANDIDATE), (True, Role.FOLLOWER)])
def test_a_node_whose_snapshot_is_lost_ignores_a_transfer(
    cluster: Cluster, is_lost: bool, role: Role
) -> None:
    raft = follower(cluster)
    raft.repair.lacks_snapshot = is_lost
    receive(cluster, TimeoutNow(**FROM_A))
    assert raft.role is role


def test_a_follower_asks_nothing_on_a_new_connection(cluster: Cluster) -> None:
    follower(cluster).connected(cluster.now, "c")
    assert cluster.collect("b") == []


def test_a_campaign_keeps_the_cause_of_its_first_round(cluster: Cluster) -> None:
    raft = follower(cluster)
    raft.peer_lost(cluster.now, "a")
    for _ in range(2):
        cluster.now = raft.election.due
        cluster.wake("b")
    assert raft.campaign_cause == causes.LeaderEnded("a")


# The timer.


def test_after_a_start_even_the_first_choice_waits_a_random_moment(cluster: Cluster) -> None:
    cluster["a"].peers_tried(cluster.now)
    assert cluster["a"].election.due > cluster.now


def test_a_split_vote_is_not_retried_as_eagerly_as_a_pre_vote(cluster: Cluster) -> None:
    raft = candidate(cluster)
    receive(cluster, VoteReply(sender="a", recipient="b", term=raft.term, granted=False))
    assert min(RETRY_SECONDS) <= raft.election.due - cluster.now <= max(RETRY_SECONDS)


def test_a_slow_append_does_not_delay_the_next_election(cluster: Cluster) -> None:
    raft = follower(cluster)
    cluster.slow_disks.add("b")
    new = Entry(LAST_INDEX + 1, TERM, b"x")
    receive(cluster, heartbeat(FROM_A, prev_log_index=LAST_INDEX, prev_log_term=1, entries=(new,)))
    due = raft.election.due
    cluster.now += 0.9
    cluster.finish_write("b")
    assert raft.election.due == due


@pytest.mark.parametrize("role", [follower, candidate])
def test_a_late_report_of_a_removal_leaves_the_timer_alone(cluster: Cluster, role) -> None:
    election = role(cluster).election
    due = election.due
    report = PreVoteReply(**FROM_A, round=7, granted=False, removed_by=2, removed_by_term=1)
    receive(cluster, report)
    assert election.due == due


def test_a_candidate_that_grants_a_pre_vote_keeps_its_own_round(cluster: Cluster) -> None:
    raft = candidate(cluster)
    assert ask_for_pre_vote(cluster, "a").granted
    assert raft.election.tally == ("vote", {"b": True})


class TestARivalThatLacksEntries:
    """An ineligible node lets the others go first, unless they cannot win without its entries."""

    @pytest.fixture
    def drained(self, cluster: Cluster) -> Raft:
        cluster["b"].eligibility = {"b": Eligibility(Ability.DRAINED)}
        return follower(cluster)

    def is_hurried(self, cluster: Cluster, **behind: int) -> bool:
        assert not ask_for_pre_vote(cluster, "c", **behind).granted
        return cluster["b"].election.due <= cluster.now + max(GRANT_HOLD_SECONDS)

    def test_hurries_it_only_once_the_leader_is_lost(self, cluster: Cluster, drained: Raft) -> None:
        assert not self.is_hurried(cluster, entries_behind=1)
        drained.peer_lost(cluster.now, "a")
        assert not self.is_hurried(cluster, terms_behind=1), "that rival can win its next round"
        assert self.is_hurried(cluster, entries_behind=1)

    def test_does_not_cut_its_round_short(self, cluster: Cluster, drained: Raft) -> None:
        drained.peer_lost(cluster.now, "a")
        cluster.now = drained.election.due
        cluster.wake("b")
        assert not self.is_hurried(cluster, entries_behind=1)

    def test_does_not_hurry_an_eligible_node_that_has_voted(self, cluster: Cluster) -> None:
        follower(cluster).peer_lost(cluster.now, "a")
        vote_for_c(cluster)
        assert not self.is_hurried(cluster, entries_behind=1)


# Granting.


def test_a_mere_voter_grants_pre_votes_right_after_a_slow_write(cluster: Cluster) -> None:
    cluster.slow_disks.add("b")
    vote_for_c(cluster)
    cluster.now += 0.5
    cluster.finish_write("b")
    assert ask_for_pre_vote(cluster, "a").granted


def test_a_leader_that_has_named_a_successor_helps_no_rival_meanwhile(cluster: Cluster) -> None:
    cluster.elect("b").resign(cluster.now, causes.StopCancelled(), "c", extra_seconds=1.0)
    cluster.collect("b")
    assert not ask_for_pre_vote(cluster, "a").granted
    assert ask_for_pre_vote(cluster, "c").granted
    cluster.now += 1.0
    assert ask_for_pre_vote(cluster, "a").granted


def test_a_stranger_that_could_win_is_not_told_that_it_was_removed(cluster: Cluster) -> None:
    """Its log may have the entry that adds it."""
    cluster["b"].learn_committed(cluster.now, LAST_INDEX, term=1)
    assert ask_for_pre_vote(cluster, "d", entries_behind=1).removed_by == 1
    assert ask_for_pre_vote(cluster, "d").removed_by == 0
