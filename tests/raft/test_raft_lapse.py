"""Repeated heartbeats, resuming a term after a lapsed lease, and giving up."""

import math

import pytest
from attrs import evolve

from nefia.base.errors import NotLeader
from nefia.raft.core import Raft
from nefia.raft.effects import Superseded
from nefia.raft.entries import Entry, HardState, RepairState
from nefia.raft.lapse import PATIENCE_TIMEOUTS
from nefia.raft.leader import STORE_TERM_SECONDS
from nefia.raft.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    Resigned,
    TimeoutNow,
)
from tests.raft.raft_cluster import Cluster, members

DATAGRAMS = (Heartbeat, HeartbeatReply)


class Lossy(Cluster):
    """Also loses the messages of the classes in `lost`."""

    lost: tuple[type, ...] = ()

    def post(self, message: Message) -> None:
        if not isinstance(message, self.lost):
            super().post(message)


def led_by_a(voters: str = "abc") -> tuple[Lossy, Raft]:
    cluster = Lossy(members(voters))
    leader = cluster.elect("a")
    cluster.pass_time(2.0)
    return cluster, leader


def lapsed(voters: str = "abc") -> tuple[Lossy, Raft]:
    cluster, leader = led_by_a(voters)
    cluster.cut("a", voters[1:])
    cluster.pass_time(0.6)
    assert leader.lapse
    return cluster, leader


def test_a_healthy_cluster_repeats_nothing() -> None:
    cluster, _ = led_by_a()
    assert not cluster.said("a", Heartbeat)


def test_datagrams_alone_sustain_the_lease_and_the_followers() -> None:
    cluster, leader = led_by_a()
    before = leader.leader
    cluster.lost = (AppendEntries,)
    cluster.pass_time(3.0)
    assert leader.leader is before
    assert leader.lease_end > cluster.now + 0.35
    assert {raft.leader_id for raft in cluster.nodes.values()} == {"a"}


@pytest.mark.parametrize("phase", [0.0, 0.03, 0.06, 0.099])
def test_a_cut_of_350_ms_costs_no_lease_although_tcp_backs_off(phase: float) -> None:
    cluster, leader = led_by_a()
    before = leader.leader
    cluster.pass_time(phase)
    cluster.lost = (AppendEntries, *DATAGRAMS)
    cluster.pass_time(0.35)
    cluster.lost = (AppendEntries,)
    cluster.pass_time(0.6)
    assert leader.leader is before


def test_one_silent_follower_gets_a_datagram_a_round() -> None:
    cluster, _ = led_by_a()
    cluster.cut("c", "ab")
    cluster.pass_time(1.0)
    repeats = cluster.said("a", Heartbeat)
    assert {each.recipient for each in repeats} == {"c"}
    assert 7 <= len(repeats) <= 10


def test_it_gets_them_also_while_reads_begin_rounds() -> None:
    cluster, leader = led_by_a()
    cluster.cut("c", "ab")
    for token in range(50):
        leader.read(cluster.now, token)
        cluster.tick("a")
        cluster.pass_time(0.02)
    assert 7 <= len(cluster.said("a", Heartbeat)) <= 10


def test_a_datagram_delays_the_successor_like_any_heartbeat() -> None:
    cluster, leader = led_by_a()
    cluster.lost = (AppendEntries,)
    cluster.pass_time(3.0)
    tenure_end = leader.lease_end + leader.options.stop_budget
    cluster.crash("a")
    cluster.lost = ()
    cluster["b"].peer_lost(cluster.now, "a")
    cluster["c"].peer_lost(cluster.now, "a")
    cluster.pass_time(0.1)
    assert cluster["b"].leader.predecessors_end_at > tenure_end


def test_a_late_datagram_does_not_cancel_the_election_after_a_crash() -> None:
    cluster, leader = led_by_a()
    cluster.crash("a")
    for name in "bc":
        cluster[name].peer_lost(cluster.now, "a")
        late = Heartbeat(sender="a", recipient=name, term=leader.term, round=9, tenure_ms=1000)
        cluster[name].step(cluster.now, late)
    cluster.pass_time(0.1)
    assert cluster.leaders() == ["b"]


