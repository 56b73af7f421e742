"""A leader is judged by its results, against what the others have shown at the same time."""

import pytest
import trio

from nefia.diagnosis.why import explain
from nefia.state.cluster import placement
from tests.node.lapses import formed
from tests.node.moving import break_on, leaders
from tests.node.service_stubs import TUNNEL
from tests.node.stuck_disks import THREE, flap, form, nothing_moves, serving, stall, warning

pytestmark = pytest.mark.slow


@pytest.fixture
async def services(nodes, nursery):
    nodes.net.backs_off = True
    return await form(nodes, nursery)


# Disks.


async def test_a_stalled_leader_resigns_after_two_timeouts(nodes, nursery):
    services = await form(nodes, nursery)
    stall(nodes, "n1")
    await nodes.push("n1", 1)
    await nothing_moves(services, 1.9)
    await nodes.new_leader("n1", seconds=0.3)


@pytest.mark.release
async def test_followers_that_stall_just_after_the_leader_are_found_out(services, nodes):
    stall(nodes, "n1")
    await nodes.push("n1", 1)
    await trio.sleep(0.5)
    stall(nodes, "n3")
    await nothing_moves(services, 5)
    assert "It stays, because no other node has shown" in str(explain(nodes.up["n1"].node.status()))


@pytest.mark.release
@pytest.mark.parametrize(("later_seconds", "stays"), [(0.8, True), (1.7, False)])
async def test_the_leaders_disk_may_come_back_a_little_later(services, nodes, later_seconds, stays):
    stall(nodes, *THREE)
    nodes.begin("n1", "queue_push", payload=1)
    await trio.sleep(4)
    for name in ("n2", "n3"):
        nodes.disks[name].release()
    await trio.sleep(later_seconds)
    nodes.disks["n1"].release()
    await trio.sleep(2)
    assert (serving(services) == {"n1"}) is stays


@pytest.mark.release
async def test_a_voter_that_waits_for_the_stalled_disk_does_not_keep_the_leader(services, nodes):
    nodes.up["n1"].raft.leader.progress["n3"].fetching = True
    stall(nodes, "n1")
    nodes.begin("n1", "queue_push", payload=1)
    await nodes.push(await nodes.new_leader("n1", seconds=3), 2)


@pytest.mark.release
@pytest.mark.parametrize(("slow", "stays"), [(["n1"], False), (THREE, True)])
async def test_a_slow_disk_costs_the_lead_unless_all_share_it(services, nodes, slow, stays):
    for name in slow:
        nodes.disks[name].sync_seconds = 1.5
    for number in range(16):
        nodes.begin("n1", "queue_push", payload=number)
        await trio.sleep(0.5)
    assert (leaders(services) == ["n1"]) is stays


@pytest.mark.release
async def test_a_leader_that_writes_out_of_step_with_an_equal_disk_stays(services, nodes):
    """A majority then stores each entry before it does, although n2's disk is no quicker."""
    for name in ("n1", "n2"):
        nodes.disks[name].sync_seconds = 2.0
    for number in range(24):
        nodes.begin("n1", "queue_push", payload=number)
        await trio.sleep(0.5)
        if number == 8:
            stall(nodes, "n1")
        if number == 13:
            nodes.disks["n1"].release()
    assert leaders(services) == ["n1"]


@pytest.mark.release
async def test_the_surveys_end_with_the_stall(services, nodes):
    stall(nodes, "n1")
    await nodes.push("n1", 1)
    await trio.sleep(1.5)
    nodes.disks["n1"].release()
    await nothing_moves(services, 3)
    dials = len(nodes.net.dials)
    await trio.sleep(3)
    assert len(nodes.net.dials) == dials


# Lapses.


@pytest.mark.parametrize("pause", [0.1, 1.5, 15])
@pytest.mark.release
async def test_the_third_interruption_moves_the_lead_and_is_a_warning(services, nodes, pause):
    await flap(nodes, 2, pause=pause)
    assert nodes.up["n1"].node.leads
    assert "lost its majority" not in warning(nodes, "n1")
    await flap(nodes, 1, pause=2.5)
    assert serving(services) in ({"n2"}, {"n3"})
    assert "lost its majority 3 times" in warning(nodes, "n1")


