"""A leader that does not get to run its services gives way, whatever keeps it from doing so."""

import pytest
import trio

from tests.node.moving import leaders
from tests.node.stuck_disks import THREE, flap, form, serving, warning

pytestmark = pytest.mark.release


def never_begin(services, *names):
    """Make these nodes' guards pass every check, but never accept a tenure."""

    async def begin(*_):
        await trio.sleep_forever()

    for name in names:
        services.guards[name].begin = begin


async def test_a_leader_that_begins_no_tenure_gives_way_and_is_suspect(nodes, nursery):
    services = await form(nodes, nursery)
    never_begin(services, "n2")
    await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(7)
    assert nodes.leader == "n2"
    await nodes.until(lambda: serving(services), 4)
    await trio.sleep(1)
    assert nodes.up[nodes.leader].raft.eligibility["n2"].ability.name == "SUSPECT"


async def test_an_unknown_cause_that_all_share_moves_the_lead_ever_less(nodes, nursery):
    services = await form(nodes, nursery)
    never_begin(services, *THREE)
    await nodes.ask("n1", "transfer_leader", to="n2")
    await trio.sleep(40)
    assert len(leaders(services)) <= 1 + len(THREE) + 2
    await trio.sleep(40)
    assert len(leaders(services)) <= 1 + 2 * len(THREE) + 1


async def test_a_slow_start_moves_nothing(nodes, nursery):
    services = await form(nodes, nursery)
    services.guards["n2"].services[0].start_seconds = 9.8
    await nodes.ask("n1", "transfer_leader", to="n2")
    await nodes.until(lambda: len(services.lives.running()) == 2, 11)
    assert leaders(services) == ["n1", "n2"]


async def test_the_wait_for_a_predecessor_moves_nothing(nodes, nursery):
    services = await form(nodes, nursery)
    nodes.crash("n1")
    for name in ("n2", "n3"):
        nodes.up[name].raft.store_tenure(14_000)
    leader = await nodes.new_leader("n1")
    await nodes.restart("n1")
    await trio.sleep(12)
    assert leaders(services) == ["n1", leader]
    await nodes.until(lambda: serving(services) == {leader}, 4)


async def test_stopped_services_move_nothing(nodes, nursery):
    services = await form(nodes, nursery)
    for name in ("a", "b"):
        await nodes.ask("n1", "service_stop", name=name)
    await trio.sleep(12)
    assert leaders(services) == ["n1"]


async def test_lapses_that_keep_the_services_from_starting_are_no_interruptions(nodes, nursery):
    services = await form(nodes, nursery)
    never_begin(services, "n1")
    await nodes.ask("n1", "transfer_leader", to="n2")
    await nodes.ask("n2", "transfer_leader", to="n1")
    await trio.sleep(0.2)
    await flap(nodes, 3, pause=0.5)
    await nodes.until(lambda: serving(services), 3)
    assert "lost its majority" not in warning(nodes, "n1")