def test_a_node_with_amnesia_answers_no_datagram() -> None:
    cluster, leader = led_by_a()
    cluster.crash("b")
    cluster.disks["b"].hard_state = HardState(leader.term, repair=RepairState(1))
    cluster.start("b")
    cluster.cut("c", "a")
    cluster.lost = (AppendEntries,)
    cluster.pass_time(0.6)
    assert not cluster.leaders()


def test_a_lapsed_leader_is_no_leader() -> None:
    cluster, leader = lapsed()
    assert (leader.state_name, leader.leader_id) == ("Follower", None)
    assert leader.lease_end == -math.inf
    with pytest.raises(NotLeader):
        leader.propose(cluster.now, [b"x"])


@pytest.mark.parametrize("seconds", [0.6, 1.0, 2.0, 9.0])
def test_it_is_back_in_its_term_as_soon_as_a_total_cut_ends(seconds: float) -> None:
    cluster, leader = led_by_a()
    term = leader.term
    cluster.lost = (object,)
    cluster.pass_time(seconds)
    assert not cluster.leaders()
    cluster.lost = ()
    cluster.pass_time(leader.options.repeat_interval)
    assert (cluster.leaders(), leader.term) == (["a"], term)
    assert leader.lease_end > cluster.now + 0.45
    leader.propose(cluster.now, [b"x"])
    cluster.pass_time(0.2)
    assert cluster.commands("b") == [b"x"]


def test_it_has_its_lease_again_before_tcp_works() -> None:
    cluster, leader = lapsed()
    cluster.lost = (AppendEntries,)
    cluster.dropped.clear()
    cluster.pass_time(leader.options.repeat_interval)
    assert leader.lease_end > cluster.now


def test_without_datagrams_the_answer_to_a_late_heartbeat_brings_it_back() -> None:
    cluster, leader = lapsed()
    cluster.lost = DATAGRAMS
    cluster.dropped.clear()
    cluster.post(cluster.said("a", AppendEntries)[-1])
    cluster.deliver()
    assert leader.lease_end > cluster.now


def test_an_answer_to_a_round_before_the_lapse_gives_no_lease() -> None:
    cluster, leader = lapsed()
    late = cluster.said("b", AppendReply)[-1]
    cluster.queue += [late, late]
    cluster.deliver()
    assert leader.leader
    assert not cluster.refused
    assert leader.lease_end == -math.inf


def test_an_answer_that_has_waited_for_a_frozen_leader_does_not_hide_the_lapse() -> None:
    cluster, leader = led_by_a()
    leader.step(cluster.now + 60.0, cluster.said("b", AppendReply)[-1])
    assert not leader.leader


def test_a_resumed_leader_still_waits_for_its_predecessor() -> None:
    cluster, _ = led_by_a()
    cluster["a"].resign(cluster.now, "a test")
    cluster.deliver()
    [name] = cluster.leaders()
    raft = cluster[name]
    due = raft.leader.predecessors_end_at
    cluster.lost = (object,)
    cluster.pass_time(0.55)
    raft.become_pre_candidate("a test")
    cluster.lost = ()
    cluster.pass_time(0.03)
    assert raft.leader.predecessors_end_at == due > cluster.now


def test_a_minority_does_not_bring_it_back() -> None:
    cluster, leader = lapsed("abcde")
    cluster.dropped -= {("a", "b"), ("b", "a")}
    cluster.pass_time(0.2)
    assert cluster.said("b", HeartbeatReply)
    assert not leader.leader


def test_its_questions_delay_no_election() -> None:
    """It can send but hears nothing, so the others must not go on taking it for the leader."""
    cluster, _ = led_by_a()
    cluster.dropped = {("b", "a"), ("c", "a")}
    cluster.pass_time(1.6)
    assert cluster.leaders() == ["b"]


