"""Each rule for messages accepts the last possible value, and names the first impossible one."""

import pytest
from attrs import evolve

from nefia.raft.configuration import Configuration
from nefia.raft.messages import (
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshotReply,
    PreVote,
    VoteReply,
)
from nefia.raft.timing import EPOCH_SHIFT, MAX_EPOCHS_AHEAD, MAX_TENURE_MS, left_ms
from nefia.raft.validation import (
    MAX_CLUSTER_MS,
    MAX_INDEX,
    CommitConflict,
    ProtocolViolation,
    check,
)
from tests.raft.raft_cluster import Cluster, members
from tests.raft.samples import (
    FROM,
    NEWER,
    NEXT,
    PLACE,
    entries,
    heartbeat,
    install,
    why_unsupported,
)

FAR = (MAX_EPOCHS_AHEAD + 1) << EPOCH_SHIFT
LONGEST_WAIT_MS = left_ms(MAX_TENURE_MS, 0)


@pytest.fixture
def leader():
    """`a` leads term 2, and has committed entry 1 of term 1 and the entries 2 and 3 of term 2."""
    cluster = Cluster(members("abc"))
    raft = cluster.elect("a")
    raft.propose(cluster.now, [b"true"])
    cluster.deliver()
    raft.why_unsupported = why_unsupported
    return raft


def after(index, term, *terms, said=NEXT):
    following = entries(index + 1, *terms)
    return heartbeat(said, prev_log_index=index, prev_log_term=term, entries=following)


def snapshot(**changes):
    return install(evolve(PLACE, **changes))


RULES = [
    (lambda n: heartbeat(NEXT, round=n), 0, -1, "with a number that is out of range"),
    (lambda n: heartbeat(NEXT, round=n), 2**63 - 1, 2**63, "with a number that is out of range"),
    (lambda n: heartbeat(NEXT, term=n), FAR - 1, FAR, f"of term {FAR}, too far ahead of 2"),
    (lambda n: heartbeat(NEXT, term=n), 1, 2, "as a second leader in term 2, that of a"),
    (
        lambda n: Heartbeat(**NEXT, round=1, tenure_ms=n),
        *(60_000, 60_001, "with a tenure of 60001 ms; at most 60000 can be configured"),
    ),
    (
        lambda n: heartbeat(NEXT, cluster_ms=n),
        *(MAX_CLUSTER_MS, MAX_CLUSTER_MS + 1, f"with the cluster time {MAX_CLUSTER_MS + 1} ms"),
    ),
    (lambda n: after(n, 2, 2), MAX_INDEX - 1, MAX_INDEX, f"with entry {MAX_INDEX + 1}"),
    (
        lambda n: evolve(after(3, 2), entries=entries(n, 2, 2)),
        *(4, 5, "with entries from 5 on, after entry 3"),
    ),
    (lambda n: after(3, 2, n, 3), 2, 1, "with entries of the terms 2, 1 to 3 in term 3"),
    (lambda n: after(3, 2, 3, n), 3, 2, "with entries of the terms 2, 3 to 2 in term 3"),
    (lambda n: after(3, 2, 2, n), 3, 4, "with entries of the terms 2, 2 to 4 in term 3"),
    (lambda n: after(n, 0), 0, 1, "with entries of the terms 0, 0 to 0 in term 3"),
    (lambda n: after(n, 1), 1, 0, "with entries of the terms 1, 1 to 1 in term 3"),
    (lambda n: snapshot(configuration_index=n), 1, 0, "at entry 9, with the members of entry 0"),
    (lambda n: snapshot(configuration_index=n), 9, 10, "at entry 9, with the members of entry 10"),
    (
        lambda n: snapshot(index=n),
        *(MAX_INDEX, MAX_INDEX + 1, f"at entry {MAX_INDEX + 1}, with the members of entry 1"),
    ),
    (lambda n: snapshot(term=n), 1, 0, "of term 0 in term 3"),
    (lambda n: snapshot(term=n), 3, 4, "of term 4 in term 3"),
    (lambda it: snapshot(configuration=it), members("a"), Configuration(), "without voters"),
    (lambda it: snapshot(configuration=it), members("a"), NEWER, "with entry 1, which is unknown"),
    (
        lambda n: PreVote(**NEXT, round=1, last_log_index=9, last_log_term=n),
        *(3, 4, "in term 3, with an entry of term 4"),
    ),
    (
        lambda n: VoteReply(**FROM, granted=True, tenure_left_ms=n),
        *(LONGEST_WAIT_MS, LONGEST_WAIT_MS + 1),
        f"with a tenure of {LONGEST_WAIT_MS + 1} ms still to come",
    ),
    (lambda n: HeartbeatReply(**FROM, round=n), 1, 2, "to round 2; the newest is 1"),
    (
        lambda n: InstallSnapshotReply(**FROM, round=1, match_index=n),
        *(3, 4, "with entry 4; the log ends at 3"),
    ),
    (
        lambda n: AppendReply(**FROM | {"term": n}, round=1, success=True, match_index=4),
        *(1, 2, "with entry 4; the log ends at 3"),
    ),
]


@pytest.mark.parametrize(("make", "possible", "impossible", "why"), RULES)
def test_a_violation_begins_where_no_honest_node_can_be(leader, make, possible, impossible, why):
    check(make(possible), leader)
    with pytest.raises(ProtocolViolation) as raised:
        check(message := make(impossible), leader)
    assert str(raised.value) == f"x sends {type(message).__name__} {why}"


@pytest.mark.parametrize(
    ("possible", "impossible", "index", "why"),
    [
        (after(4, 3), after(3, 3), 3, "entry 3 of term 3; the committed term is 2"),
        (after(2, 2, 2, 3), after(2, 2, 3, 3), 3, "entry 3 of term 3; the committed term is 2"),
        (after(2, 2), after(2, 1), 2, "entry 2 of term 1; the committed term is 2"),
        (after(1, 2), after(1, 3), 1, "entry 1 of term 3; the committed term is at most 2"),
        (snapshot(index=3), snapshot(index=3, term=1), 3, "entry 3 of term 1; the committed"),
    ],
)
def test_a_conflict_names_the_committed_entry_even_if_it_is_compacted(
    leader, possible, impossible, index, why
):
    leader.compact(leader.now, 2)
    check(possible, leader)
    check(evolve(after(3, 1), term=1), leader)  # An earlier leader need not have the entry.
    with pytest.raises(CommitConflict, match=f"^x sends \\w+ with {why}") as raised:
        check(impossible, leader)
    assert raised.value.index == index
