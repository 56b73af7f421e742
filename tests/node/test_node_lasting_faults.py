"""A majority that can work does so in time, despite slow disks, flapping links or a firewall."""

from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from nefia.api.remarks import causes
from tests.node.stuck_disks import form, serving
from tests.simulation.availability.bounds import HARMLESS_CUT_SECONDS, MAX_CUTS, Bounds

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes, nursery):
    nodes.net.backs_off = True
    return await form(nodes, nursery)


@pytest.mark.release
@pytest.mark.parametrize(
    ("slow", "sync"), [("n2 n3", 0.35), ("n2", 0.65), ("n3", 2.0), ("n2 n3", 2.0)]
)
async def test_survivors_with_slow_disks_take_over(services, nodes, slow, sync):
    for name in slow.split():
        nodes.disks[name].sync_seconds = sync
    nodes.crash("n1")
    limit = Bounds(timeout=1.0, sync=sync).services_after_kill
    await nodes.until(lambda: serving(services) - {"n1"}, limit)
    assert not services.lives.overlaps()


@pytest.fixture
async def slow_standby(nodes, nursery):
    """The only other server is slower than the witness."""
    nodes.witnesses = {"n3"}
    services = await form(nodes, nursery)
    nodes.disks["n2"].sync_seconds = 1.2
    return services


@asynccontextmanager
async def writing(nodes, payload):
    """Ask whichever node leads for two changes a second."""

    async def write():
        while True:
            for name, each in nodes.up.items():
                if each.raft.leader:
                    nodes.begin(name, "queue_push", payload=payload)
            await trio.sleep(0.5)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        yield
        nursery.cancel_scope.cancel()


async def flap(nodes, times, writes=0):
    """Cut n1 off for 0.7 s in every 3 s, with so many writes between two cuts."""
    for _ in range(times):
        nodes.isolate("n1")
        await trio.sleep(0.7)
        nodes.heal()
        for _ in range(writes or 1):
            if writes:
                nodes.begin("n3", "queue_push", payload="any", forward=True)
            await trio.sleep(2.3 / (writes or 1))


@pytest.mark.release
@pytest.mark.parametrize(("sync", "writes"), [(1.2, 3), (2.0, 0)])
async def test_a_slow_standby_replaces_a_flapping_leader_for_good(
    slow_standby, nodes, sync, writes
):
    nodes.disks["n2"].sync_seconds = sync
    await flap(nodes, MAX_CUTS + 2, writes)
    assert serving(slow_standby) == {"n2"}
    running = slow_standby.lives.running()
    await flap(nodes, 7, writes)  # This outlasts the suspicion of n1.
    assert slow_standby.lives.running() == running
    assert not slow_standby.lives.overlaps()


@pytest.mark.release
async def test_a_slow_leader_gives_the_lead_back_once_the_link_is_steady(slow_standby, nodes):
    await flap(nodes, MAX_CUTS + 2)
    assert serving(slow_standby) == {"n2"}
    for _ in range(30):  # The suspicion, and then the failback delay.
        nodes.begin("n3", "queue_push", payload="any", forward=True)
        await trio.sleep(1)
    assert serving(slow_standby) == {"n1"}


@pytest.mark.release
@pytest.mark.parametrize(("is_stalled", "heir", "limit"), [(False, "n2", 27), (True, "n1", 5)])
async def test_a_witness_waits_for_a_slow_server_but_not_for_a_stalled_one(
    slow_standby, nodes, is_stalled, heir, limit
):
    if is_stalled:
        nodes.disks["n2"].stall()
    nodes.up["n1"].node.replica.resign(causes.MajoritySilent(0.7), "n3", 0)
    await nodes.until(lambda: not serving(slow_standby), 1)
    await nodes.until(lambda: serving(slow_standby) - {"n3"}, limit)
    assert serving(slow_standby) == {heir}


@pytest.mark.release
async def test_an_unfit_leader_hands_over_to_a_slow_standby(slow_standby, nodes):
    slow_standby.links_down["n1"].set(True)
    await nodes.until(lambda: serving(slow_standby) == {"n2"}, 27)
    assert not slow_standby.lives.overlaps()


async def test_a_successor_that_missed_its_call_is_still_helped(services, nodes):
    nodes.crash("n3")
    nodes.up["n2"].raft.election.on_timeout_now = lambda message: None
    nodes.up["n1"].node.replica.resign(causes.MajoritySilent(0.7), "n2", 15)
    await nodes.until(lambda: serving(services) == {"n2"}, 3)


@pytest.mark.release
async def test_a_slow_leader_does_not_wait_long_for_a_quick_successor(services, nodes):
    for name in ("n2", "n3"):
        services.links_down[name].set(True)
    nodes.disks["n1"].sync_seconds = sync = 2.0
    for _ in range(4):  # The leader measures its disk, and has no successor yet.
        await nodes.push("n1", "any")
    for name in ("n2", "n3"):
        services.links_down[name].set(False)
        nodes.pause_at_timeout_now(name)
    with trio.fail_after(30):
        while not nodes.paused:
            nodes.begin("n1", "queue_push", payload="any")
            await trio.sleep(0.5)
    [other] = {"n2", "n3"} - nodes.paused
    term = nodes.up["n1"].raft.term
    # The old leader grants a pre-vote once its pending writes have ended.
    await nodes.until(lambda: nodes.up[other].raft.term > term, 2 * sync + 2)
    limit = Bounds(timeout=1.0, sync=sync).services_after_kill
    await nodes.until(lambda: serving(services) == {other}, limit)


