"""A message that no honest node can send is refused and changes nothing."""

import pytest
from attrs import evolve

from nefia.raft.configuration import Configuration
from nefia.raft.entries import Entry
from nefia.raft.messages import (
    AppendReply,
    Message,
    PreVoteReply,
    RequestVote,
    VoteReply,
)
from nefia.raft.repair import SUSPICION_TIMEOUTS
from nefia.raft.timing import EPOCH_SHIFT, MAX_EPOCHS_AHEAD, MAX_TENURE_MS
from nefia.raft.validation import MAX_CLUSTER_MS, MAX_INDEX, ProtocolViolation
from tests.raft.raft_cluster import Cluster, members
from tests.raft.samples import (
    FROM,
    NEWER,
    NEXT,
    PLACE,
    TERM,
    entries,
    heartbeat,
    install,
    why_unsupported,
)

TO_A_FOLLOWER: dict[str, Message] = {
    "a term beyond all numbers": heartbeat(NEXT, term=2**64 - 1),
    "a term in an epoch far ahead": heartbeat(NEXT, term=(MAX_EPOCHS_AHEAD + 1) << EPOCH_SHIFT),
    "a negative number": heartbeat(NEXT, commit_index=-1),
    "a second leader in one term": heartbeat(FROM),
    "a second leader's snapshot": install(PLACE, term=TERM),
    "a tenure that nobody can configure": heartbeat(NEXT, tenure_ms=MAX_TENURE_MS + 1),
    "a time that is no date": heartbeat(NEXT, cluster_ms=MAX_CLUSTER_MS + 1),
    "entries behind others": heartbeat(NEXT, entries=entries(2, 2)),
    "an entry of a later term": heartbeat(NEXT, entries=entries(1, TERM + 2)),
    "an entry older than the one before it": heartbeat(
        NEXT, prev_log_index=3, prev_log_term=2, entries=entries(4, 1)
    ),
    "an index that no log reaches": heartbeat(
        NEXT, prev_log_index=MAX_INDEX, prev_log_term=2, entries=entries(MAX_INDEX + 1, 2)
    ),
    "another entry than what is committed": heartbeat(NEXT, entries=entries(1, 1, 3, 3)),
    "another past than what is committed": heartbeat(NEXT, prev_log_index=3, prev_log_term=1),
    "a snapshot of another past": install(evolve(PLACE, index=3, term=1)),
    "a snapshot of the future": install(evolve(PLACE, term=TERM + 2)),
    "a snapshot without voters": install(evolve(PLACE, configuration=Configuration())),
    "members of after the snapshot": install(evolve(PLACE, configuration_index=10)),
    "a command that nobody knows": heartbeat(
        NEXT, prev_log_index=3, prev_log_term=TERM, entries=(Entry(4, TERM + 1, b"newer"),)
    ),
    "members of a level that nobody knows": heartbeat(
        NEXT, prev_log_index=3, prev_log_term=TERM, entries=(Entry(4, TERM + 1, NEWER),)
    ),
    "a snapshot of such members": install(evolve(PLACE, configuration=NEWER)),
    "a candidate with entries of the future": RequestVote(
        **NEXT, last_log_index=9, last_log_term=TERM + 2
    ),
    "a vote with an endless tenure": VoteReply(**FROM, granted=True, tenure_left_ms=10**12),
    "a term in an answer": PreVoteReply(**{**NEXT, "term": 2**60}, round=1, granted=False),
}

TO_THE_LEADER: dict[str, Message] = {
    "a second leader in one term": heartbeat(FROM),
    "a round that was never begun": AppendReply(**FROM, round=10**6, success=True),
    "an entry that was never sent": AppendReply(**FROM, round=1, success=True, match_index=4),
}


@pytest.mark.parametrize(
    ("node_id", "message"),
    [("b", message) for message in TO_A_FOLLOWER.values()]
    + [("a", message) for message in TO_THE_LEADER.values()],
    ids=[*TO_A_FOLLOWER, *(f"{name} to the leader" for name in TO_THE_LEADER)],
)
def test_a_forged_message_changes_nothing(node_id: str, message: Message) -> None:
    cluster = Cluster(members("abc"))
    leader = cluster.elect("a")
    leader.propose(cluster.now, [b"true"])
    cluster.deliver()
    cluster.pass_time(0.2)
    raft = cluster[node_id]
    raft.why_unsupported = why_unsupported
    assert (raft.term, raft.commit_index) == (TERM, 3)
    before = raft.hard_state, raft.log.last_index, raft.leader_id, raft.role, raft.deadline
    with pytest.raises(ProtocolViolation, match=f"x sends {type(message).__name__}"):
        raft.step(cluster.now, evolve(message, recipient=node_id))
    assert before == (
        raft.hard_state,
        raft.log.last_index,
        raft.leader_id,
        raft.role,
        raft.deadline,
    )
    assert cluster.collect(node_id) == []


def test_a_node_without_a_log_follows_a_cluster_of_many_epochs() -> None:
    """It cannot know how often the cluster was recovered or restored."""
    cluster = Cluster()
    cluster.add("b", cluster.disks["b"])
    raft = cluster["b"]
    raft.step(cluster.now, heartbeat(FROM, term=400 << EPOCH_SHIFT))
    assert raft.leader_id == "x"


@pytest.mark.parametrize(("seconds", "keeps_its_log"), [(1, True), (2 * SUSPICION_TIMEOUTS, False)])
def test_a_log_is_discarded_only_for_a_leader_that_persists(
    seconds: int, keeps_its_log: bool
) -> None:
    """One old heartbeat must not be enough, or two nodes of three get stuck (hostile seed 204)."""
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    cluster.cut("b", "ac")
    raft = cluster["b"]
    for epoch in (10, 20):
        raft.step(cluster.now, heartbeat(FROM, term=epoch << EPOCH_SHIFT))
    cluster.pass_time(2 * SUSPICION_TIMEOUTS)
    for _ in range(int(seconds)):
        raft.step(cluster.now, heartbeat(FROM))
        cluster.pass_time(1)
    assert bool(raft.log.last_index) is keeps_its_log


@pytest.mark.parametrize(("node_id", "pause"), [("a", 1), ("b", SUSPICION_TIMEOUTS + 1)])
def test_neither_a_leader_nor_a_rarely_contradicted_node_discards_its_log(
    node_id: str, pause: int
) -> None:
    """Two forged messages, ten timeouts apart, must not be enough (hostile seed 2113)."""
    cluster = Cluster(members("abc"))
    cluster.elect("a")
    cluster.pass_time(0.2)
    cluster.cut("b", "ac")
    lie = heartbeat(NEXT, recipient=node_id, prev_log_index=1, prev_log_term=TERM + 1)
    for _ in range(int(3 * SUSPICION_TIMEOUTS / pause)):
        with pytest.raises(ProtocolViolation):
            cluster[node_id].step(cluster.now, lie)
        assert cluster[node_id].log.last_index
        cluster.pass_time(pause)
