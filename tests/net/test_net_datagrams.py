"""Messages by datagram: which go there, and that nobody but the lane's peer can send them."""

from collections.abc import Callable
from random import Random

import pytest
import trio
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from nefia.base.commitment import SECRET_BYTES
from nefia.base.streams import PeerCertificate, TcpNetwork
from nefia.net.channel import MAX_FRAME_BYTES, FrameKind
from nefia.net.datagram_keys import MAX_DATAGRAM_BYTES, WINDOW, ReceivingKey, SendingKey
from nefia.net.dialer import reach
from nefia.net.handshake import RAFT
from nefia.net.interfaces import PeerTarget
from nefia.net.trust import Trust
from nefia.raft.configuration import RevokedKey
from nefia.raft.messages import Heartbeat, HeartbeatReply, Message, Resigned
from nefia.raft.validation import MAX_NUMBER
from nefia.state.codec import MESSAGES
from tests.net.net_driver import Meshes, Node, connect, small
from tests.processes import free_ports
from tests.waiting import eventually

HEARTBEAT = Heartbeat(sender="a", recipient="b", term=1, round=1)
REPLY = HeartbeatReply(sender="a", recipient="b", term=1, round=1)
STALLED = evolve(REPLY, is_stalled=True)
RESIGNED = Resigned(sender="a", recipient="b", term=1)
ALL = [HEARTBEAT, REPLY, STALLED, RESIGNED]
MOMENT_SECONDS = 0.01


@pytest.fixture
async def pair(meshes: Meshes) -> list[Node]:
    nodes = await meshes.connected("a", "b")
    await trio.sleep(MOMENT_SECONDS)
    return nodes


def intercept(meshes: Meshes, sender: Node, message: Message = HEARTBEAT) -> bytes:
    """Return the datagram of `message`, which does not arrive."""
    caught = []
    meshes.net.blocks_udp = True
    meshes.net.on_datagram = lambda source, address, data: caught.append(data)
    assert sender.mesh.send(message)
    meshes.net.blocks_udp = False
    return caught[0]


async def send_all(a: Node, b: Node) -> list[Message]:
    for message in ALL:
        a.mesh.send(message)
    await trio.sleep(MOMENT_SECONDS)
    return b.events.messages


async def open_lane(caller: Node, to: Node, secret: bytes | None = None, lane: int = 0):
    """Open a lane by hand, and send `secret` on it."""
    context = caller.mesh._context
    channel, _ = await reach(context, to.address, caller.hello(RAFT, lane=lane), 1e9)
    channel.set_limit(MAX_FRAME_BYTES)
    if secret is not None:
        await channel.send(FrameKind.KEY, secret)
    await trio.sleep(MOMENT_SECONDS)
    return channel


def signed(key: SendingKey, message: Message = HEARTBEAT) -> bytes:
    return key.sign(FrameKind.MESSAGE, MESSAGES.encode(message))


@pytest.fixture
async def by_hand(meshes: Meshes) -> tuple[Node, Node, SendingKey]:
    """A member that does not run, the running node, and the key that it has from that member."""
    a, b = meshes.nodes("a", "b")
    await meshes.start(b.knows(a))
    key = SendingKey("a")
    await open_lane(a, b, key.secret)
    return a, b, key


# Routes.


async def test_each_message_takes_its_routes(autojump_clock, pair) -> None:
    arrived = await send_all(*pair)
    assert [arrived.count(message) for message in ALL] == [1, 1, 2, 2]


async def test_without_udp_a_stall_and_a_resignation_are_still_told(
    autojump_clock, meshes, pair
) -> None:
    meshes.net.blocks_udp = True
    assert await send_all(*pair) == [STALLED, RESIGNED]


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]", "localhost"])
async def test_real_sockets_carry_them(nursery, host) -> None:
    a, b = (
        Node(name, TcpNetwork(10.0), address=f"{host}:{port}")
        for name, port in zip("ab", free_ports(2), strict=True)
    )
    await connect(nursery, a, b)
    await eventually(lambda: a.mesh.send(HEARTBEAT) and b.events.messages)
    assert b.events.messages[0] == HEARTBEAT


