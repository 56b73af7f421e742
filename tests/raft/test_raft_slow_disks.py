"""A connected majority elects a leader however slow its disks are."""

from random import Random

import pytest

from nefia.raft.messages import PreVote, PreVoteReply, RequestVote
from nefia.raft.timing import Options
from tests.raft.raft_cluster import Cluster, members

STEP_SECONDS = 0.02


def seconds_until_a_commit(cluster: Cluster, sync_seconds: dict[str, float]) -> float:
    """Run until a leader with a lease has committed. The hard state takes two syncs."""
    began = cluster.now
    cluster.slow_disks = set(sync_seconds)
    while cluster.now < began + 60:
        cluster.pass_time(STEP_SECONDS)
        for node_id, write in list(cluster.writes.items()):
            syncs = 2 * bool(write.hard_state) + bool(write.entries)
            since = cluster[node_id].durability.in_flight_since
            if cluster.now >= since + syncs * sync_seconds[node_id]:
                cluster.finish_write(node_id)
        cluster.deliver()
        leaders = [it for it in cluster.nodes.values() if it.lease_end > cluster.now]
        if any(it.commit_index >= it.leader.term_start for it in leaders):
            break
    return cluster.now - began


@pytest.mark.parametrize("seed", range(60))
def test_slow_disks_cost_a_bounded_number_of_syncs(seed: int) -> None:
    random = Random(seed)
    voters = random.choice(["abc", "abc", "abcd", "abcde"])
    cluster = Cluster(members(voters))
    cluster.elect("a")
    cluster.pass_time(2.0)
    for name in "ae" if len(voters) == 5 and random.random() < 0.5 else "a":
        cluster.crash(name)
    slowest = random.choice([0.35, 0.65, 1.0, 2.0])
    syncs = {it: slowest * random.choice([0, random.random(), 1, 1]) for it in cluster.nodes}
    for raft in cluster.nodes.values():
        if random.random() < 0.2:
            raft.options = Options(heartbeat_timeout=1.5, election_timeout=1.5)
        raft.peer_lost(cluster.now, "a")
    assert seconds_until_a_commit(cluster, syncs) <= 9 * slowest + 1.0, syncs


def test_a_voter_that_is_storing_its_vote_grants_no_pre_vote() -> None:
    """Both answers would leave together, and the rival would depose the winner at once."""
    cluster = Cluster(members("abc"))
    cluster.slow_disks = {"a"}
    asked = {"recipient": "a", "term": 2, "last_log_index": 1, "last_log_term": 1}
    for message in RequestVote(sender="b", **asked), PreVote(sender="c", round=1, **asked):
        cluster["a"].step(cluster.now, message)
        cluster.perform("a")
    cluster.finish_write("a")
    assert [reply.granted for reply in cluster.said("a", PreVoteReply)] == [False]
