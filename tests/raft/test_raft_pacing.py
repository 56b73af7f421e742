"""A leader sends entries at once to a majority, and to the other followers in batches."""

import pytest

from nefia.raft.leader_preference import Ability, Eligibility
from nefia.raft.messages import AppendEntries
from nefia.raft.pacing import BATCH_SECONDS
from tests.raft.raft_cluster import Cluster, member, members

STEP_SECONDS = BATCH_SECONDS / 100


def write(cluster, *, late=""):
    """Propose a command to `a`, and return its index. The nodes in `late` answer much later."""
    index = cluster["a"].propose(cluster.now, [b"x"])
    cluster.perform("a")
    cluster.now += STEP_SECONDS
    while prompt := [message for message in cluster.queue if message.recipient not in late]:
        cluster.arrive(prompt[0])
    if late:
        cluster.now += 9 * STEP_SECONDS
    cluster.deliver()
    return index


def busy(voters="abc", learners="", eligibility=None, late=""):
    """Return a cluster whose leader `a` has measured its followers, and has just sent a batch."""
    cluster = Cluster(members(voters, learners))
    cluster.elect("a").eligibility = eligibility or {}
    for _ in range(4):
        cluster.pass_time(2 * BATCH_SECONDS)
        write(cluster, late=late)
    return cluster


def with_a_writing_follower():
    """Return a cluster in which `b` is writing an entry, and the committed index before it."""
    cluster = Cluster(members("ab"))
    cluster.elect("a")
    committed = write(cluster)
    cluster.slow_disks.add("b")
    write(cluster)
    return cluster, committed


def holders(cluster, index):
    return "".join(name for name, raft in cluster.nodes.items() if raft.log.last_index >= index)


@pytest.mark.parametrize(
    ("voters", "learners", "majority"),
    [("ab", "", "ab"), ("abc", "", "ab"), ("abcd", "", "abc"), ("abcde", "f", "abc")],
)
def test_a_majority_commits_at_once_and_the_others_get_one_batch(voters, learners, majority):
    cluster = busy(voters, learners)
    *_, index = [write(cluster) for _ in range(5)]
    assert (holders(cluster, index), cluster["a"].commit_index) == (majority, index)
    cluster.sent.clear()
    cluster.pass_time(BATCH_SECONDS)
    assert holders(cluster, index) == voters + learners
    batches = [len(each.entries) for each in cluster.said("a", AppendEntries) if each.entries]
    assert batches == [5] * (len(voters + learners) - len(majority))


def test_under_steady_load_an_entry_ends_the_batch_before_the_timer():
    cluster = busy()
    leader, began, sent_to_all = cluster["a"], cluster.now, []
    while cluster.now < began + 3.5 * BATCH_SECONDS:
        cluster.now += 0.35 * BATCH_SECONDS
        assert cluster.now < leader.leader.pacer.due
        sent_to_all.append(holders(cluster, write(cluster)) == "abc")
    assert sent_to_all[:9] == [False, False, True] * 3


def test_later_entries_do_not_postpone_the_first_that_is_held():
    cluster = busy()
    cluster.now += BATCH_SECONDS / 4
    first = write(cluster)
    cluster.now += BATCH_SECONDS / 2
    write(cluster)
    cluster.pass_time(BATCH_SECONDS / 2)
    assert holders(cluster, first) == "abc"


def test_a_follower_acknowledges_entries_before_it_applies_earlier_ones():
    cluster, committed = with_a_writing_follower()
    assert cluster["b"].applied_index < cluster["b"].commit_index == committed
    assert cluster["b"].deadline > cluster.now, "its driver must not spin meanwhile"
    cluster.finish_write("b")
    assert cluster["b"].applied_index == committed


def test_a_follower_that_keeps_getting_entries_builds_no_backlog():
    cluster = Cluster(members("abc"))
    cluster.elect("a").eligibility = {"c": Eligibility(priority=90)}
    cluster.slow_disks.add("b")
    for _ in range(5):
        cluster.now += 1.1 * BATCH_SECONDS
        write(cluster)
        assert cluster["b"].commit_index - cluster["b"].applied_index <= 2
    assert cluster["b"].commit_index >= 5


def test_a_follower_whose_disk_hangs_applies_at_the_next_heartbeat():
    cluster, committed = with_a_writing_follower()
    cluster.pass_time(cluster.options.heartbeat_interval)
    assert cluster["b"].applied_index == committed


def test_a_write_after_a_pause_goes_to_all_at_once():
    cluster = busy()
    cluster.pass_time(BATCH_SECONDS)
    assert holders(cluster, write(cluster)) == "abc"


@pytest.mark.parametrize(
    "eligibility", [{"b": Eligibility(Ability.WITNESS)}, {"c": Eligibility(priority=90)}]
)
def test_the_preferred_successor_has_every_committed_entry(eligibility):
    cluster = busy(eligibility=eligibility)
    assert holders(cluster, write(cluster)) == "ac"


def test_a_stalled_follower_costs_one_batch():
    cluster = busy()
    cluster.cut("a", "b")
    first = write(cluster)
    assert cluster["a"].commit_index < first
    cluster.pass_time(BATCH_SECONDS)
    assert cluster["a"].commit_index == first
    assert [write(cluster) == cluster["a"].commit_index for _ in range(5)] == [True] * 5


def test_a_slow_successor_does_not_slow_down_the_writes():
    cluster = busy(late="b")
    assert holders(cluster, write(cluster)) == "abc"


def test_heartbeats_do_not_wait():
    cluster = busy()
    write(cluster)
    cluster["a"].leader._heartbeat_due = cluster.now
    cluster["a"].tick(cluster.now)
    assert sorted(message.recipient for message in cluster.collect("a")) == ["b", "c"]


def test_a_transfer_does_not_wait():
    cluster = busy()
    write(cluster)
    cluster["a"].transfer(cluster.now, "c")
    cluster.deliver()
    assert cluster.leaders() == ["c"]


def test_a_change_of_members_does_not_wait():
    cluster = busy()
    write(cluster)
    leader = cluster["a"]
    larger = leader.log.configuration.with_member(member("d", voter=False))
    index = leader.change(cluster.now, larger)
    cluster.deliver()
    assert holders(cluster, index) == "abc"


def test_nothing_waits_while_a_change_of_members_is_uncommitted():
    cluster = busy()
    cluster.pass_time(2 * BATCH_SECONDS)
    cluster.slow_disks |= {"b", "c"}
    leader = cluster["a"]
    leader.change(cluster.now, leader.log.configuration.with_member(member("d", voter=False)))
    cluster.deliver()
    assert holders(cluster, write(cluster)) == "abc"


def test_followers_apply_in_batches_and_the_next_heartbeat_completes_them():
    cluster = busy()
    before = cluster["b"].applied_index
    *_, index = [write(cluster) for _ in range(5)]
    assert cluster["b"].applied_index == before
    cluster.pass_time(cluster.options.heartbeat_interval)
    assert cluster["b"].applied_index == cluster["c"].applied_index == index


def test_a_lost_connection_costs_nothing():
    cluster = busy()
    cluster.cut("a", "b")
    index = write(cluster)
    cluster["a"].unreachable(cluster.now, "b")
    cluster.deliver()
    assert cluster["a"].commit_index == index