def test_a_datagram_is_never_taken_for_a_secret_and_always_fits() -> None:
    assert len(SendingKey("a").sign(FrameKind.PING, b"")) > SECRET_BYTES
    name, most = "n" * 63, MAX_NUMBER
    longest = Heartbeat(sender=name, recipient=name, term=most, round=most, tenure_ms=most)
    assert len(signed(SendingKey(name), longest)) <= MAX_DATAGRAM_BYTES


# Forgeries and replays.


async def test_no_changed_datagram_is_accepted(autojump_clock, meshes, pair) -> None:
    a, b = pair
    data, random = intercept(meshes, a), Random(1)
    flipped = [
        (int.from_bytes(data) ^ 1 << bit).to_bytes(len(data)) for bit in range(8 * len(data))
    ]
    cut = [part for at in range(1, len(data)) for part in (data[:at], data[at:])]
    junk = [data[: random.randrange(20)] + random.randbytes(size) for size in range(500)]
    for forged in (*flipped, *cut, *junk, b"", data + b"\0", signed(SendingKey("a"))):
        assert not await b.mesh.receive_datagram(forged)
    await trio.sleep(MOMENT_SECONDS)
    assert (b.events.messages, b.mesh.garbage.connections, meshes.net.datagram_count) == ([], 0, 1)
    assert await b.mesh.receive_datagram(data), "the forgeries have used up its number"
    assert b.events.messages == [HEARTBEAT]


async def test_a_replay_is_refused(autojump_clock, meshes, pair) -> None:
    a, b = pair
    first, second = intercept(meshes, a), intercept(meshes, a)
    accepted = [await b.mesh.receive_datagram(data) for data in (second, first, second, first)]
    assert accepted == [True, True, False, False]


@given(st.lists(st.integers(0, 3 * WINDOW - 1)))
def test_each_number_counts_once_in_any_order(order: list[int]) -> None:
    sending = SendingKey("a")
    receiving = ReceivingKey(sending.secret)
    sent = [sending.sign(FrameKind.PING, b"") for _ in range(3 * WINDOW)]
    for at, number in enumerate(order):
        is_new = number not in order[:at] and max(order[: at + 1]) - number < WINDOW
        assert (receiving.verify(sent[number], 0.0) is not None) == is_new


async def test_a_reflected_or_diverted_datagram_is_refused(meshes, autojump_clock) -> None:
    a, _, c = await meshes.connected("a", "b", "c")
    await trio.sleep(MOMENT_SECONDS)
    data = intercept(meshes, a)
    assert not await a.mesh.receive_datagram(data)
    assert not await c.mesh.receive_datagram(data)


# The life of a key.


async def test_a_key_ends_with_its_connection(autojump_clock, meshes, pair) -> None:
    a, b = pair
    late = intercept(meshes, a)
    meshes.net.reset("a", "b")
    await trio.sleep(1)
    assert not await b.mesh.receive_datagram(late)
    assert await b.mesh.receive_datagram(intercept(meshes, a))


async def test_a_crashed_node_is_not_heard_again(autojump_clock, meshes, pair) -> None:
    a, b = pair
    late = intercept(meshes, a)
    meshes.kill(a)
    await eventually(lambda: b.events.lost)
    assert not await b.mesh.receive_datagram(late)
    assert not b.mesh.send(evolve(HEARTBEAT, sender="b", recipient="a"))


@pytest.mark.parametrize("lane", [0, 1])
async def test_nor_is_one_whose_next_process_has_connected(
    autojump_clock, meshes, by_hand, lane
) -> None:
    _, b, key = by_hand
    await open_lane(meshes.node("a"), b, lane=lane)
    assert b.events.lost
    assert not await b.mesh.receive_datagram(signed(key))


