"""A lane is redialled as soon as a cut is over, and for nothing else (`nefia.net.bypass`)."""

import math

import pytest
import trio

from nefia.net.dialer import reach
from nefia.raft.messages import Heartbeat, HeartbeatReply
from tests.net.net_driver import LANES, TIMEOUT_SECONDS, Meshes, Node, large, small

pytestmark = pytest.mark.slow

PROMPT_SECONDS = 0.05
REPEAT_SECONDS = 0.025
HEARTBEAT = Heartbeat(sender="a", recipient="b", term=1, round=1)
REPLY = HeartbeatReply(sender="b", recipient="a", term=1, round=1)


@pytest.fixture
async def pair(meshes: Meshes) -> list[Node]:
    meshes.net.backs_off, meshes.net.delay_seconds = True, 0.0002
    nodes = await meshes.connected("a", "b")
    await trio.sleep_until(2.01)
    meshes.net.dials.clear()
    return nodes


async def lead(a: Node, b: Node, seconds: float) -> None:
    """Behave like a leader whose rounds are late, and like its follower."""

    async def answer(messages) -> None:
        if HEARTBEAT in messages:
            b.mesh.send(REPLY)

    b.events.before_receive = answer
    with trio.move_on_after(seconds):
        while True:
            a.mesh.send(HEARTBEAT)
            await trio.sleep(REPEAT_SECONDS)


async def carry_at_once(a: Node, b: Node) -> bool:
    """Return whether both lanes of both nodes deliver a message without delay."""
    for one, other in ((a, b), (b, a)):
        other.events.messages.clear()
        one.mesh.send(small(one.name, other.name, 9))
        one.mesh.send(large(one.name, other.name, 9, size_bytes=100))
    await trio.sleep(0.001)
    return all(sum(m.term == 9 for m in node.events.messages) == LANES for node in (a, b))


def harm(*nodes: Node) -> list[object]:
    """Return the events that say that something went wrong."""
    usual = ("peer_connected", "peer_redialled")
    reports = [each for node in nodes for each in node.events.reports if each[0] not in usual]
    return [*reports, *(each for node in nodes for each in node.events.lost + node.events.broken)]


async def test_a_healthy_network_carries_no_datagram(autojump_clock, meshes, pair) -> None:
    a, _ = pair
    for _ in range(200):
        a.mesh.send(large("a", "b", size_bytes=100_000))
        await trio.sleep(0.1)
    assert meshes.net.datagram_count == 0


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("seconds", [0.3, 0.7, 1.0, 2.0])
@pytest.mark.parametrize("ways", ["ab ba", "ab", "ba"])
async def test_all_lanes_work_when_a_cut_ends(autojump_clock, meshes, pair, seconds, ways) -> None:
    a, b = pair
    meshes.net.silent |= {tuple(way) for way in ways.split()}
    meshes.nursery.start_soon(lead, a, b, seconds + PROMPT_SECONDS)
    await trio.sleep(seconds)
    meshes.net.heal()
    await trio.sleep(PROMPT_SECONDS)
    assert await carry_at_once(a, b)
    await trio.sleep(2 * TIMEOUT_SECONDS)
    assert 0 < len(meshes.net.dials) <= 2 * LANES
    assert harm(a, b) == []
    assert ("b" in a.events.replaced, "a" in b.events.replaced) == (True, True)


@pytest.mark.landing(first=2)
@pytest.mark.parametrize("seconds", [1.7, 3.3, 8.0])
async def test_that_needs_no_leader_and_outlasts_the_lanes(
    autojump_clock, meshes, pair, seconds
) -> None:
    meshes.net.cut("a", "b")
    await trio.sleep(seconds)
    meshes.net.heal()
    await trio.sleep(PROMPT_SECONDS)
    assert await carry_at_once(*pair)
    assert [node.events.lost for node in pair] == [[], []]


async def test_without_udp_the_lanes_wait_for_tcp(autojump_clock, meshes, pair) -> None:
    meshes.net.blocks_udp = True
    meshes.net.cut("a", "b")
    await lead(*pair, 0.7)
    meshes.net.heal()
    await lead(*pair, PROMPT_SECONDS)
    assert not await carry_at_once(*pair)
    await trio.sleep(1)
    assert await carry_at_once(*pair)
    assert (meshes.net.dials, harm(*pair)) == ([], [])


async def test_a_cut_during_the_redial_is_followed_by_another(autojump_clock, meshes, pair) -> None:
    meshes.net.cut("a", "b")
    await lead(*pair, 0.7)
    meshes.net.heal()
    for _ in range(500):
        await trio.sleep(0 if meshes.net.dials else 0.0001)
    assert meshes.net.dials
    meshes.net.cut("a", "b")
    await lead(*pair, 0.3)
    meshes.net.heal()
    await lead(*pair, PROMPT_SECONDS)
    assert await carry_at_once(*pair)
    assert harm(*pair) == []


