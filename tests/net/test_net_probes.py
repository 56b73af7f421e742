"""Probes."""

import pytest
from trio.testing import MockClock

from nefia.base.errors import OtherCluster, OtherNode, PeerUnreachable
from nefia.net.interfaces import PeerTarget
from tests.net.net_driver import Meshes, Node


@pytest.fixture
async def nodes(meshes: Meshes) -> list[Node]:
    """Two nodes that are not each other's peers."""
    nodes = meshes.nodes("one", "two")
    await meshes.start(*nodes)
    return nodes


async def test_a_probe_shows_which_node_answers(
    autojump_clock: MockClock, nodes: list[Node]
) -> None:
    one, two = nodes
    for expected in ("two", None):
        welcome = await one.mesh.probe("two:9700", expected, 5.0)
        assert welcome.node_id == "two"
        assert welcome.instance_id == two.me.instance_id
        assert welcome.view == two.events.view()


async def test_a_failed_probe_says_why(autojump_clock: MockClock, meshes: Meshes) -> None:
    one, two = meshes.node("one"), meshes.node("two", cluster="c2")
    await meshes.start(one, two)
    with pytest.raises(OtherNode, match="three was expected here, but this is two"):
        await one.mesh.probe("two:9700", "three", 5.0)
    with pytest.raises(OtherCluster, match="one belongs to the cluster c1 and two to c2"):
        await one.mesh.probe("two:9700", "two", 5.0)
    with pytest.raises(OtherNode, match="both sides are called one"):
        await one.mesh.probe("one:9700", None, 5.0)
    with pytest.raises(PeerUnreachable, match="nothing listens there"):
        await one.mesh.probe("two:9701", "two", 5.0)


async def test_waiting_nodes_may_probe_members_and_be_probed(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    member, waiting = meshes.node("member"), meshes.node("new", cluster="")
    await meshes.start(member, waiting)
    assert (await waiting.mesh.probe("member:9700", None, 5.0)).cluster_id == "c1"
    assert (await member.mesh.probe("new:9700", "new", 5.0)).cluster_id == ""
    assert waiting.events.adopted == [], "to be asked is not to be adopted"


async def test_a_wiped_node_is_told_so_when_it_probes(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    member, wiped = meshes.node("member"), meshes.node("two", cluster="", instance="new")
    member.mesh.set_peers({"two": PeerTarget("two:9700", "old")})
    await meshes.start(member)
    with pytest.raises(OtherNode, match="remove two and add it again"):
        await wiped.mesh.probe("member:9700", None, 5.0)