async def test_a_replaced_key_lasts_only_for_the_handover(autojump_clock, by_hand) -> None:
    a, b, old = by_hand
    used, new = signed(old), SendingKey("a")
    assert await b.mesh.receive_datagram(used)
    await open_lane(a, b, new.secret)
    assert not await b.mesh.receive_datagram(used)
    assert await b.mesh.receive_datagram(signed(old))
    await trio.sleep(2)
    assert not await b.mesh.receive_datagram(signed(old))
    assert await b.mesh.receive_datagram(signed(new))


async def test_a_revoked_node_loses_its_key_at_once(autojump_clock, by_hand, monkeypatch) -> None:
    _, b, key = by_hand
    shown = PeerCertificate(frozenset({"a"}), "stolen")
    monkeypatch.setattr("nefia.net.channel.certificate_of", lambda stream: shown)
    b.trust = Trust((RevokedKey("stolen", 1, 1),))
    b.mesh.apply_trust()
    assert not await b.mesh.receive_datagram(signed(key))


@pytest.mark.parametrize("targets", [{}, {"a": PeerTarget("a:9700", is_guest=True)}])
async def test_a_non_member_exchanges_no_datagram(autojump_clock, meshes, pair, targets) -> None:
    a, b = pair
    data = intercept(meshes, a)
    b.mesh.set_peers(targets)
    assert not await b.mesh.receive_datagram(data)
    assert not b.mesh.send(evolve(HEARTBEAT, sender="b", recipient="a"))


async def test_the_answer_of_another_data_directory_does_not_count(autojump_clock, by_hand) -> None:
    _, b, key = by_hand
    b.mesh.set_peers({"a": PeerTarget("a:9700", "earlier")})
    for message in (REPLY, HEARTBEAT):
        await b.mesh.receive_datagram(signed(key, message))
    assert b.events.messages == [HEARTBEAT]


# A faulty member.

LIES: dict[str, Callable[[SendingKey], bytes]] = {
    "another sender": lambda key: signed(key, evolve(HEARTBEAT, sender="c")),
    "another recipient": lambda key: signed(key, evolve(HEARTBEAT, recipient="c")),
    "a message for lanes": lambda key: signed(key, small("a", "b")),
    "no message": lambda key: key.sign(FrameKind.MESSAGE, b"\x0c\xff"),
    "an empty pong": lambda key: key.sign(FrameKind.PONG, b""),
    "another kind": lambda key: key.sign(FrameKind.KEY, key.secret),
}


@pytest.mark.parametrize("lie", LIES)
async def test_signed_garbage_costs_the_lane_and_the_key(autojump_clock, by_hand, lie) -> None:
    _, b, key = by_hand
    await b.mesh.receive_datagram(LIES[lie](key))
    await b.mesh.receive_datagram(signed(key))
    assert (b.events.messages, b.mesh.garbage.connections) == ([], 1)


@pytest.mark.release
async def test_no_signed_bytes_crash_a_node(autojump_clock, by_hand) -> None:
    a, b, _ = by_hand
    random, bodies = Random(1), [MESSAGES.encode(message) for message in ALL]
    for _ in range(100):
        key, body = SendingKey("a"), bytearray(random.choice(bodies))
        await open_lane(a, b, key.secret)
        body[random.randrange(len(body))] = random.randrange(256)
        assert await b.mesh.receive_datagram(key.sign(FrameKind.MESSAGE, bytes(body)))
    assert {(m.sender, m.recipient) for m in b.events.messages} == {("a", "b")}


@pytest.mark.parametrize(
    ("secrets", "lane"), [([b"short"], 0), ([bytes(32)] * 2, 0), ([bytes(32)], 1)]
)
async def test_a_lane_has_one_whole_key_or_none(autojump_clock, by_hand, secrets, lane) -> None:
    a, b, _ = by_hand
    channel = await open_lane(a, b, lane=lane)
    for secret in secrets:
        await channel.send(FrameKind.KEY, secret)
    await trio.sleep(MOMENT_SECONDS)
    assert b.mesh.garbage.connections == 1
