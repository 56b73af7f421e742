"""A leader waits for its predecessor, wherever a lapse interrupts it."""

import pytest
import trio
from attrs import evolve

from nefia.raft.timing import Options
from nefia.services.tenure import TenureManager
from tests.node import service_stubs
from tests.node.service_stubs import InnerService, Lives

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("frozen_seconds", [0.0, 0.6])
async def test_a_lapse_just_before_the_wait_does_not_skip_it(
    nodes, nursery, monkeypatch, frozen_seconds
) -> None:
    monkeypatch.setattr(service_stubs, "MAX_STOP_SECONDS", 1000.0)
    lives, usual = Lives(), nodes.settings

    def without_guard(process) -> None:
        service = InnerService(process, lives, nursery, lambda _: None)
        process.node.services = TenureManager(process.node, process.clock, [service], guard=None)
        nodes.settings = usual  # Only the first node has the long tenure.

    def freeze_before_the_wait(node) -> None:
        replica, lead = node.replica, node.services.lead

        async def frozen():
            del replica.inherited_state
            machine = await replica.inherited_state()
            trio.lowlevel.current_clock().jump(frozen_seconds)
            replica.receive([])  # Trio may run a peer's task before the one that it has woken.
            return machine

        async def lead_once(term: int) -> None:
            node.services.lead, replica.inherited_state = lead, frozen
            await lead(term)

        node.services.lead = lead_once

    nodes.started = without_guard
    nodes.settings = evolve(usual, options=Options(heartbeat_timeout=10, election_timeout=10))
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lives.running)
    for name in ("n2", "n3"):
        freeze_before_the_wait(nodes.up[name].node)
    nodes.isolate("n1")
    await trio.sleep(12)
    assert [life.node for life in lives.running()] in (["n2"], ["n3"])
    assert lives.overlaps() == []
