"""The inputs that a driver gives rarely: what it has read, fetched or heard from elsewhere."""

import pytest

from nefia.base.errors import ChangeInProgress, NotLeader, NotMember
from nefia.raft.core import MAX_APPLY_BYTES
from nefia.raft.effects import Fetch, Removed
from nefia.raft.entries import Entry, SnapshotMeta
from nefia.raft.leader import MAX_APPEND_ENTRIES
from nefia.raft.log import Log
from nefia.raft.messages import AppendEntries, AppendReply, InstallSnapshot
from tests.raft.raft_cluster import Cluster, members, snapshot_at

THREE = members("abc")


def without_leader():
    """Return a cluster in term 2 whose logs end with the uncommitted entries 2 and 3."""
    return Cluster(THREE, logs=dict.fromkeys("abc", (2, 2)))


def only(kind, messages, recipient):
    return [each for each in messages if isinstance(each, kind) and each.recipient == recipient]


@pytest.mark.parametrize(("term", "commit_index"), [(2, 3), (1, 0), (3, 0)])
def test_a_members_commit_counts_only_for_the_same_entry(term, commit_index):
    raft = without_leader()["b"]
    raft.learn_committed(0.0, 3, term)
    assert raft.commit_index == commit_index


def test_a_follower_leaves_the_commit_to_the_leader_that_it_hears():
    cluster = without_leader()
    cluster.elect("a")
    follower = cluster["b"]
    assert (follower.commit_index, follower.log.last_index) == (0, 4)
    follower.learn_committed(cluster.now, 4, follower.term)
    assert follower.commit_index == 0


@pytest.mark.parametrize(
    ("index", "term", "is_used"), [(3, 2, False), (3, 1, True), (9, 2, True), (9, 5, True)]
)
def test_a_fetched_snapshot_replaces_only_a_log_that_lacks_its_entry(index, term, is_used):
    raft, snapshot = without_leader()["b"], SnapshotMeta(index, term, THREE, 1)
    raft.snapshot_fetched(0.0, snapshot)
    assert raft.take().restore == raft.log.base == (snapshot if is_used else None)
    assert raft.term == max(2, term)


def test_a_fetched_snapshot_replaces_neither_a_leaders_log_nor_a_committed_entry():
    cluster = without_leader()
    cluster.elect("a")
    cluster.pass_time(0.2)
    cluster["a"].snapshot_fetched(cluster.now, SnapshotMeta(9, 3, THREE, 1))
    cluster["b"].snapshot_fetched(cluster.now, SnapshotMeta(4, 2, THREE, 1))
    assert (cluster["a"].log.base, cluster["b"].log.base) == (None, None)


def test_the_newest_report_of_a_removal_counts_if_it_is_newer_than_the_log():
    cluster = without_leader()
    raft = cluster["b"]
    raft.learn_removed(0.0, index=1, term=1)
    assert not raft.removed
    raft.learn_removed(0.0, index=7, term=3)
    raft.learn_removed(0.0, index=8, term=2)
    assert (raft.state_name, raft.removal.removed_by) == ("Removed", 7)
    assert Removed(7) in cluster.perform("b").notices


def test_a_follower_names_the_leader_and_its_address():
    cluster = without_leader()
    with pytest.raises(NotLeader, match="not the leader") as raised:
        cluster["b"].read(0.0, token=1)
    assert raised.value.details == {"leader_id": None, "leader_addr": None}
    cluster.elect("a")
    with pytest.raises(NotLeader) as raised:
        cluster["b"].begin_epoch(cluster.now, 99)
    assert raised.value.details == {"leader_id": "a", "leader_addr": "a:9700"}


def test_a_leader_says_which_change_is_in_the_way():
    cluster = Cluster(members("abc", learners="d"))
    leader = cluster.elect("a")
    for target in "adx":
        with pytest.raises(NotMember, match=f"{target} is not another voter"):
            leader.transfer(cluster.now, target)
    leader.change(cluster.now, THREE)
    with pytest.raises(ChangeInProgress, match="earlier membership change is not committed"):
        leader.change(cluster.now, members("ab"))
    with pytest.raises(ChangeInProgress, match="another membership change or transfer"):
        leader.transfer(cluster.now, "b")
    cluster.deliver()
    leader.transfer(cluster.now, "b")
    with pytest.raises(ChangeInProgress, match="a leadership transfer is in progress"):
        leader.change(cluster.now, members("ab"))
    with pytest.raises(NotLeader, match="a leadership transfer is in progress") as raised:
        leader.propose(cluster.now, [b"x"])
    assert raised.value.details == {"leader_id": None, "leader_addr": None}


