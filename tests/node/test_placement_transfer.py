"""The steps of a switchover, and what the operator is told when one of them fails."""

import math
from contextlib import suppress

import pytest
import trio

from nefia.api.history import Switchover
from nefia.api.members import Transferred
from nefia.api.remarks import causes
from nefia.base.errors import (
    CannotServe,
    ChangeInProgress,
    Conflict,
    NoQuorum,
    NotLeader,
    NotMember,
    OutcomeUnknown,
    PeerUnreachable,
)
from nefia.node.placement.leadership_transfer import allowance
from nefia.node.placement.survey_messages import NOTES, Starved
from tests.node.staged import LOG_END, TERM
from tests.node.staged_switchover import SwitchingNode

CAUSE = causes.Requested("new kernel")
SEE_MEMBERS = "see nefia cluster members -o wide"
SEE_STATUS = "see nefia cluster status"
STOPPED = "the services have stopped, and start after an election; "


async def refusal(node, kind, to, **options):
    """Return the message and the hint of a switchover that must fail before it stops anything."""
    with pytest.raises(kind) as raised:
        await node.transfers.transfer(to, CAUSE, **options)
    assert (node.services.stops, node.raft_transfers, raised.value.changed) == ([], [], False)
    return raised.value.message, raised.value.hint


async def switch_over(node, *, leaves=False, **options):
    """Switch over to `b`. A daemon that leaves chooses `b` too, if the voters are equal."""
    return await (
        node.transfers.leave() if leaves else node.transfers.transfer("b", CAUSE, **options)
    )


async def failure(node, kind, **options):
    """Return the error of a switchover to `b` that fails after the stop."""
    with pytest.raises(kind) as raised:
        await switch_over(node, **options)
    assert len(node.services.stops) == 1
    return raised.value


async def successor(node, to=None, **options):
    return (await node.transfers.transfer(to, CAUSE, **options)).leader_id


@pytest.mark.parametrize(("to", "named", "leader"), [("c", "c", "c"), (None, "", "b")])
async def test_a_switchover_is_recorded_and_reports_its_phases(nursery, to, named, leader):
    node = SwitchingNode(nursery)
    await trio.sleep(20)
    node.history.seconds = 0.25
    node.services.stop_seconds = 3
    node.catch_up_seconds = 0.5
    node.election_seconds = 2
    phases = {"record_ms": 250, "stop_ms": 3000, "catch_up_ms": 500, "election_ms": 2000}
    assert await node.transfers.transfer(to, CAUSE) == Transferred(leader, TERM + 1, phases)
    assert node.history.events == [(Switchover("a", CAUSE), named, "")]
    assert (node.reasons, node.services.stops) == ([CAUSE], ["new kernel"])
    assert node.raft_transfers == [(leader, 6 * 0.25)]


async def test_a_flooded_history_holds_a_switchover_up_for_half_a_second(nursery):
    node = SwitchingNode(nursery)
    node.history.seconds = math.inf
    assert (await node.transfers.transfer("b", CAUSE)).phases["record_ms"] == 500


@pytest.mark.parametrize(("sync_seconds", "seconds"), [(0, 0), (2, 12), (60, 15)])
def test_a_successor_gets_six_syncs_of_a_disk_that_counts_as_working(sync_seconds, seconds):
    assert allowance(sync_seconds) == seconds


# The choice.


async def test_the_best_voter_is_awaited_although_another_has_caught_up(nursery):
    node = SwitchingNode(nursery)
    node.services.is_serving = False
    node.report("c", priority=80)
    node.progress["c"].match_index = 0
    node.after(0.995, setattr, node.progress["c"], "match_index", LOG_END)
    assert await successor(node) == "c"
    assert node.raft_transfers == [("c", pytest.approx(6))]  # Its disk may be that slow.


@pytest.mark.parametrize(("priority", "seconds"), [(50, 0), (80, 1.2)])
async def test_a_lagging_voter_is_given_up_for_one_that_is_ready(nursery, priority, seconds):
    node = SwitchingNode(nursery)
    node.report("b", priority=priority)
    node.lag("b")
    assert await node.transfers.require_successor(None, able=True) == ("c", LOG_END)
    assert trio.current_time() == pytest.approx(seconds)