async def test_the_old_connection_may_end_before_the_new_one_is_up(
    autojump_clock, meshes, pair, monkeypatch
) -> None:
    async def reach_slowly(*arguments):
        reached = await reach(*arguments)
        await trio.sleep(0.01)
        return reached

    monkeypatch.setattr("nefia.net.lane.reach", reach_slowly)
    meshes.net.cut("a", "b")
    await lead(*pair, 1.1)
    meshes.net.heal()
    await lead(*pair, PROMPT_SECONDS)
    assert await carry_at_once(*pair)
    assert harm(*pair) == []


@pytest.mark.release
async def test_no_datagram_is_lost_to_a_redial(autojump_clock, meshes, pair) -> None:
    a, b = pair
    meshes.net.cut("a", "b")
    await lead(a, b, 0.7)
    meshes.net.heal()
    b.events.messages.clear()
    for _ in range(600):
        assert a.mesh.send(HEARTBEAT)
        await trio.sleep(0.0001)
    await trio.sleep(0.001)
    assert a.events.reported("peer_redialled")
    assert b.events.messages == [HEARTBEAT] * 600


@pytest.mark.release
async def test_a_lane_stays_if_no_new_one_can_be_made(autojump_clock, meshes, pair) -> None:
    meshes.net.handshake_bytes = 2000
    meshes.net.set_mtu("a", "b", 1000)
    meshes.net.cut("a", "b")
    await lead(*pair, 0.7)
    meshes.net.heal()
    await lead(*pair, 3)
    assert len(meshes.net.dials) == LANES
    assert await carry_at_once(*pair)
    assert harm(*pair) == []


async def test_a_crash_after_a_redial_is_noticed_at_once(autojump_clock, meshes, pair) -> None:
    a, b = pair
    meshes.net.cut("a", "b")
    await lead(a, b, 0.7)
    meshes.net.heal()
    await lead(a, b, PROMPT_SECONDS)
    meshes.kill(a)
    await trio.sleep(0.01)
    assert len(b.events.lost) == 1


@pytest.mark.release
@pytest.mark.usefixtures("deterministic_scheduling")
@pytest.mark.parametrize("delay_seconds", [0.0002, 0.075])
async def test_random_loss_causes_no_redial(autojump_clock, meshes, pair, delay_seconds) -> None:
    meshes.net.delay_seconds, meshes.net.loss = delay_seconds, 0.05
    await lead(*pair, 8)
    assert [node.events.replaced for node in pair] == [[], []]


@pytest.mark.release
@pytest.mark.usefixtures("deterministic_scheduling")
@pytest.mark.parametrize("jitter_seconds", [0.06, 0.12])
async def test_datagrams_that_overtake_each_other_show_no_cut(
    autojump_clock, meshes, pair, jitter_seconds
) -> None:
    for _ in range(5):
        meshes.net.add_delay("b", "a", 0.23, jitter_seconds)
        await lead(*pair, 2)
        meshes.net.delays.clear()
        await lead(*pair, 2)
    assert (meshes.net.dials, harm(*pair)) == ([], [])


@pytest.mark.release
async def test_a_slow_peer_is_not_redialled(autojump_clock, meshes, pair) -> None:
    a, b = pair

    async def dawdle(messages) -> None:
        await trio.sleep(0 if HEARTBEAT in messages else 0.5)

    b.events.before_receive = dawdle
    for _ in range(5):
        a.mesh.send(large("a", "b"))
        a.mesh.send(small("a", "b"))
        for _ in range(20):
            a.mesh.send(HEARTBEAT)
            await trio.sleep(REPEAT_SECONDS)
    assert (meshes.net.dials, harm(a, b)) == ([], [])


@pytest.mark.release
async def test_an_mtu_black_hole_is_not_redialled(autojump_clock, meshes, pair) -> None:
    a, b = pair
    meshes.net.set_mtu("a", "b", 1000)
    a.mesh.send(large("a", "b", size_bytes=3000))
    await lead(a, b, 2)
    meshes.net.set_mtu("a", "b", math.inf)
    await trio.sleep(1)
    assert (meshes.net.dials, harm(a, b)) == ([], [])


@pytest.mark.release
async def test_datagrams_to_a_dead_machine_end(autojump_clock, meshes, pair) -> None:
    a, _ = pair
    meshes.net.cut("a", "b")
    await trio.sleep(TIMEOUT_SECONDS + 2)
    count = meshes.net.datagram_count
    assert not a.mesh.send(HEARTBEAT)
    await trio.sleep(TIMEOUT_SECONDS)
    assert meshes.net.datagram_count == count
