"""A majority that can work does so in time, despite slow disks, flapping links or a firewall."""

import pytest
import trio

from tests.node.test_node_stuck import form, serving
from tests.simulation.availability.bounds import MAX_CUTS, Bounds


@pytest.fixture
async def services(nodes, nursery):
    nodes.net.backs_off = True
    return await form(nodes, nursery)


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


async def test_a_witness_does_not_overtake_a_slow_successor(slow_standby, nodes):
    for _ in range(MAX_CUTS + 4):
        nodes.isolate("n1")
        await trio.sleep(0.7)
        nodes.heal()
        await trio.sleep(2.3)
    await nodes.until(lambda: serving(slow_standby) == {"n2"}, 15)
    assert not slow_standby.lives.overlaps()


async def test_an_unfit_leader_hands_over_to_a_slow_standby(slow_standby, nodes):
    slow_standby.links_down["n1"].set(True)
    await nodes.until(lambda: serving(slow_standby) == {"n2"}, 27)
    assert not slow_standby.lives.overlaps()


async def test_a_leader_whose_link_flaps_gives_way_for_good(services, nodes):
    async def flap(times):
        for _ in range(times):
            nodes.isolate("n1")
            await trio.sleep(0.7)
            nodes.heal()
            await trio.sleep(2.3)

    await flap(MAX_CUTS)
    assert serving(services) in ({"n2"}, {"n3"})
    running = services.lives.running()
    await flap(8)
    assert services.lives.running() == running
    assert not services.lives.overlaps()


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