@pytest.mark.parametrize(("far", "leader"), [("b", "c"), ("bc", "b")])
async def test_a_voter_that_is_too_far_away_is_the_last_resort(nursery, far, leader):
    node = SwitchingNode(nursery)
    for name in far:
        node.progress[name].answer_seconds.append(0.42)
    assert await successor(node) == leader


@pytest.mark.parametrize(("lost", "leader"), [("b", "c"), ("bc", "b")])
async def test_the_choice_is_made_again_once_the_services_have_stopped(nursery, lost, leader):
    node = SwitchingNode(nursery)
    node.services.stop_seconds = 2
    node.after(1, node.lag, lost)
    assert await successor(node) == leader


# Refusals, which stop no service.


@pytest.mark.parametrize("to", ["a", "d", "stranger"])
async def test_the_target_must_be_another_voter(nursery, to):
    assert await refusal(SwitchingNode(nursery, "abc", "d"), NotMember, to) == (
        f"{to} is not another voter of this cluster",
        "see nefia cluster members",
    )


def stall(node, names):
    for name in names:
        node.progress[name].is_stalled = True


def starve(node, names):
    stall(node, names)
    for name in names:
        node.survey.receive(name, NOTES.encode(Starved(300)))


def get_stuck(node):
    node.surveyed("a", is_stuck=True, can_commit=False, black_holes=("b", "c"))


LOST = "large messages from a to b, c are lost"


@pytest.mark.parametrize(
    ("to", "arrange", "reason"),
    [
        ("b", lambda node: node.lag("b"), "b has not caught up"),
        ("b", lambda node: node.silence("b"), "b does not answer"),
        (None, lambda node: node.lag("bc"), "no other voter has caught up"),
        (None, lambda node: node.silence("bc"), "no other voter answers"),
        (
            "b",
            lambda node: stall(node, "b"),
            "the disk has stalled on b, or CPU time is too short there",
        ),
        ("b", lambda node: starve(node, "b"), "CPU time is too short on b"),
        ("b", lambda node: (node.lag("b"), get_stuck(node)), LOST),
        (
            "b",
            lambda node: node.surveyed("b", can_commit=False),
            "b reaches no majority that can store entries",
        ),
    ],
)
async def test_a_target_that_is_not_ready_is_refused_with_the_reason(nursery, to, arrange, reason):
    node = SwitchingNode(nursery)
    arrange(node)
    message = f"{reason}, so this node stays the leader"
    assert await refusal(node, PeerUnreachable, to) == (message, SEE_MEMBERS)


@pytest.mark.parametrize(
    ("timeout", "patience", "seconds"), [(1, 0, 1.2), (1, 10, 11.2), (2, 0, 2.2)]
)
async def test_a_target_has_until_a_stalled_disk_would_show(nursery, timeout, patience, seconds):
    node = SwitchingNode(nursery, heartbeat_timeout=timeout)
    node.lag("b")
    await refusal(node, PeerUnreachable, "b", patience=patience)
    assert trio.current_time() == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("arrange", "reason"),
    [
        (
            lambda node: stall(node, "cde"),
            "the disk has stalled on c, d, e, or CPU time is too short there",
        ),
        (lambda node: starve(node, "cde"), "CPU time is too short on c, d, e"),
        (
            lambda node: (stall(node, "c"), starve(node, "de")),
            "the disk has stalled on c, or CPU time is too short there, "
            "and CPU time is too short on d, e",
        ),
        (lambda node: stall(node, "cd"), "no majority stores new entries"),
        (get_stuck, LOST),
    ],
)
async def test_a_leader_that_commits_nothing_keeps_its_services(nursery, arrange, reason):
    node = SwitchingNode(nursery, "abcde")
    node.raft.commit_index -= 1
    arrange(node)
    message = f"{reason}, so this node stays the leader"
    assert await refusal(node, NoQuorum, "b") == (message, SEE_STATUS)


async def test_stalled_disks_are_not_blamed_while_everything_is_committed(nursery):
    node = SwitchingNode(nursery)
    stall(node, "bc")
    await refusal(node, PeerUnreachable, "b")


