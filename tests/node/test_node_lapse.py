"""What becomes of the services when the leader's lease lapses, and perhaps returns."""

import math
from functools import partial

import pytest
import trio

from nefia.api.remarks.causes import NewerTerm, WriteFailed
from nefia.base.errors import DiskFailed, NefiaError, NoLeader
from nefia.hub.peers.replicated_state import ReplicaTunnelStore
from nefia.raft.messages import HeartbeatReply
from tests.node.cluster import Cluster
from tests.node.lapses import formed, lapse, resume
from tests.node.service_stubs import TUNNEL, Life, ServiceCluster

pytestmark = pytest.mark.slow

KEPT_SECONDS = 0.3
STOP_SECONDS = 0.1
"""The time that a stub guard takes to remove a kept tunnel."""


@pytest.fixture
async def services(nodes: Cluster, nursery: trio.Nursery) -> ServiceCluster:
    return await formed(nodes, nursery, "a", TUNNEL, "b")


def lives_of(services: ServiceCluster, name: str) -> list[Life]:
    return [life for life in services.lives.lives if life.service == name]


def states(services: ServiceCluster) -> list[str]:
    return [each.state for each in services.cluster.up["n1"].node.services.status()]


def stall_disks(services: ServiceCluster) -> None:
    for disk in services.cluster.disks.values():
        disk.stall()


def release_disks(services: ServiceCluster) -> None:
    for disk in services.cluster.disks.values():
        disk.release()


async def test_a_tunnel_outlasts_a_brief_lapse_and_the_rest_restarts_in_order(services) -> None:
    leader = services.cluster.up["n1"]
    term = leader.raft.term
    await lapse(services)
    assert states(services) == ["stopped", "running", "stopped"]
    assert not leader.node.leads
    await resume(services)
    await trio.sleep(5)
    assert [life.service for life in services.lives.lives] == ["a", TUNNEL, "b", "a", "b"]
    assert states(services) == ["running"] * 3
    assert services.guards["n1"].begun == [term, term]
    assert "fencing" not in leader.node.status().warning


async def test_a_frozen_daemon_gets_its_tunnel_back(services) -> None:
    services.cluster.pause("n1")
    await trio.sleep(0.6)
    services.cluster.resume("n1")
    await trio.sleep(5)
    assert [life.service for life in services.lives.lives] == ["a", TUNNEL, "b", "a", "b"]
    assert states(services) == ["running"] * 3


async def test_a_read_fails_at_once_although_a_waking_leader_finds_an_answer(
    nodes, nursery
) -> None:
    await nodes.form("n1", "n2", "n3")
    leader, errors = nodes.up["n1"], []

    async def read() -> None:
        try:
            await leader.node.replica.read()
        except NefiaError as error:
            errors.append(type(error))

    nodes.isolate("n1")
    nursery.start_soon(read)
    await trio.sleep(0.01)
    nodes.pause("n1")
    await trio.sleep(0.6)
    nodes.heal()
    nodes.resume("n1")
    late = HeartbeatReply(sender="n2", recipient="n1", term=leader.raft.term, round=1)
    leader.node.replica.receive([late])
    await trio.sleep(1)
    assert leader.node.leads
    assert errors == [NoLeader]


def campaigns(nodes: Cluster, name: str) -> list[str]:
    """Return what the history says about how the current term was won and resumed."""
    process = nodes.up[name]
    kinds = (
        each.kind for each in process.machine.history_after(0) if each.term == process.raft.term
    )
    return [kind for kind in kinds if kind in ("elected", "resumed")]


async def test_a_lapse_just_after_an_election_records_no_second_election(nodes) -> None:
    await nodes.form("n1", "n2", "n3")
    replica = nodes.up["n2"].node.replica
    lead = replica.lead

    async def lead_in_isolation(term: int) -> None:
        replica.lead = lead
        nodes.isolate("n2")
        await lead(term)

    replica.lead = lead_in_isolation
    nodes.up["n1"].node.replica.resign(WriteFailed(), "n2")
    await nodes.until(lambda: replica.raft.lapse is not None)
    nodes.heal()
    await trio.sleep(3)
    assert campaigns(nodes, "n2") == ["elected", "resumed"]


async def test_a_sole_voter_that_was_frozen_has_never_lost_its_majority(nodes) -> None:
    await nodes.form("n1")
    await trio.sleep(1)
    nodes.pause("n1")
    await trio.sleep(2)
    nodes.resume("n1")
    await trio.sleep(2)
    assert campaigns(nodes, "n1") == ["elected"]


async def test_after_the_extension_all_restart_in_the_same_term(services) -> None:
    term = services.cluster.up["n1"].raft.term
    await lapse(services)
    await trio.sleep(KEPT_SECONDS)
    assert states(services) == ["stopped"] * 3
    await resume(services)
    await trio.sleep(0.2)
    running = [(life.node, life.service, life.term) for life in services.lives.running()]
    assert running == [("n1", name, term) for name in ("a", TUNNEL, "b")]
    assert len(lives_of(services, TUNNEL)) == 2