@pytest.mark.release
async def test_a_quick_successor_gets_the_time_for_a_slow_voter(nodes, nursery):
    """The witness has a longer log than the slow server, and a shorter one than the leader."""
    nodes.witnesses = {"n3"}
    services = await form(nodes, nursery)
    nodes.disks["n2"].sync_seconds = sync = 2.0
    nodes.net.set_mtu("n1", "n2", 1400)
    await nodes.push("n1", "x" * 3000)
    nodes.net.set_mtu("n1", "n3", 1400)
    async with writing(nodes, "x" * 3000):
        limit = Bounds(timeout=1.0, sync=sync).services
        await nodes.until(lambda: serving(services) == {"n2"}, limit)


@pytest.mark.release
async def test_a_switchover_among_slow_disks_succeeds_at_its_first_attempt(services, nodes):
    for name in ("n2", "n3"):
        nodes.disks[name].sync_seconds = sync = 0.95
    limit = Bounds(timeout=1.0, sync=sync).services
    with capture_logs() as logs:
        async with writing(nodes, "any"):
            await trio.sleep(1.3)  # The followers are in the middle of a sync, with more to come.
            services.links_down["n1"].set(True)
            await nodes.until(lambda: serving(services) - {"n1"}, limit)
    assert [it for it in logs if it["event"] == "hand_over_failed"] == []


@pytest.mark.release
async def test_a_far_and_pausing_leader_lets_the_slow_server_take_over(slow_standby, nodes):
    """It loses each term at once, and is back before the slow server has stored that term."""
    nodes.disks["n2"].sync_seconds = sync = 2.1
    for name in ("n2", "n3"):
        nodes.net.add_delay("n1", name, 0.25, 0.02)
        nodes.net.add_delay(name, "n1", 0.25, 0.02)

    async def keep_pausing():
        while True:
            await trio.sleep(1.95)
            nodes.pause("n1")
            await trio.sleep(0.82)
            nodes.resume("n1")

    limit = Bounds(timeout=1.0, sync=sync, round_trip=0.4).services
    async with writing(nodes, "any"), trio.open_nursery() as nursery:
        nursery.start_soon(keep_pausing)
        await nodes.until(lambda: serving(slow_standby) == {"n2"}, limit)
        nursery.cancel_scope.cancel()


@pytest.mark.release
async def test_a_slow_target_keeps_its_time_if_the_leader_loses_its_lease(slow_standby, nodes):
    """The target is silent while it stores its vote, and the third voter is briefly cut off."""
    nodes.disks["n2"].sync_seconds = 2.0
    slow_standby.links_down["n1"].set(True)
    leader = nodes.up["n1"].raft
    term = leader.term
    await nodes.until(lambda: leader.leader and leader.leader.transfer_sent, 27)
    nodes.isolate("n3")
    await nodes.until(lambda: leader.leader is None, 1)
    nodes.heal()
    await nodes.until(lambda: any(it.raft.leader for it in nodes.up.values()), 13)
    assert nodes.up["n2"].raft.leader
    assert nodes.up["n2"].raft.term == term + 1


@pytest.mark.release
async def test_a_second_switchover_does_not_wait_long_for_a_quick_target(nodes, nursery):
    nodes.witnesses = {"n3"}
    services = await form(nodes, nursery)
    nodes.disks["n2"].sync_seconds = 1.2
    nodes.pause_at_timeout_now("n2")
    with capture_logs() as logs:
        services.links_down["n1"].set(True)
        await nodes.until(lambda: any(it["event"] == "hand_over_failed" for it in logs))
    nodes.disks["n2"].sync_seconds = 0
    await nodes.until(lambda: nodes.paused)
    term = nodes.up["n1"].raft.term
    await nodes.until(lambda: nodes.up["n1"].raft.term > term, 3)


@pytest.mark.release
async def test_a_leader_whose_link_flaps_gives_way_for_good(services, nodes):
    await flap(nodes, MAX_CUTS)
    assert serving(services) in ({"n2"}, {"n3"})
    running = services.lives.running()
    await flap(nodes, 8)
    assert services.lives.running() == running
    assert not services.lives.overlaps()


@pytest.mark.release
@pytest.mark.parametrize("ways", ["out", "in", "out in"])
async def test_writes_return_soon_if_only_the_leaders_datagrams_pass(services, nodes, ways):
    pairs = {"out": [("n1", "n2"), ("n1", "n3")], "in": [("n2", "n1"), ("n3", "n1")]}
    for way in ways.split():
        nodes.net.no_tcp.update(pairs[way])
    nodes.begin("n1", "queue_push", payload="lost")
    with trio.move_on_after(Bounds(timeout=1.0, sync=0.0).writes) as bound:
        successor = await nodes.new_leader("n1")
        await nodes.push(successor, "stored")
    assert not bound.cancelled_caught, "writes have not returned"
    await nodes.until(lambda: serving(services) == {successor}, 2)
    assert not services.lives.overlaps()


@pytest.mark.release
@pytest.mark.parametrize("cut_at", [1.2, 2.2, 3.8], ids=["first note", "offers", "election"])
async def test_a_brief_cut_leaves_time_for_another_until_writes_return(services, nodes, cut_at):
    nodes.net.no_tcp.update(pair for it in ("n2", "n3") for pair in (("n1", it), (it, "n1")))
    nodes.begin("n1", "queue_push", payload="lost")
    with trio.move_on_after(Bounds(timeout=1.0, sync=0.0).writes - HARMLESS_CUT_SECONDS) as bound:
        await trio.sleep(cut_at)
        for name in ("n1", "n2"):
            nodes.isolate(name)
        await trio.sleep(HARMLESS_CUT_SECONDS)
        nodes.heal()
        await nodes.push(await nodes.new_leader("n1"), "stored")
    assert not bound.cancelled_caught, "writes have not returned"