async def test_a_disk_that_stalls_with_the_switchovers_own_entry_is_noticed(nursery):
    node = SwitchingNode(nursery)
    node.history.seconds = 0.25
    node.after(0.1, stall, node, "b")
    await refusal(node, PeerUnreachable, "b", patience=3)
    assert trio.current_time() == pytest.approx(0.25 + 4.2)


@pytest.mark.parametrize("leaves", [False, True])
async def test_one_check_is_enough_if_no_service_could_stop_in_vain(nursery, leaves):
    node = SwitchingNode(nursery)
    node.services.is_serving = leaves
    node.history.seconds = 0.25
    node.after(0.1, node.lag, "bc")
    assert (await switch_over(node, leaves=leaves)).leader_id == "b"


async def test_a_target_that_becomes_unfit_meanwhile_is_refused(nursery):
    node = SwitchingNode(nursery)
    node.history.seconds = 0.25
    node.after(0.1, lambda: node.report("b", reason="eth0 is down"))
    await refusal(node, CannotServe, "b")


@pytest.mark.parametrize("lag", [0, 1])
async def test_a_node_that_loses_the_lead_meanwhile_says_so(nursery, lag):
    node = SwitchingNode(nursery)
    node.services.is_serving = False
    node.history.seconds = 0.25
    node.lag("b", lag)
    node.after(0.1, node.follow, "c")
    await refusal(node, NotLeader, "b")
    await refusal(node, NotLeader, "stranger")


async def test_an_unfit_target_is_refused_while_some_node_is_eligible(nursery):
    node = SwitchingNode(nursery)
    node.services.is_serving = False
    node.report("bc", reason="eth0 is down")
    message = "b could not run the services: eth0 is down"
    assert await refusal(node, CannotServe, "b") == (message, SEE_MEMBERS)
    node.report("a", reason="eth0 is down")
    assert await successor(node, "b") == "b"


@pytest.mark.parametrize("why", ["leaves", "is_detour"])
async def test_a_witness_may_take_over_from_a_node_that_leaves_or_in_a_detour(nursery, why):
    node = SwitchingNode(nursery)
    node.report("bc", may_lead=False)
    assert (await switch_over(node, **{why: True})).leader_id == "b"


async def test_a_target_with_drift_is_refused_while_a_voter_without_it_answers(nursery):
    node = SwitchingNode(nursery, "abcd")
    node.health.drift_of = lambda name: "services" if name == "b" else ""
    node.health.refresh()
    node.progress["c"].match_index = 0
    assert await refusal(node, CannotServe, "b") == (
        "the configuration of b differs from the leader's, so it would undo a change: services",
        "give b the leader's configuration and reload nefia there, or choose c",
    )
    node.silence("cd")
    assert await successor(node, "b") == "b"


# After the services have stopped.


async def test_the_transfer_waits_for_a_change_of_membership(nursery):
    node = SwitchingNode(nursery)
    node.leader.changing = True
    node.after(2, setattr, node.leader, "changing", False)
    assert (await node.transfers.transfer("b", CAUSE)).phases["catch_up_ms"] == 2000


async def test_a_node_that_loses_the_lead_during_a_change_of_membership_transfers_nothing(nursery):
    node = SwitchingNode(nursery)
    node.leader.changing = True
    node.after(2, node.follow, "c")
    await failure(node, NotLeader)
    assert (trio.current_time(), node.raft_transfers) == (2, [])


async def test_a_transfer_that_raft_aborts_ends_in_a_resignation(nursery):
    node = SwitchingNode(nursery)
    node.play_out = node.abort
    error = await failure(node, PeerUnreachable)
    assert error.message == "b did not catch up in time, so the transfer was aborted"
    assert error.hint == STOPPED + "see the lag in nefia cluster members -o wide"
    assert node.replica.resignations == [(causes.TransferFailed(),)]


@pytest.mark.parametrize(("leaves", "seconds"), [(False, 10), (True, 2)])
async def test_the_wait_for_the_target_is_limited(nursery, leaves, seconds):
    node = SwitchingNode(nursery)
    node.catch_up_seconds = math.inf
    error = await failure(node, OutcomeUnknown, leaves=leaves)
    assert error.message == "b has not caught up yet, and may still become the leader"
    assert (error.hint, error.changed) == (STOPPED + SEE_STATUS, "unknown")
    assert trio.current_time() == seconds