def test_a_later_term_ends_the_lapse_and_is_reported() -> None:
    cluster, leader = lapsed()
    cluster.pass_time(0.6)
    cluster.lost = (AppendEntries,)
    cluster.dropped.clear()
    cluster.pass_time(0.03)
    assert (leader.lapse, cluster.leaders()) == (None, ["b"])
    assert any(isinstance(notice, Superseded) for notice in cluster.notices["a"])


def test_it_does_not_spoil_an_election_that_has_begun() -> None:
    cluster, leader = lapsed()
    cluster.now = cluster["b"].election.due
    cluster.wake("b")
    cluster.arrive(next(m for m in cluster.queue if isinstance(m, PreVote) and m.recipient == "c"))
    late = Heartbeat(sender="a", recipient="c", term=leader.term, round=9, tenure_ms=1000)
    cluster["c"].step(cluster.now, late)
    cluster.deliver()
    assert cluster.leaders() == ["b"]


def fail_disk(cluster: Cluster, raft: Raft) -> None:
    raft.write_failed(cluster.now)
    raft.halted = False


def change_log(cluster: Cluster, raft: Raft) -> None:
    raft.log.append([Entry(raft.log.last_index + 1, raft.term, b"x")])


def restart(cluster: Cluster, raft: Raft) -> None:
    cluster.crash("a")
    cluster.start("a")


@pytest.mark.parametrize(
    "end",
    [
        lambda cluster, raft: raft.resign(cluster.now, "a test"),
        lambda cluster, raft: raft.forbid_resumption(),
        fail_disk,
        change_log,
        restart,
    ],
    ids=["resign", "forbid", "disk", "log", "restart"],
)
def test_a_lapse_can_be_made_final(end) -> None:
    cluster, leader = lapsed()
    term = leader.term
    end(cluster, leader)
    cluster.dropped.clear()
    cluster["a"].step(cluster.now, HeartbeatReply(sender="b", recipient="a", term=term, round=0))
    assert not cluster["a"].leader


def test_a_forbidden_resumption_outlasts_the_lease() -> None:
    cluster, leader = led_by_a()
    leader.forbid_resumption()
    cluster.cut("a", "bc")
    cluster.pass_time(0.6)
    assert not leader.lapse
    assert cluster.said("a", Resigned)


def test_no_term_is_resumed_after_timeout_now() -> None:
    cluster, leader = led_by_a()
    cluster.cut("a", "bc")
    leader.transfer(cluster.now, "b")
    cluster.pass_time(0.6)
    assert cluster.said("a", TimeoutNow)
    assert not leader.leader
    assert not leader.lapse


def test_it_stops_asking_in_the_end() -> None:
    cluster, leader = lapsed()
    cluster.pass_time(PATIENCE_TIMEOUTS)
    assert not leader.lapse


def test_a_leader_that_resumes_in_vain_gives_up_and_the_others_campaign_at_once() -> None:
    cluster, leader = lapsed()
    cluster.dropped = {("b", "a"), ("c", "a")}
    leader.step(cluster.now, cluster.said("b", AppendReply)[-1])
    assert leader.leader
    cluster.pass_time(0.55)
    assert cluster.leaders() == ["b"]
    assert str(cluster["b"].campaign_cause) == "a has given up"
    assert cluster["b"].leader.predecessors_end_at > cluster.now + 0.9, "it still has to wait"


class WithFarVoter(Cluster):
    """The answers of d elect a leader and end its lapses, but never confirm a round."""

    def post(self, message: Message) -> None:
        is_late = isinstance(message, AppendReply | HeartbeatReply) and message.round
        if not (message.sender == "d" and is_late):
            super().post(message)


def elected_while_c_stores_the_term() -> tuple[Cluster, Raft]:
    cluster = WithFarVoter(members("abcd"))
    cluster.slow_disks.add("c")
    return cluster, cluster.elect("a")


def test_a_new_leader_outwaits_a_voter_that_is_storing_its_term() -> None:
    cluster, leader = elected_while_c_stores_the_term()
    term = leader.term
    cluster.pass_time(5.0)
    assert leader.lease_end < cluster.now
    cluster.slow_disks.clear()
    cluster.finish_write("c")
    cluster.pass_time(1.0)
    assert (cluster.leaders(), leader.term) == (["a"], term)
    assert leader.lease_end > cluster.now


