"""When a node distrusts its log, what a corrupt log lacks, and what a stalled disk holds back."""

from contextlib import suppress

import pytest

from nefia.raft.durability import MAX_WITHHELD_MESSAGES, Durability
from nefia.raft.entries import EntryId, Gap, HardState, RepairState
from nefia.raft.log import Log
from nefia.raft.messages import HeartbeatReply
from nefia.raft.repair import tail_gap
from nefia.raft.validation import CommitConflict
from tests.raft.raft_cluster import Cluster, members
from tests.raft.samples import FROM, heartbeat

AGREES = "a leader that has the committed entries"


@pytest.mark.parametrize(
    ("seconds", "is_discarded"),
    [
        ([0, 5, 10], False),
        ([0, 5, 10, 10.001], True),
        ([0, 5.001, 10.001], False),
        ([0, 5, AGREES, 10, 10.001], False),
    ],
    ids=["ten timeouts", "longer", "with a pause", "with a leader that agrees"],
)
def test_a_log_is_discarded_after_ten_timeouts_of_steady_contradiction(seconds, is_discarded):
    raft = Cluster(members("abc"), logs={"b": (2,)}, votes={"b": "a"})["b"]
    raft.learn_committed(0.0, 2, 2)
    for at in seconds:
        now, term = (raft.now, 2) if at is AGREES else (at, 1)
        with suppress(CommitConflict):
            raft.step(now, heartbeat(FROM, prev_log_index=2, prev_log_term=term))
    assert raft.log.last_index == raft.commit_index == (0 if is_discarded else 2)
    assert (raft.term, raft.hard_state.vote, raft.repair.has_amnesia) == (2, "a", False)
    assert raft.repair.may_campaign is not is_discarded


@pytest.mark.parametrize(("now", "is_long"), [(10.0, False), (10.001, True)])
def test_a_node_has_been_without_a_leader_for_long_after_ten_timeouts(now, is_long):
    raft = Cluster(members("abc"))["b"]
    raft.tick(now)
    assert raft.repair.is_long_leaderless is is_long


@pytest.mark.parametrize(
    ("repair", "last_index", "gap"),
    [
        (
            RepairState(1, term=3, index=9),
            8,
            Gap(9, EntryId(term=3, index=9), EntryId(term=3, index=9)),
        ),
        (RepairState(1, term=3, index=9), 9, None),
        (RepairState(1), 0, None),
        (None, 0, None),
    ],
)
def test_a_log_that_ends_before_its_recorded_end_lacks_the_rest(repair, last_index, gap):
    assert tail_gap(repair, last_index) == gap


def test_a_stalled_disk_holds_back_only_the_newest_messages():
    durability = Durability(0)
    durability.hard_state_changed()
    write = durability.next_write(0.0, HardState(2), Log())
    replies = [HeartbeatReply(**FROM, round=n) for n in range(MAX_WITHHELD_MESSAGES + 1)]
    assert not any(map(durability.send, replies))
    assert durability.persisted(write.sequence, term=2) == replies[1:]
