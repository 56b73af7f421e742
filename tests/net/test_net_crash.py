"""Distinguishing a crashed peer from one that has left or is merely silent."""

import pytest
import trio
from trio.testing import MockClock

from nefia.net.interfaces import PeerTarget
from nefia.net.lane import STABLE_SECONDS
from nefia.net.mesh import GOODBYE_SECONDS
from tests.net.net_driver import Meshes, large
from tests.waiting import eventually

pytestmark = pytest.mark.slow

FEW_MILLISECONDS = 0.005


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("age_seconds", [0.001, 0.5, 30.0])
async def test_a_killed_process_is_lost_within_milliseconds(
    autojump_clock: MockClock, meshes: Meshes, age_seconds: float
) -> None:
    one, two, three = await meshes.connected("one", "two", "three")
    await trio.sleep(age_seconds)
    killed_at = trio.current_time()
    meshes.kill(one)
    await trio.sleep(20)
    for survivor in (two, three):
        ((peer, lost_at),) = survivor.events.lost
        assert peer == "one"
        assert lost_at - killed_at <= (FEW_MILLISECONDS if age_seconds > STABLE_SECONDS else 0.050)
    assert one.events.lost == []


async def test_a_lost_peer_is_not_redialled_during_the_failover(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, two = await meshes.connected("one", "two")
    await trio.sleep(1)
    meshes.kill(one)
    await trio.sleep(FEW_MILLISECONDS)
    assert two.events.lost
    dials = len(meshes.net.dials)
    await trio.sleep(0.04)
    assert len(meshes.net.dials) == dials


async def test_each_death_is_reported_once(autojump_clock: MockClock, meshes: Meshes) -> None:
    one, two, three = await meshes.connected("one", "two", "three")
    meshes.kill(one)
    await trio.sleep(10)
    reborn = meshes.node("one").knows(two, three)
    await meshes.start(reborn)
    await eventually(lambda: two.lanes_up == 4 and reborn.lanes_up == 4)
    assert [peer for peer, _ in two.events.lost] == ["one"]
    await trio.sleep(10)
    meshes.kill(reborn)
    await trio.sleep(10)
    assert [peer for peer, _ in two.events.lost] == ["one", "one"]
    assert reborn.events.lost == []


async def test_a_restart_too_fast_for_a_refusal_is_a_loss_too(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, two, _ = await meshes.connected("one", "two", "three")
    await trio.sleep(5)
    meshes.kill(one)
    reborn = meshes.node("one")
    await meshes.start(reborn)
    await eventually(lambda: two.events.lost)
    await trio.sleep(5)
    assert [peer for peer, _ in two.events.lost] == ["one"]
    assert all("nothing listens" not in str(r) for r in two.events.reports)


async def test_a_goodbye_is_no_loss(autojump_clock: MockClock, meshes: Meshes) -> None:
    one, two, three = await meshes.connected("one", "two", "three")
    await one.mesh.goodbye()
    meshes.kill(one)
    await trio.sleep(20)
    assert two.events.lost == three.events.lost == []
    assert two.mesh.status()["one"].said_goodbye


async def test_a_goodbye_reaches_peers_connected_in_only_one_direction(
    autojump_clock: MockClock,
    meshes: Meshes,
) -> None:
    one, two, three = meshes.nodes("one", "two", "three")
    one.knows(two)
    three.knows(one)
    two.knows(one, three)
    await meshes.start(one, two, three)
    await eventually(lambda: one.lanes_up == 2 and three.lanes_up == 2 and two.lanes_up == 4)
    await trio.sleep(2)
    await one.mesh.goodbye()
    meshes.kill(one)
    await trio.sleep(5)
    assert two.events.lost == three.events.lost == []


async def test_after_a_goodbye_no_lane_is_made_in_either_direction(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, two, _ = await meshes.connected("one", "two", "three")
    await trio.sleep(2)
    await one.mesh.goodbye()
    for stream in meshes.net.between("one", "two") + meshes.net.between("two", "one"):
        stream.reset()
    dials = len(meshes.net.dials)
    await trio.sleep(5)
    assert not [dial for dial in meshes.net.dials[dials:] if dial[0] == "one"]
    assert two.mesh.status()["one"].error == "one:9700: one is shutting down"
    assert one.lanes_up == 2, "those to three"
    assert two.events.lost == []


async def test_a_goodbye_waits_for_a_silent_peer_only_so_long(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, _two, _ = await meshes.connected("one", "two", "three")
    meshes.net.cut("one", "two")
    assert one.mesh.send(large("one", "two"))
    await trio.sleep(0.01)
    began = trio.current_time()
    await one.mesh.goodbye()
    assert trio.current_time() - began == pytest.approx(GOODBYE_SECONDS)


@pytest.mark.release
async def test_a_network_partition_is_no_loss(autojump_clock: MockClock, meshes: Meshes) -> None:
    one, two, three = await meshes.connected("one", "two", "three")
    meshes.net.cut("one", "two")
    meshes.net.cut("one", "three")
    await trio.sleep(30)
    assert one.lanes_up == 0
    assert one.events.lost == two.events.lost == three.events.lost == []


async def test_a_lost_lane_is_no_loss(autojump_clock: MockClock, meshes: Meshes) -> None:
    one, two, _ = await meshes.connected("one", "two", "three")
    await trio.sleep(2)
    meshes.net.between("two", "one")[0].reset()
    await eventually(lambda: two.lanes_up == 4)
    await trio.sleep(2)
    assert one.events.lost == two.events.lost == []


async def test_a_port_that_refuses_while_lanes_live_is_no_loss(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, two, _ = await meshes.connected("one", "two", "three")
    await trio.sleep(2)
    meshes.net.listeners["one:9700"].hub.listeners.pop("one:9700")
    meshes.net.between("two", "one")[0].reset()
    await trio.sleep(5)
    assert two.mesh.status()["one"].lanes_up == 1
    assert two.events.lost == []
    # The last lanes end long after the refusal, so the peer is dialled once more at once.
    await trio.sleep(0.4)
    killed_at = trio.current_time()
    meshes.kill(one)
    await eventually(lambda: two.events.lost)
    assert two.events.lost[0][1] - killed_at <= 0.025


@pytest.mark.parametrize("goodbye", [False, True])
async def test_a_peer_with_only_incoming_lanes_is_lost_or_leaves_like_others(
    autojump_clock: MockClock, meshes: Meshes, goodbye: bool
) -> None:
    """Its address refuses connections throughout, and it connected before it became a peer."""
    one, two = meshes.nodes("one", "two")
    one.knows(two)
    await meshes.start(two, one)
    await eventually(lambda: one.lanes_up == 2)
    two.mesh.set_peers({"one": PeerTarget("one:9999")})
    await trio.sleep(30)
    assert two.events.lost == []
    if goodbye:
        await one.mesh.goodbye()
        await trio.sleep(0.01)
    killed_at = trio.current_time()
    meshes.kill(one)
    await trio.sleep(5)
    assert [peer for peer, _ in two.events.lost] == ([] if goodbye else ["one"])
    assert all(at - killed_at <= FEW_MILLISECONDS for _, at in two.events.lost)