def test_a_new_leader_does_not_wait_for_ever_for_a_silent_voter() -> None:
    cluster, _ = elected_while_c_stores_the_term()
    cluster.pass_time(STORE_TERM_SECONDS - 0.1)
    assert not cluster.said("a", Resigned)
    cluster.pass_time(0.7)
    assert cluster.said("a", Resigned)


def test_cuts_two_seconds_apart_never_cost_the_term() -> None:
    cluster, leader = led_by_a()
    term = leader.term
    for _ in range(10):
        cluster.cut("a", "bc")
        cluster.pass_time(0.6)
        cluster.dropped.clear()
        cluster.pass_time(2.0)
    assert (cluster.leaders(), leader.term) == (["a"], term)


def test_a_heartbeat_that_arrives_after_giving_up_stops_no_election() -> None:
    cluster, leader = lapsed()
    late = cluster.said("a", AppendEntries)[-1]
    cluster.dropped.clear()
    leader.forbid_resumption()
    cluster.deliver()
    for name in "bc":
        cluster[name].step(cluster.now, evolve(late, recipient=name))
    cluster.pass_time(0.05)
    assert cluster.leaders() == ["b"]


def test_the_second_copy_of_the_news_does_not_split_the_vote() -> None:
    """`Resigned` comes both as a datagram and on the connection."""
    cluster, leader = led_by_a()
    term, c = leader.term, cluster["c"]
    resigned = Resigned(sender="a", recipient="c", term=term)
    c.step(cluster.now, resigned)
    place = {"last_log_index": c.log.last_index, "last_log_term": term}
    c.step(cluster.now, PreVote(sender="b", recipient="c", term=term, round=1, **place))
    due = c.election.due
    c.step(cluster.now, resigned)
    assert c.election.due == due


def test_a_liar_that_gives_up_a_term_leaves_nobody_deaf_to_its_leader() -> None:
    cluster, leader = led_by_a("abcde")
    cluster.crash("e")
    cluster.cut("b", "acd")
    cluster.pass_time(1.2)
    cluster["b"].step(cluster.now, Heartbeat(sender="e", recipient="b", term=leader.term, round=1))
    cluster["b"].step(cluster.now, Resigned(sender="e", recipient="b", term=leader.term))
    cluster.dropped.clear()
    cluster.pass_time(3.0)
    assert cluster["b"].leader_id == "a"


def test_only_the_leader_can_give_up() -> None:
    cluster, leader = led_by_a()
    cluster["b"].step(cluster.now, Resigned(sender="c", recipient="b", term=leader.term))
    assert cluster["b"].election.hears_leader


def alive(sender: str, term: int) -> HeartbeatReply:
    return HeartbeatReply(sender=sender, recipient="a", term=term, round=0)


@pytest.mark.parametrize("terms_later", [-1, 0, 1])
def test_only_an_answer_of_the_same_term_ends_a_lapse(terms_later: int) -> None:
    cluster, raft = lapsed()
    raft.step(cluster.now, alive("b", raft.term + terms_later))
    assert cluster.leaders() == (["a"] if terms_later == 0 else [])


def test_a_lapsed_leader_does_not_spoil_an_election_that_it_has_backed() -> None:
    cluster, raft = lapsed()
    request = PreVote(
        sender="b",
        recipient="a",
        term=raft.term,
        round=7,
        last_log_index=raft.log.last_index,
        last_log_term=raft.log.last_term,
    )
    raft.step(cluster.now, request)
    assert not raft.leader, "a request does not show that b hears a"
    raft.step(cluster.now, alive("c", raft.term))
    assert not raft.leader


def test_a_new_leader_may_resume_although_it_never_had_a_lease() -> None:
    cluster = Lossy(members("abc"))
    cluster.lost = (AppendEntries, Heartbeat)
    raft = cluster.elect("a")
    for voter in "bc":
        raft.step(cluster.now, alive(voter, raft.term))
    cluster.pass_time(0.6)
    assert raft.lapse
    assert not raft.lapse.awaited
