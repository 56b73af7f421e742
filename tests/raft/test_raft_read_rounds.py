"""A round for reads asks only the quickest majority."""

import pytest

from nefia.raft.messages import AppendEntries, Heartbeat, HeartbeatReply
from tests.raft.raft_cluster import Cluster, members


def led_by_a(names="abc"):
    cluster = Cluster(members(names))
    leader = cluster.elect("a")
    cluster.pass_time(0.2)
    return cluster, leader


def asked_for_a_read(cluster, token=1):
    before = len(cluster.sent)
    cluster["a"].read(cluster.now, token)
    cluster.deliver()
    return "".join(each.recipient for each in cluster.sent[before:] if each.sender == "a")


@pytest.mark.parametrize(("names", "asked"), [("a", ""), ("abc", "b"), ("abcde", "bc")])
def test_a_read_asks_no_more_than_a_majority(names, asked):
    cluster, _ = led_by_a(names)
    assert asked_for_a_read(cluster) == asked
    assert len(cluster.reads["a"]) == 1


def test_it_asks_the_follower_that_answered_first():
    cluster, leader = led_by_a()
    cluster.cut("b", "a")
    cluster.pass_time(leader.options.heartbeat_interval)
    assert asked_for_a_read(cluster) == "c"
    assert len(cluster.reads["a"]) == 1


@pytest.mark.parametrize("has_datagrams", [True, False])
def test_another_follower_confirms_the_read_if_that_one_falls_silent(has_datagrams):
    cluster, leader = led_by_a()
    cluster.lost = () if has_datagrams else (Heartbeat, HeartbeatReply)
    cluster.cut("b", "a")
    assert asked_for_a_read(cluster) == "b"
    assert not cluster.reads["a"]
    options = leader.options
    cluster.pass_time(options.repeat_interval if has_datagrams else options.heartbeat_interval)
    assert len(cluster.reads["a"]) == 1
    assert asked_for_a_read(cluster, token=2) == "c"


def test_the_other_follower_gets_its_heartbeats_during_constant_reads():
    cluster, leader = led_by_a()
    cluster.sent.clear()
    for token in range(100):
        asked_for_a_read(cluster, token)
        cluster.pass_time(leader.options.heartbeat_interval / 10)
    heartbeats = [each for each in cluster.said("a", AppendEntries) if each.recipient == "c"]
    assert 9 <= len(heartbeats) <= 11