async def test_a_tunnel_is_up_exactly_while_it_is_kept_or_started_again(services) -> None:
    node, term = services.cluster.up["n1"].node, services.cluster.up["n1"].raft.term
    is_started = partial(node.services.supervisor.is_started, TUNNEL)
    store = ReplicaTunnelStore(node.replica, TUNNEL, list, is_started)
    await lapse(services)
    assert store.leads_in(term)
    await trio.sleep(KEPT_SECONDS)
    stall_disks(services)
    await resume(services)
    assert not store.leads_in(term)
    release_disks(services)
    await services.cluster.until(lambda: store.leads_in(term))


@pytest.mark.parametrize("cause", ["switchover", "failure"])
async def test_a_tunnel_is_still_up_when_it_is_told_to_stop(services, cause) -> None:
    """Otherwise it may end the copying of its connections, just before it hands the newest over."""
    node, term = services.cluster.up["n1"].node, services.cluster.up["n1"].raft.term
    supervisor = node.services.supervisor
    store = ReplicaTunnelStore(node.replica, TUNNEL, list, partial(supervisor.is_started, TUNNEL))
    tunnel = supervisor.find(TUNNEL).service
    stop, were_up = tunnel.stop, []

    async def note_and_stop(reason: str) -> None:
        were_up.append(store.leads_in(term))
        await stop(reason)

    tunnel.stop = note_and_stop
    if cause == "switchover":
        await services.cluster.ask("n1", "transfer_leader")
    else:
        tunnel.fail()
        await trio.sleep(0.05)
    assert were_up == [True]
    assert not store.leads_in(term)


async def test_a_kept_tunnel_is_gone_before_the_successor_starts(services) -> None:
    ended = await lapse(services)
    await services.cluster.until(lambda: len(lives_of(services, TUNNEL)) == 2)
    assert lives_of(services, TUNNEL)[0].end == pytest.approx(ended + 0.4, abs=0.02)
    assert not services.lives.overlaps()


async def test_with_stalled_disks_the_tunnel_goes_on_and_nothing_restarts(services) -> None:
    await lapse(services)
    stall_disks(services)
    await resume(services)
    await trio.sleep(5)
    assert [life.service for life in services.lives.running()] == [TUNNEL], "no new `acquired`"
    errors = [each.error or "" for each in services.cluster.up["n1"].node.services.status()]
    assert ["once a change commits" in each for each in errors] == [True, False, True]
    release_disks(services)
    await services.cluster.until(lambda: len(services.lives.running()) == 3)
    assert len(lives_of(services, TUNNEL)) == 1


@pytest.mark.release
@pytest.mark.parametrize("is_acquired", [False, True])
async def test_a_kept_tunnel_is_still_watched(services, is_acquired) -> None:
    await lapse(services)
    if not is_acquired:
        stall_disks(services)
    await resume(services)
    await trio.sleep(1)
    services.guards["n1"].services[1].fail()
    await trio.sleep(0.1)
    assert services.cluster.up["n1"].node.services.view(TUNNEL).failures == 1
    assert states(services)[1] != "running"
    release_disks(services)
    await services.cluster.until(lambda: len(services.lives.running()) == 3)


async def test_a_tunnel_that_a_reload_removes_meanwhile_does_not_stay(services) -> None:
    await lapse(services)
    await services.reload("n1")
    await resume(services)
    await trio.sleep(1)
    assert lives_of(services, TUNNEL)[0].end < math.inf


@pytest.mark.parametrize("cause", ["resignation", "disk", "stop"])
async def test_any_other_end_stops_a_kept_tunnel_at_once(services, cause) -> None:
    node = services.cluster.up["n1"].node
    await lapse(services)
    asked = trio.current_time()
    if cause == "resignation":
        node.replica.resign(WriteFailed())
    elif cause == "disk":
        node.replica.fail(DiskFailed("the disk has failed"))
    else:
        await node.services.stand_down("the test says so")
        assert not services.lives.running()
    await trio.sleep(STOP_SECONDS + 0.01)
    assert lives_of(services, TUNNEL)[0].end <= asked + STOP_SECONDS + 0.01


async def test_a_later_term_fences_a_kept_tunnel(services) -> None:
    leader = services.cluster.up["n1"]
    await lapse(services)
    await trio.sleep(KEPT_SECONDS - 0.04)
    leader.node.replica.learn_term("n2", leader.raft.term + 1)
    assert not services.lives.running()


