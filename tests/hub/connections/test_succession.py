"""Which entries a new leader puts into its kernel, and which it deletes."""

from __future__ import annotations

import pytest
import trio

from nefia.hub.connections.copy import Batch
from nefia.hub.connections.succession import Succession
from tests.hub.connections.samples import DEVICES, VIRTUAL_IP, tcp
from tests.hub.connections.stub_node import Node

SERVED_TERM = 5
CONNECTION = tcp(1, 40_000)


def former_leader(node: Node, nursery: trio.Nursery) -> Succession:
    """Return a tunnel that had one connection when it stopped."""
    succession = Succession("wg0", node, nursery)
    succession.serve(SERVED_TERM, [VIRTUAL_IP], lambda: True)
    ledger = succession._serving.ledger
    ledger.devices = DEVICES
    ledger.add(CONNECTION)
    succession.end()
    return succession


@pytest.mark.parametrize(("terms_later", "insertions"), [(0, 0), (1, 0), (2, 1)])
async def test_a_leader_inserts_its_own_entries_only_if_another_may_have_led(
    nursery, terms_later, insertions
):
    node = Node()
    succession = former_leader(node, nursery)
    succession.insert_copy(SERVED_TERM + terms_later)
    await succession.admit({})
    assert len(node.inserted) == insertions
    assert node.deleted == [CONNECTION.original], "its device is gone in any case"


async def test_a_former_leader_inserts_the_copy_of_its_successor(nursery):
    node = Node()
    succession = former_leader(node, nursery)
    succession.take(Batch("wg0", SERVED_TERM + 1, 0, 0, [CONNECTION], [], is_complete=True))
    succession.insert_copy(SERVED_TERM + 2)
    await succession.admit({})
    assert len(node.inserted) == 1
