"""A peer below the oldest feature level is refused, and one of the previous release is served."""

import pytest
import trio
from attrs import evolve

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.net import handshake
from nefia.net.channel import FrameKind
from nefia.net.dialer import reach
from nefia.net.interfaces import DialContext
from nefia.state.codec import Malformed
from tests.net.net_driver import LANES, LONE, connect, small
from tests.waiting import eventually


async def test_an_old_peer_is_cut_off_until_it_is_upgraded(autojump_clock, meshes):
    new, old = meshes.nodes("new", "old")
    old.me = evolve(old.me, features=OLDEST_LEVEL - 1, version="0.8.0")
    await meshes.start(new, old.knows(new))
    await eventually(lambda: old.lanes_up == LANES)  # A hello has no level.

    new.knows(old)
    await trio.sleep(30)
    for node, peer in ((new, "old"), (old, "new")):
        assert node.lanes_up == 0
        assert "old runs nefia 0.8.0, which is too old" in node.mesh.status()[peer].error
        assert not node.mesh.send(small(node.name, peer))
        with pytest.raises(NewerFormat, match="one release at a time"):
            await node.ask(peer, b"")
    assert not new.events.lost

    meshes.kill(old)
    upgraded = meshes.node("old").knows(new)
    await meshes.start(upgraded)
    await eventually(lambda: new.lanes_up == upgraded.lanes_up == LANES)


async def test_an_old_cluster_is_still_discovered(autojump_clock, meshes):
    new, old = meshes.nodes("new", "old")
    old.me = evolve(old.me, features=OLDEST_LEVEL - 1)
    await meshes.start(new, old)
    assert (await new.mesh.look(old.address, "old", 5)).view


async def test_a_call_on_a_connection_of_its_own_is_answered(autojump_clock, meshes):
    """0.9.0 calls like this until its first lane is up."""
    one, two = meshes.nodes("one", "two")
    one.me = evolve(one.me, features=OLDEST_LEVEL)
    await connect(meshes.nursery, one, two)
    context = DialContext(
        clock=TrioNodeClock(),
        network=one.network,
        local=lambda: one.me,
        trust=lambda: one.trust,
    )
    tag = bytes([LONE.number])
    for request, answer in ((b"root\nhi", b"answer to root\nhi"), (tag, tag + b"answer to ")):
        channel, _ = await reach(
            context, two.address, one.hello(handshake.ASK), trio.current_time() + 5
        )
        await channel.send(FrameKind.REQUEST, request)
        assert (await channel.receive_one()).body == answer
        await channel.close()


def test_a_build_id_cannot_steer_a_terminal():
    me = handshake.LocalIdentity("node-1", "instance", "cluster", "start", build="abcd")
    encoded = handshake.encode(handshake.welcome_of(me, None))
    with pytest.raises(Malformed, match="cannot be printed"):
        handshake.decode(encoded.replace(b"abcd", b"\x1b[2J"))