@pytest.mark.release
async def test_cuts_that_all_nodes_share_move_nothing(services, nodes):
    await flap(nodes, 5, is_shared=True)
    assert set(leaders(services)) == {"n1"}
    assert "lost its majority 5 times" in warning(nodes, "n1")


@pytest.mark.release
async def test_cuts_that_interrupt_nothing_never_count(nodes, nursery):
    services = await formed(nodes, nursery, TUNNEL)
    await flap(nodes, 5, seconds=0.55, pause=0.3)
    await trio.sleep(2)
    assert (leaders(services), services.lives.running()) == (["n1"] * 6, services.lives.lives)
    assert not warning(nodes, "n1")


@pytest.mark.release
async def test_a_priority_does_not_bring_the_lead_back_to_a_bad_link(services, nodes, monkeypatch):
    monkeypatch.setattr(placement, "FIRST_FAILBACK_MS", 4000)
    monkeypatch.setattr(placement, "FIRST_SUSPICION_MS", 1000)
    services.prefer("n1", 90)
    await flap(nodes, 8, seconds=0.52, pause=1.48)
    assert leaders(services) == [*["n1"] * 4, "n2"]
    assert "It makes way for n1 in about" in str(explain(nodes.up[nodes.leader].node.status()))
    await nodes.until(lambda: serving(services) == {"n1"}, 6)


@pytest.mark.release
async def test_a_shared_cut_neither_moves_the_lead_nor_excuses_later_ones(services, nodes):
    await flap(nodes, 2)
    await flap(nodes, 1, is_shared=True)
    assert set(leaders(services)) == {"n1"}
    await flap(nodes, 2)
    assert serving(services) in ({"n2"}, {"n3"})


@pytest.mark.release
async def test_a_service_that_is_down_anyway_is_not_interrupted(nodes, nursery):
    services = await formed(nodes, nursery, TUNNEL, "a")
    break_on(services, "a", *THREE)
    await trio.sleep(12)
    await nodes.ask(nodes.leader, "transfer_leader", to="n1")
    await trio.sleep(5)
    await flap(nodes, 4, seconds=0.55, pause=0.3)
    assert leaders(services)[-5:] == ["n1"] * 5
    assert "lost its majority" not in warning(nodes, "n1")


@pytest.mark.release
async def test_a_leader_that_has_resigned_is_suspect(services, nodes):
    """Otherwise a witness that succeeds it might hand the lead straight back."""
    await flap(nodes, 3, pause=2)
    assert nodes.up[nodes.leader].raft.eligibility["n1"].ability.name == "SUSPECT"


# Busy machines, and long waits.


def delay_calls(calls, seconds):
    ask = calls.ask

    async def ask_late(*arguments):
        await trio.sleep(seconds)
        return await ask(*arguments)

    calls.ask = ask_late


@pytest.mark.release
async def test_a_late_probe_is_no_black_hole_while_disks_are_slow(services, nodes):
    for name in THREE:
        nodes.disks[name].sync_seconds = 2.0
    for second in range(12):
        if second == 5:
            delay_calls(nodes.up["n1"].node.calls, 1.7)
        nodes.begin("n1", "queue_push", payload=second)
        await nothing_moves(services, 1)
        assert "MTU" not in warning(nodes, "n1")


@pytest.mark.release
async def test_a_resignation_waits_a_moment_for_the_better_voter(services, nodes):
    await nodes.ask("n1", "drain", id="n2")
    delay_calls(nodes.up["n3"].node.calls, 0.15)
    stall(nodes, "n1")
    await nodes.push("n1", 1)
    assert await nodes.new_leader("n1") == "n3"


@pytest.mark.release
async def test_the_status_explains_the_wait_for_a_long_tenure(services, nodes):
    nodes.isolate("n1")
    await trio.sleep(0.1)
    nodes.up["n2"].raft.store_tenure(30_000)
    leader = await nodes.new_leader("n1")
    await trio.sleep(1)
    assert "an earlier leader with a longer heartbeat_timeout" in warning(nodes, leader)
