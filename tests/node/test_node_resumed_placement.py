"""A leader that resumes its term has had no predecessor, so it blames nobody."""

import pytest
import trio

from nefia.state.cluster.placement import CALLED, FIRST_FAILBACK_MS, SERVED
from nefia.state.commands import Remember
from tests.node.lapses import formed, lapse, resume
from tests.node.moving import run_on

pytestmark = pytest.mark.slow


@pytest.mark.release
async def test_a_lapse_does_not_undo_a_switchover(nodes, nursery):
    services = await formed(nodes, nursery, "a", "b")
    await nodes.ask("n1", "transfer_leader", to="n2")
    await run_on(services, "n2")
    nodes.up["n2"].node.member_health.update(priority=200)
    await nodes.ask("n2", "transfer_leader", to="n1")
    await run_on(services, "n1")
    await trio.sleep(2)
    leader = nodes.up["n1"]
    term = leader.raft.term
    await lapse(services)
    await resume(services)
    await trio.sleep(FIRST_FAILBACK_MS / 1000 + 3)
    assert (leader.node.leads, leader.raft.term) == (True, term)
    assert not leader.node.member_health.placement.strikes


async def test_a_transfer_that_a_lapse_has_prevented_is_no_strike_against_its_target(
    nodes, nursery
):
    services = await formed(nodes, nursery, "a", "b")
    node = nodes.up["n1"].node
    await node.replica.change(Remember(SERVED, CALLED, "n2"))
    await lapse(services)
    await resume(services)
    await trio.sleep(1)
    assert (node.member_health.placement.strikes, node.member_health.placement.called) == ({}, "")