async def test_the_lease_of_another_term_does_not_keep_a_tunnel(services) -> None:
    leader = services.cluster.up["n1"]
    await lapse(services)
    leader.node.replica.observers.clear()  # They would end it first.
    await leader.node.replica.ask(lambda _: leader.raft.become_follower(99, None, NewerTerm("n2")))
    for _ in range(10):
        leader.node.services.renewed(leader.clock.now() + 0.5)
        await trio.sleep(0.05)
    assert not services.lives.running()


async def test_released_waits_until_a_kept_tunnel_is_gone(services) -> None:
    leader, guard = services.cluster.up["n1"], services.guards["n1"]
    await lapse(services)
    over, is_clean = guard.over, trio.Event()

    async def slow_clean_up() -> None:
        await is_clean.wait()
        await over()

    guard.over = slow_clean_up
    await resume(services)
    await trio.sleep(1)
    assert [life.service for life in services.lives.running()] == [TUNNEL]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.node.services.stand_down, "the test says so")
        await trio.sleep(0.01)
        is_clean.set()
        await services.cluster.until(lambda: not leader.machine.service_lease.held)
        assert not services.lives.running()


async def test_a_term_is_not_resumed_after_a_planned_stop(services) -> None:
    leader = services.cluster.up["n1"]
    await leader.node.services.stand_down("the test says so")
    services.cluster.isolate("n1")
    await services.cluster.until(lambda: leader.raft.leader is None)
    assert leader.raft.lapse is None


async def test_a_renewal_that_just_misses_the_guard_moves_nothing(services) -> None:
    leader, guard = services.cluster.up["n1"], services.guards["n1"]
    term, renewed, ends = leader.raft.term, leader.node.services.renewed, guard.lease_end
    leader.node.services.renewed = lambda lease_end: None
    await leader.clock.sleep_until(ends - 0.001)
    guard.is_deaf = True
    renewed(leader.raft.lease_end)
    await trio.sleep(0.002)
    guard.is_deaf, leader.node.services.renewed = False, renewed
    renewed(leader.raft.lease_end)
    await trio.sleep(3)
    assert [life.service for life in services.lives.lives] == ["a", TUNNEL, "b", "a", "b"]
    assert (leader.node.leads, leader.raft.term) == (True, term)


async def test_an_acknowledgement_that_is_read_too_late_moves_nothing(services) -> None:
    """The daemon stands still for almost a lease, just after it has passed on a renewal."""
    leader, guard = services.cluster.up["n1"], services.guards["n1"]
    term, acknowledged, ends, over = leader.raft.term, guard.on_lease, guard.lease_end, guard.over

    async def read_the_answer_first() -> None:
        guard.on_lease, guard.over = acknowledged, over
        acknowledged(leader.raft.lease_end)
        await over()

    guard.on_lease, guard.over = lambda lease_end: None, read_the_answer_first
    await leader.clock.sleep_until(ends + 3)
    assert [life.service for life in services.lives.lives] == ["a", TUNNEL, "b", "a", "b"]
    assert (leader.node.leads, leader.raft.term) == (True, term)


async def test_the_renewals_of_a_kept_tunnel_do_not_prolong_the_tenure(services) -> None:
    """The daemon reads of the guard's lapse, and of a renewal, before it sees its own deadline."""
    services.guards["n1"].lapse("a renewal has come too late")
    await trio.sleep(3)
    assert [life.service for life in services.lives.running()] == [TUNNEL, "a", "b"]


async def test_a_planned_stop_that_a_freeze_breaks_off_ends_the_term(nodes, nursery) -> None:
    """A sole voter leads on after a freeze, but the task that would have resigned is cancelled."""
    services = ServiceCluster(nodes, nursery, ("a",))
    await nodes.form("n1")
    await nodes.until(services.lives.running)
    await nodes.up["n1"].node.services.stand_down("the test says so")
    nodes.pause("n1")
    await trio.sleep(2)
    nodes.resume("n1")
    await trio.sleep(5)
    assert services.lives.running()


@pytest.mark.release
async def test_status_says_why_nothing_restarts_with_stalled_disks(nodes, nursery) -> None:
    services = await formed(nodes, nursery, "a")
    await lapse(services)
    stall_disks(services)
    await resume(services)
    await trio.sleep(2)
    assert "once a change commits" in (nodes.up["n1"].node.services.view("a").error or "")
    release_disks(services)


@pytest.mark.release
async def test_kept_services_have_no_outage(nodes, nursery) -> None:
    services = await formed(nodes, nursery, TUNNEL)
    node, term = nodes.up["n1"].node, nodes.up["n1"].raft.term
    await lapse(services)
    assert node.member_health.own.serving_term == term
    await resume(services)
    await trio.sleep(3)
    assert node.member_health.own.serving_term == term
    assert "failover" not in [each.kind for each in nodes.up["n1"].machine.history_after(0)]
    await lapse(services)
    await trio.sleep(KEPT_SECONDS)
    assert not node.member_health.own.serving_term
