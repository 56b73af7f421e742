"""How soon a node campaigns again after it has lost, and how long a leader keeps trying."""

import pytest

from nefia.raft.leader import PROMOTION_LAG_ENTRIES, RESEND_HEARTBEATS
from nefia.raft.messages import AppendEntries, AppendReply, Heartbeat, PreVote, PreVoteReply
from nefia.raft.timing import EAGER_RETRY_SECONDS, QUICK_RETRIES, RETRY_SECONDS
from tests.raft.raft_cluster import Cluster, member, members


def pauses_after_refusals(refusing):
    """Let `a` campaign until it has slowed down, and return its pause after each round."""
    cluster = Cluster(members("abc"))
    raft, pauses = cluster["a"], []
    for _ in range(QUICK_RETRIES + 1):
        cluster.now = raft.deadline
        cluster.wake("a")
        answer = {"recipient": "a", "term": 1, "round": cluster.said("a", PreVote)[-1].round}
        for voter in refusing:
            raft.step(cluster.now, PreVoteReply(sender=voter, granted=False, **answer))
        pauses.append(raft.deadline - cluster.now)
    return pauses


def test_a_refused_pre_vote_is_repeated_eagerly_then_quickly_then_after_whole_timeouts():
    *early, last = pauses_after_refusals("b")
    eager, quick = early[: len(EAGER_RETRY_SECONDS)], early[len(EAGER_RETRY_SECONDS) :]
    assert eager == pytest.approx(EAGER_RETRY_SECONDS)
    assert RETRY_SECONDS[0] <= min(quick) < max(quick) <= RETRY_SECONDS[1]
    assert 1.0 <= last <= 1.15


def test_a_node_that_all_refuse_slows_down_too():
    first, *_, last = pauses_after_refusals("bc")
    assert RETRY_SECONDS[0] <= first <= RETRY_SECONDS[1]
    assert 1.0 <= last <= 1.15


@pytest.mark.parametrize(
    ("heartbeats", "copies"), [(RESEND_HEARTBEATS, 1), (RESEND_HEARTBEATS + 1, 2)]
)
def test_an_entry_is_sent_again_after_four_unanswered_heartbeats(heartbeats, copies):
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    cluster.pass_time(0.15)
    cluster.cut("a", "c")
    index = leader.propose(cluster.now, [b"lost"])
    cluster.deliver()
    cluster.pass_time(heartbeats * cluster.options.heartbeat_interval)
    to_c = [each.entries for each in cluster.said("a", AppendEntries) if each.recipient == "c"]
    assert [entry.index for entries in to_c for entry in entries].count(index) == copies


@pytest.mark.parametrize("excess", [0, 1])
def test_a_learner_is_promoted_once_it_lags_by_little_enough(excess):
    learner = member("d", voter=False, promote=True)
    cluster = Cluster(members("abc").with_member(learner))
    cluster.cut("d", "abc")
    leader = cluster.elect("a")
    stored = leader.log.last_index
    leader.propose(cluster.now, [b""] * (PROMOTION_LAG_ENTRIES + excess))
    answer = {"sender": "d", "recipient": "a", "term": leader.term, "round": 1}
    leader.step(cluster.now, AppendReply(**answer, success=True, match_index=stored))
    assert ("d" in leader.log.configuration.voters) == (not excess)


def test_a_heartbeat_is_repeated_only_to_the_voters_that_have_not_answered_it():
    cluster = Cluster(members("abcde"))
    cluster.elect("a")
    cluster.cut("a", "cde")
    cluster.sent.clear()
    cluster.pass_time(1.9 * cluster.options.heartbeat_interval)
    assert {each.recipient for each in cluster.said("a", Heartbeat)} == {"c", "d", "e"}


def test_a_new_connection_repeats_the_request_only_to_a_voter_that_has_not_answered():
    cluster = Cluster(members("abcde", "f"))
    cluster.cut("a", "cde")
    raft = cluster.elect("a")
    cluster.sent.clear()
    for peer in "bcf":
        raft.connected(cluster.now, peer)
    assert [(type(each), each.recipient) for each in cluster.collect("a")] == [(PreVote, "c")]
