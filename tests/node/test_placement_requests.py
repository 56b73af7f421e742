"""What the leader records and answers when an operator moves, drains or stops something."""

import math

import pytest
import trio

from nefia.api.cluster import ServiceChanged
from nefia.api.history import Drained, ServiceSwitched, Undrained
from nefia.api.members import Changed, Transferred
from nefia.api.remarks import causes
from nefia.base.errors import (
    CannotServe,
    NotFound,
    NotLeader,
    NotMember,
    PeerUnreachable,
    ServiceFailed,
)
from nefia.state.cluster.placement import PASSED_OVER, YES, Attempts, Strikes
from nefia.state.commands import Remember
from tests.node.staged import START_MS, TERM, seconds_taken
from tests.node.staged_switchover import SwitchingNode


async def test_a_switchover_passes_the_leader_over_and_clears_the_targets_record(nursery):
    node = SwitchingNode(nursery)
    for name in "bc":
        node.set_strikes(name, Strikes(1, START_MS))
        node.remember(Remember(PASSED_OVER, name, YES))
    node.gave_up("bc", "db")
    assert (await node.requests.transfer("c", "new kernel")).leader_id == "c"
    assert node.reasons == [causes.Requested("new kernel")]
    assert node.placement.passed_over == {"a", "b"}
    assert list(node.placement.strikes) == ["b"]
    assert node.placement.attempts == {"db": Attempts({"b": ""})}


async def test_a_switchover_to_the_leader_itself_does_nothing(nursery):
    node = SwitchingNode(nursery)
    assert await node.requests.transfer("a", "") == Transferred("a", TERM)
    assert (node.replica.committed, node.services.stops) == ([], [])


async def test_a_switchover_that_is_refused_changes_no_record(nursery):
    node = SwitchingNode(nursery)
    node.report("b", reason="eth0 is down")
    with pytest.raises(CannotServe):
        await node.requests.transfer("b", "")
    assert node.replica.committed == []


async def test_a_switchover_that_fails_leaves_the_leader_its_priority_and_its_own_say(nursery):
    node = SwitchingNode(nursery)
    node.services.stop_seconds = 2
    node.play_out = node.abort
    during = []
    node.after(1, lambda: during.append(node.transfers.lock.cause))
    with pytest.raises(PeerUnreachable):
        await node.requests.transfer("b", "")
    assert (during, node.transfers.lock.cause) == ([causes.Requested()], None)
    assert node.placement.passed_over == frozenset()


async def test_the_leader_decides_again_as_soon_as_a_switchover_is_cancelled(nursery):
    node = SwitchingNode(nursery)
    node.services.stop_seconds = math.inf
    events = []
    node.after(1, lambda: events.append(node.health.changed))
    with trio.move_on_after(2):
        await node.requests.transfer("b", "")
    assert events[0].is_set()


async def test_a_drain_and_its_end_are_each_recorded_once(nursery):
    node = SwitchingNode(nursery, "abc", "d")
    for is_new in (True, False):
        assert await node.requests.drain("d", "new disk", force=False) == Changed(is_new)
        assert node.placement.drained == {"d"}
    for is_new in (True, False):
        assert await node.requests.resume("d", "done") == Changed(is_new)
        assert node.placement.drained == frozenset()
    assert node.history.events == [(Drained("d"), "d", "new disk"), (Undrained("d"), "d", "done")]
    assert trio.current_time() == 0


async def test_the_last_eligible_node_is_drained_only_by_force(nursery):
    node = SwitchingNode(nursery)
    node.report("ac", reason="eth0 is down")
    with pytest.raises(CannotServe, match="b is the last node that can run the services"):
        await node.requests.drain("b", "", force=False)
    assert await node.requests.drain("b", "", force=True) == Changed(True)


@pytest.mark.parametrize(
    ("is_serving", "witnesses", "seconds"), [(True, "bc", 3), (False, "", 3), (False, "bc", 0)]
)
async def test_a_drain_of_the_leader_waits_if_it_will_step_down(
    nursery, is_serving, witnesses, seconds
):
    node = SwitchingNode(nursery)
    node.services.is_serving = is_serving
    node.report(witnesses, may_lead=False)
    node.after(3, node.follow, None)
    assert await seconds_taken(node.requests.drain("a", "", force=True)) == seconds


@pytest.mark.parametrize(("term", "seconds"), [(TERM + 1, 3), (TERM, 30)])
async def test_a_drain_waits_until_a_new_term_or_for_half_a_minute(nursery, term, seconds):
    node = SwitchingNode(nursery)
    node.services.unfenced = lambda seconds: ["db"]  # That is no failure while it still serves.
    node.after(3, setattr, node.raft, "term", term)
    assert await seconds_taken(node.requests.drain("a", "", force=False)) == seconds


async def test_a_drain_reports_services_that_were_left_behind(nursery):
    node = SwitchingNode(nursery)
    node.services.unfenced = lambda seconds: ["db"]
    nursery.start_soon(node.leader_placement.run)
    with pytest.raises(ServiceFailed, match="fencing has failed on a, and db may still run"):
        await node.requests.drain("a", "", force=False)


@pytest.mark.parametrize(
    "ask",
    [lambda it: it.drain("x", "", force=True), lambda it: it.resume("x", "")],
    ids=["drain", "resume"],
)
async def test_only_a_member_is_drained_or_resumed_and_only_the_leader_says_so(nursery, ask):
    node = SwitchingNode(nursery)
    with pytest.raises(NotMember) as raised:
        await ask(node.requests)
    assert raised.value.message == "x is not a member of this cluster"
    assert raised.value.hint == "see nefia cluster members"
    node.follow("b")
    with pytest.raises(NotLeader):
        await ask(node.requests)


async def test_a_follower_refuses_even_requests_that_would_do_nothing(nursery):
    node = SwitchingNode(nursery)
    node.follow("b")
    with pytest.raises(NotLeader):
        await node.requests.transfer("a", "")
    with pytest.raises(NotLeader):
        await node.requests.set_service_running("db", runs=True, reason="")


async def test_a_service_is_stopped_or_started_once_and_shown_as_it_is_afterwards(nursery):
    node = SwitchingNode(nursery)
    states = {"db": "running"}

    async def settle(name):
        states[name] = "stopped" if name in node.placement.stopped else "running"

    node.services.view = states.__getitem__
    node.services.settle = settle
    switch = node.requests.set_service_running
    assert await switch("db", runs=False, reason="backup") == ServiceChanged(True, "stopped")
    assert await switch("db", runs=False, reason="again") == ServiceChanged(False, "stopped")
    assert await switch("db", runs=True, reason="done") == ServiceChanged(True, "running")
    assert node.history.events == [
        (ServiceSwitched("db", "stopped"), None, "backup"),
        (ServiceSwitched("db", "started"), None, "done"),
    ]


async def test_an_unknown_service_is_not_recorded_as_stopped(nursery):
    node = SwitchingNode(nursery)
    with pytest.raises(NotFound):
        await node.requests.set_service_running("db", runs=False, reason="")
    assert node.replica.committed == []
