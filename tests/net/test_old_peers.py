"""A peer below the oldest feature level is refused."""

import pytest
import trio
from attrs import evolve

from nefia.base.errors import NewerFormat
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.net import handshake
from nefia.state.codec import Malformed
from tests.net.net_driver import LANES, small
from tests.waiting import eventually

pytestmark = pytest.mark.slow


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


def test_a_build_id_cannot_steer_a_terminal():
    me = handshake.LocalIdentity("node-1", "instance", "cluster", "start", build="abcd")
    encoded = handshake.encode(handshake.welcome_of(me, None))
    with pytest.raises(Malformed, match="cannot be printed"):
        handshake.decode(encoded.replace(b"abcd", b"\x1b[2J"))
