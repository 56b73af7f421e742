"""Which connections tell a node the term of a member."""

import pytest
import trio
from attrs import evolve

from nefia.net.interfaces import PeerTarget
from tests.net.net_driver import Meshes, small
from tests.node.simulated import run_simulated
from tests.waiting import eventually

simulated = pytest.mark.trio(run=run_simulated)

SOON_SECONDS = 0.1
"""This is much less than the time to the next ping."""


@pytest.fixture
async def pair(nursery):
    a, b = await Meshes(nursery).connected("a", "b")
    await trio.sleep(SOON_SECONDS)
    return a, b


@simulated
async def test_a_message_of_an_earlier_term_is_answered_on_its_own_lane(pair) -> None:
    a, b = pair
    b.mesh.set_peers({})
    b.events.term = 5
    a.mesh.send(small("a", "b", term=4))
    await trio.sleep(SOON_SECONDS)
    assert ("b", 5) in a.events.heard


@simulated
async def test_an_idle_lane_tells_the_term_too(pair) -> None:
    a, b = pair
    b.events.term = 5
    await eventually(lambda: ("b", 5) in a.events.heard, 1.0)


@pytest.mark.parametrize("counts", [True, False], ids=["a member", "a replaced member"])
@simulated
async def test_messages_and_probes_tell_the_term_of_a_member(pair, counts: bool) -> None:
    a, b = pair
    a.mesh.set_peers({"b": PeerTarget(b.address, b.me.instance_id if counts else "another")})
    a.events.heard.clear()
    b.mesh.send(small("b", "a", term=6))
    await eventually(lambda: a.events.messages)
    await a.mesh.probe(b.address, "b", 1.0)
    assert a.events.heard == ([("b", 6), ("b", 7)] if counts else [])


@simulated
async def test_a_guest_tells_nothing(pair) -> None:
    a, b = pair
    a.mesh.set_peers({"b": PeerTarget(b.address, is_guest=True)})
    a.events.heard.clear()
    b.mesh.send(small("b", "a", term=6))
    await trio.sleep(2)
    assert (len(a.events.messages), a.events.heard) == (1, [])


@pytest.mark.parametrize("other", [{"cluster_id": "c2"}, {"lineage": "recovered"}])
@simulated
async def test_a_namesake_of_another_cluster_tells_nothing(pair, other) -> None:
    a, b = pair
    b.me = evolve(b.me, **other)
    await a.mesh.look(b.address, "b", 1.0)
    assert ("b", 7) not in a.events.heard