@pytest.mark.parametrize(("seconds", "is_stalled"), [(0.999, False), (1.0, True)])
def test_a_disk_has_stalled_once_a_snapshots_write_takes_a_heartbeat_timeout(seconds, is_stalled):
    raft = without_leader()["b"]
    raft.storing_since = 0.0
    raft.unreachable(seconds, "a")
    assert raft.disk_is_stalled == is_stalled


def ahead_of_c(count):
    """Return a cluster whose leader `a` has `count` entries that `c` lacks. `c` is cut off."""
    cluster = Cluster(THREE, logs=dict.fromkeys("ab", (1,) * count))
    cluster.cut("c", "ab")
    cluster.elect("a")
    return cluster


def c_asks_for_all(cluster):
    leader = cluster["a"]
    probed = leader.leader.progress["c"].next_index - 1
    refusal = AppendReply(
        sender="c",
        recipient="a",
        term=leader.term,
        round=1,
        success=False,
        prev_log_index=probed,
        hint_index=1,
        hint_term=1,
    )
    leader.step(cluster.now, refusal)
    return leader.take()


def only_on_disk(raft):
    """Give the node the log that a restart would, with no entry in memory."""
    last = raft.log.last_index
    starts = [(1, 1), (last, raft.term)]
    raft.log = Log(last_index=last, term_starts=starts, configurations=[(1, THREE)])


@pytest.mark.parametrize("count", [MAX_APPEND_ENTRIES - 2, MAX_APPEND_ENTRIES])
def test_entries_are_read_from_disk_one_message_at_a_time(count):
    cluster = ahead_of_c(count)
    only_on_disk(cluster["a"])
    last = min(cluster["a"].log.last_index, 1 + MAX_APPEND_ENTRIES)
    assert c_asks_for_all(cluster).fetch == [Fetch("c", 2, last)]


@pytest.mark.parametrize(
    ("read", "is_sent"),
    [
        ((Entry(2, 1), Entry(3, 1)), True),
        ((Entry(2, 1), Entry(3, 2)), False),
        ((Entry(3, 1),), False),
        ((), False),
    ],
    ids=["current", "replaced since", "from another position", "compacted since"],
)
def test_a_read_that_is_out_of_date_is_repeated_and_not_sent(read, is_sent):
    cluster = ahead_of_c(2)
    leader = cluster["a"]
    only_on_disk(leader)
    asked = c_asks_for_all(cluster).fetch
    leader.fetched(cluster.now, "c", read)
    effects = leader.take()
    sent = [(each.prev_log_index, each.entries) for each in only(AppendEntries, effects.send, "c")]
    assert (sent, effects.fetch) == (([(1, read)], []) if is_sent else ([], asked))


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_node_that_catches_up_applies_a_bounded_batch_at_a_time(is_on_disk):
    raft = without_leader()["b"]
    raft.take()
    last = raft.log.last_index
    entries = [Entry(last + n, 2, b"x" * (MAX_APPLY_BYTES // 3)) for n in range(1, 7)]
    raft.log.append(entries)
    everything = raft.log.from_index(1)
    if is_on_disk:
        raft.log._tail.clear()
        raft.log.first_in_memory = last + 7
    raft.advance_commit(last + 6)
    batches = []
    while raft.applied_index < raft.commit_index:
        effects = raft.take()
        batches += [effects.committed] if effects.committed else []
        if effects.fetch:
            raft.fetched(0.0, "b", everything)
    assert [entry for batch in batches for entry in batch] == list(everything)
    assert [len(batch) for batch in batches] == [last + 2, 2, 2]


def test_a_read_that_this_leader_never_asked_for_is_ignored():
    cluster = ahead_of_c(2)
    for node_id in "cx":
        cluster["a"].fetched(cluster.now, node_id, [Entry(4, 2)])
    assert cluster.collect("a") == []


def test_a_transferred_snapshot_is_offered_with_each_heartbeat_until_it_is_installed():
    cluster = ahead_of_c(2)
    leader = cluster["a"]
    leader.compact(cluster.now, 4)
    c_asks_for_all(cluster)
    leader.snapshot_sent(cluster.now, "c", snapshot := snapshot_at(leader, 4))
    cluster.perform("a")
    cluster.pass_time(0.25)
    assert [each.snapshot for each in only(InstallSnapshot, cluster.sent, "c")] == [snapshot] * 3
    cluster.dropped.clear()
    cluster.pass_time(0.5)
    assert len(only(InstallSnapshot, cluster.sent, "c")) == 4
    assert cluster["c"].log.base == snapshot