@pytest.mark.parametrize(("leader_id", "term"), [("a", TERM), (None, TERM + 1)])
async def test_the_catch_up_and_the_election_share_ten_seconds(nursery, leader_id, term):
    node = SwitchingNode(nursery)
    await trio.sleep(1)
    node.catch_up_seconds = 3
    node.election_seconds = math.inf
    node.after(4, node.follow, leader_id, term)
    error = await failure(node, OutcomeUnknown)
    assert error.message == "leadership was transferred to b, but no new leader is known yet"
    assert (error.hint, error.changed) == (STOPPED + SEE_STATUS, True)
    assert trio.current_time() == 11


async def test_a_node_that_is_elected_again_reports_the_failure(nursery):
    node = SwitchingNode(nursery)
    node.election_seconds = math.inf
    node.after(2, setattr, node.raft, "term", TERM + 2)
    error = await failure(node, PeerUnreachable)
    assert error.message == "b did not become the leader, so this node leads again"
    assert error.hint == STOPPED + "run nefia cluster members to see whether b answers"


# One at a time.


@pytest.mark.parametrize("seconds", [0.1, 1, 2.5, 3.5], ids=["record", "stop", "catch-up", "vote"])
async def test_a_second_switchover_is_refused_and_does_not_disturb_the_first(nursery, seconds):
    node = SwitchingNode(nursery)
    node.history.seconds = 0.25
    node.services.stop_seconds = 2
    node.catch_up_seconds = node.election_seconds = 1
    async with trio.open_nursery() as both:
        both.start_soon(node.transfers.transfer, "b", causes.HigherPriority("b"))
        await trio.sleep(seconds)
        for to in ("a", "c", None):
            with pytest.raises(ChangeInProgress):
                await node.requests.transfer(to, "")
    assert node.raft.leader_id == "b"
    assert (len(node.services.stops), node.replica.resignations) == (1, [])
    assert node.replica.committed == []


@pytest.mark.parametrize("is_abandoned", [False, True])
async def test_an_exit_waits_until_an_earlier_switchover_has_its_successor(nursery, is_abandoned):
    node = SwitchingNode(nursery)
    node.catch_up_seconds = node.election_seconds = 1

    async def first():
        with trio.move_on_after(0.75 if is_abandoned else math.inf):
            await node.requests.transfer("c", "")

    nursery.start_soon(first)
    await trio.sleep(0.5)
    assert (await node.transfers.leave()).leader_id == "c"
    assert len(node.raft_transfers) == 1


async def test_an_exit_makes_its_own_switchover_if_the_earlier_one_is_refused(nursery):
    node = SwitchingNode(nursery)
    node.lag("c")

    async def first():
        with suppress(PeerUnreachable):
            await node.requests.transfer("c", "")

    nursery.start_soon(first)
    await trio.sleep(0.5)
    assert (await node.transfers.leave()).leader_id == "b"


async def test_an_exit_does_not_wait_for_the_slow_target_of_an_automatic_switchover(nursery):
    node = SwitchingNode(nursery)
    node.lag("c")

    async def first():
        with pytest.raises(Conflict, match="called off: the daemon is stopping"):
            await node.transfers.transfer("c", causes.HigherPriority("c"), patience=10)

    async with trio.open_nursery() as both:
        both.start_soon(first)
        await trio.sleep(0.5)
        assert (await node.transfers.leave()).leader_id == "b"
    assert trio.current_time() == 0.5


async def test_it_is_too_late_to_cancel_once_the_services_stop(nursery):
    node = SwitchingNode(nursery)
    node.services.stop_seconds = 2
    async with trio.open_nursery() as both:
        both.start_soon(node.requests.transfer, "b", "")
        await trio.sleep(1)
        with pytest.raises(Conflict, match="already stopping") as raised:
            await node.requests.cancel_transfer("")
    assert "another reason" not in raised.value.message
    assert "finishes_jobs" in raised.value.hint
    assert node.raft.leader_id == "b"
