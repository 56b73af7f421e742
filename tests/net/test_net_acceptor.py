"""Incoming connections: malformed input, silence, floods, wrong names and joining."""

import gc
from collections.abc import Sequence
from functools import partial

import pytest
import trio
import trio.testing
from attrs import evolve
from trio.testing import MockClock

from nefia.base.clock import LOG_THROTTLE_SECONDS, MAX_THROTTLED_MESSAGES, TrioNodeClock
from nefia.base.errors import OtherCluster
from nefia.base.streams import MAX_PENDING_HANDSHAKES
from nefia.net.acceptor import (
    MAX_CALL_CONNECTIONS,
    MAX_STRANGERS,
    MAX_UNFINISHED_BYTES,
    MEMBER_ROUND_BYTES,
)
from nefia.net.channel import (
    MAX_BATCH_FRAMES,
    MAX_FRAME_BYTES,
    Channel,
    Disconnected,
    Frame,
    FrameKind,
    header,
)
from nefia.net.handshake import (
    CALLS,
    PROBE,
    RAFT,
    Handshake,
    Hello,
    Rejection,
    Welcome,
    decode,
    encode,
)
from nefia.net.interfaces import PeerTarget
from nefia.node.cluster.address_book import AddressBook
from nefia.raft.messages import Message
from nefia.state.codec import MAX_PLAIN_BYTES, MESSAGES
from tests.net.net_driver import TIMEOUT_SECONDS, Meshes, Node, large, small
from tests.net.net_memory import MemoryNetwork
from tests.rounds import counted_rounds
from tests.waiting import eventually


class Here:
    """One node on an in-memory network, and raw connections to it."""

    def __init__(self, meshes: Meshes) -> None:
        self.net = meshes.net
        self.node = meshes.node("here")

    async def dial(self, sent: bytes = b"") -> Channel:
        """Open a connection, and send only `sent` on it."""
        stream = await self.net.of("outside").dial("here:9700")
        await stream.send_all(sent)
        return Channel(stream, TrioNodeClock(), MAX_FRAME_BYTES)

    @property
    def connection_count(self) -> int:
        return len(self.net.between("outside", "here"))

    async def say(self, hello: Hello) -> tuple[Channel, Handshake]:
        channel = await self.dial()
        await channel.send(FrameKind.HANDSHAKE, encode(hello))
        return channel, decode((await channel.receive_one()).body)

    async def enter(self, hello: Hello) -> Channel:
        channel, answer = await self.say(hello)
        assert isinstance(answer, Welcome)
        return channel

    def reasons(self, event: str) -> list[object]:
        return [report["reason"] for report in self.node.events.reported(event)]


@pytest.fixture
async def here(meshes: Meshes) -> Here:
    here = Here(meshes)
    await meshes.start(here.node)
    return here


def hello_of(name: str, purpose: str = RAFT, **fields: object) -> Hello:
    return Node(name, MemoryNetwork().of(name)).hello(purpose, **fields)


async def ends(channel: Channel) -> list[Frame]:
    """Return the data that arrives until the other side closes the connection."""
    frames: list[Frame] = []
    try:
        while True:
            frames += await channel.receive()
    except Disconnected:
        return frames


async def test_a_probe_is_told_the_view(autojump_clock: MockClock, here: Here) -> None:
    channel, welcome = await here.say(hello_of("asker", PROBE))
    assert isinstance(welcome, Welcome)
    assert welcome.view == here.node.events.view()
    await ends(channel)


async def test_a_lane_is_told_no_view(autojump_clock: MockClock, here: Here) -> None:
    _, welcome = await here.say(hello_of("peer"))
    assert isinstance(welcome, Welcome)
    assert welcome.view is None
    assert welcome.incarnation == here.node.me.incarnation


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "a frame of 1195725856 bytes"),
        (b"\x16\x03\x01\x02\x00\x01", "this is TLS"),
        (b"\x00\x00\x00\x00", "a frame of 0 bytes"),
        ((4097).to_bytes(4, "big"), "a frame of 4097 bytes; 1 to 4096 are allowed"),
        (header(FrameKind.HANDSHAKE, b"x" * 20) + b"x" * 20, "this is not a nefia handshake"),
        (header(FrameKind.PING, b""), "this is not a nefia handshake"),
        (b"\x00\x00\x00\x01\x63", "unknown kind 99"),
    ],
)
async def test_garbage_is_reported_and_closes_the_connection(
    autojump_clock: MockClock, here: Here, sent: bytes, reason: str
) -> None:
    channel = await here.dial(sent)
    assert await ends(channel) == []
    (told,) = here.reasons("garbage")
    assert reason in str(told)
    await here.enter(hello_of("peer"))


async def test_a_handshake_that_begins_with_an_answer_is_garbage(
    autojump_clock: MockClock, here: Here
) -> None:
    channel = await here.dial()
    await channel.send(FrameKind.HANDSHAKE, encode(Rejection("busy", "No.")))
    await ends(channel)
    assert here.reasons("garbage") == ["a handshake that begins with an answer"]


async def test_another_version_is_told_so(autojump_clock: MockClock, here: Here) -> None:
    channel = await here.dial()
    await channel.send(FrameKind.HANDSHAKE, b"nefia\x00\x09\x00\x09" + b"of a form unknown today")
    answer = decode((await channel.receive_one()).body)
    assert isinstance(answer, Rejection)
    assert answer.code == "newer_format"
    await ends(channel)


async def test_a_silent_connection_is_closed_at_the_timeout(
    autojump_clock: MockClock, here: Here
) -> None:
    channel = await here.dial(b"\x00\x00")
    await ends(channel)
    assert trio.current_time() == pytest.approx(TIMEOUT_SECONDS, abs=0.1)


async def test_a_lane_that_falls_silent_is_closed_at_the_timeout(
    autojump_clock: MockClock, here: Here
) -> None:
    channel = await here.enter(hello_of("peer"))
    frames = await ends(channel)
    assert {frame.kind for frame in frames} <= {FrameKind.PONG}
    assert trio.current_time() == pytest.approx(TIMEOUT_SECONDS, abs=2.0)
    assert here.reasons("connection_ended") == []


async def test_a_request_connection_without_a_request_is_closed_at_the_timeout(
    autojump_clock: MockClock, here: Here
) -> None:
    channel = await here.enter(hello_of("peer", CALLS))
    await ends(channel)
    assert trio.current_time() == pytest.approx(TIMEOUT_SECONDS, abs=0.1)


async def test_pings_are_answered_and_keep_a_lane_up(
    autojump_clock: MockClock, here: Here, nursery: trio.Nursery
) -> None:
    channel = await here.enter(hello_of("peer"))
    pongs: list[Frame] = []

    async def listen() -> None:
        while True:
            pongs.extend(await channel.receive())

    nursery.start_soon(listen)
    for _ in range(60):
        await channel.send(FrameKind.PING, b"")
        await trio.sleep(1)
    assert {frame.kind for frame in pongs} == {FrameKind.PONG}
    assert len(pongs) == 60


async def test_silent_strangers_keep_no_peer_out(autojump_clock: MockClock, here: Here) -> None:
    crowd = [await here.dial() for _ in range(3 * MAX_PENDING_HANDSHAKES)]
    await trio.sleep(0.1)
    assert here.connection_count == MAX_PENDING_HANDSHAKES
    for channel in crowd[:-MAX_PENDING_HANDSHAKES]:
        await ends(channel)
    assert trio.current_time() < TIMEOUT_SECONDS
    await here.enter(hello_of("peer"))


async def test_strangers_are_few_and_peers_get_in_all_the_same(
    autojump_clock: MockClock, here: Here
) -> None:
    here.node.mesh.set_peers({"peer": PeerTarget("nowhere:1")})
    for number in range(MAX_STRANGERS):
        await here.enter(hello_of(f"stranger{number}"))
    channel, answer = await here.say(hello_of("one-more"))
    assert isinstance(answer, Rejection)
    assert answer.code == "busy"
    await ends(channel)
    await here.enter(hello_of("peer"))
    _, answer = await here.say(hello_of("prober", PROBE))
    assert isinstance(answer, Welcome)


async def test_a_stranger_is_met_again_whenever_it_speaks(
    autojump_clock: MockClock, here: Here
) -> None:
    """It must be answered, and the route to it may have been dropped while its connection
    lasted.
    """
    channel = await here.enter(hello_of("peer", address="peer:1"))
    assert here.node.events.strangers == [("peer", "peer:1")]
    await channel.send(FrameKind.MESSAGE, MESSAGES.encode(small("peer", "here")))
    await eventually(lambda: here.node.events.messages)
    assert here.node.events.strangers == 2 * [("peer", "peer:1")]
    here.node.mesh.set_peers({"peer": PeerTarget("nowhere:1")})
    await channel.send(FrameKind.MESSAGE, MESSAGES.encode(small("peer", "here")))
    await eventually(lambda: len(here.node.events.messages) == 2)
    assert len(here.node.events.strangers) == 2


async def test_a_peer_has_one_connection_a_lane(autojump_clock: MockClock, here: Here) -> None:
    hello = hello_of("peer", lane=1)
    first = await here.enter(hello)
    second = await here.enter(hello)
    await here.enter(hello_of("peer", lane=0))
    await ends(first)
    assert trio.current_time() < TIMEOUT_SECONDS
    await second.send(FrameKind.MESSAGE, MESSAGES.encode(small("peer", "here")))
    await eventually(lambda: here.node.events.messages)
    assert here.connection_count == 2


async def test_the_requests_of_a_peer_are_bounded(autojump_clock: MockClock, here: Here) -> None:
    here.node.mesh.set_peers({"peer": PeerTarget("nowhere:1")})
    for _ in range(MAX_CALL_CONNECTIONS):
        await here.enter(hello_of("peer", CALLS))
    await trio.sleep(0.01)
    _, answer = await here.say(hello_of("peer", CALLS))
    assert isinstance(answer, Rejection)
    assert answer.code == "busy"
    await here.enter(hello_of("other", CALLS))


@pytest.mark.parametrize(
    ("kind", "body", "reason"),
    [
        (FrameKind.MESSAGE, b"\xff\xff", ""),
        (FrameKind.ANSWER, b"", "a ANSWER frame on a lane of peer"),
        (FrameKind.MESSAGE, MESSAGES.encode(small("me", "here")), "in the name of me from peer"),
        (FrameKind.MESSAGE, MESSAGES.encode(small("peer", "you")), "a message of peer for you"),
        (FrameKind.HANDSHAKE, encode(hello_of("peer")), "a HANDSHAKE frame on a lane of peer"),
    ],
)
async def test_a_forbidden_frame_closes_a_peers_lane(
    autojump_clock: MockClock, here: Here, kind: FrameKind, body: bytes, reason: str
) -> None:
    channel = await here.enter(hello_of("peer"))
    await channel.send(kind, body)
    await ends(channel)
    assert here.node.events.messages == []
    [told] = here.reasons("garbage")
    assert reason in str(told)


async def test_a_bug_is_not_hidden(autojump_clock: MockClock) -> None:
    async def bug(messages: Sequence[Message]) -> None:
        raise ZeroDivisionError

    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            here = Here(Meshes(nursery))
            here.node.events.before_receive = bug
            await nursery.start(here.node.run)
            channel = await here.enter(hello_of("peer"))
            await channel.send(FrameKind.MESSAGE, MESSAGES.encode(small("peer", "here")))
            await trio.sleep(1)


@pytest.mark.release
async def test_a_flood_of_garbage_does_not_fill_the_log(
    autojump_clock: MockClock, here: Here
) -> None:
    async def flood() -> None:
        for number in range(3 * MAX_THROTTLED_MESSAGES):
            for _ in range(2):
                await ends(await here.dial((10_000 + number).to_bytes(4, "big")))

    await flood()
    assert (
        len(here.reasons("garbage")) == len(set(here.reasons("garbage"))) == MAX_THROTTLED_MESSAGES
    )
    await trio.sleep(LOG_THROTTLE_SECONDS)
    await flood()
    assert len(here.reasons("garbage")) == 2 * MAX_THROTTLED_MESSAGES


# Admission.


async def test_a_waiting_node_is_adopted_before_the_first_message(
    autojump_clock: MockClock,
    meshes: Meshes,
) -> None:
    leader, new = meshes.node("leader"), meshes.node("new", cluster="")
    await meshes.start(leader, new)
    leader.knows(new)
    await eventually(lambda: leader.mesh.send(small("leader", "new")))
    await eventually(lambda: new.events.messages)
    assert new.events.adopted[0] == leader.me.cluster_id
    assert new.me.cluster_id == leader.me.cluster_id


async def test_a_waiting_node_may_refuse_to_be_adopted(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    leader, new = meshes.node("leader"), meshes.node("new", cluster="")
    await meshes.start(leader, new)
    new.events.refuse_adoption = OtherCluster("new is about to join c9")
    leader.knows(new)
    await eventually(lambda: leader.events.tried)
    assert leader.mesh.status()["new"].error == "new:9700: new is about to join c9"
    assert leader.events.met == []


@pytest.mark.parametrize(
    ("other", "expected_instance", "sentence"),
    [
        ({"cluster": "c2"}, "", "one belongs to the cluster c1 and two to c2"),
        ({"instance": "new", "cluster": ""}, "old", "remove two and add it again"),
    ],
)
async def test_a_wrong_peer_is_refused_and_both_sides_say_why(
    autojump_clock: MockClock,
    meshes: Meshes,
    other: dict[str, str],
    expected_instance: str,
    sentence: str,
) -> None:
    one, two = meshes.node("one"), meshes.node("two", **other)
    one.me = evolve(one.me, address="one:9700")
    await meshes.start(one, two)
    one.mesh.set_peers({"two": PeerTarget("two:9700", expected_instance)})
    await eventually(lambda: one.events.tried)
    assert sentence in one.mesh.status()["two"].error
    assert sentence in str(two.events.reported("peer_refused")[0]["reason"])
    assert one.events.met == two.events.adopted == []
    assert two.events.neighbours == {"one": "one:9700"}


async def test_a_wiped_node_that_dials_is_refused(
    autojump_clock: MockClock, meshes: Meshes
) -> None:
    one, two = meshes.node("one"), meshes.node("two", instance="new", cluster="")
    await meshes.start(one, two)
    one.mesh.set_peers({"two": PeerTarget("nowhere:1", "old")})
    two.knows(one)
    await eventually(lambda: two.events.tried)
    assert "remove two and add it again" in two.mesh.status()["one"].error


async def test_an_address_that_leads_to_another_node_is_noticed(
    autojump_clock: MockClock,
    meshes: Meshes,
) -> None:
    one, two = meshes.nodes("one", "two")
    await meshes.start(one, two)
    one.mesh.set_peers({"three": PeerTarget("two:9700"), "four": PeerTarget("one:9700")})
    await eventually(lambda: len(one.events.tried) == 2)
    errors = {peer: status.error for peer, status in one.mesh.status().items()}
    assert errors == {
        "three": "two:9700: three was expected here, but this is two",
        "four": "one:9700: four was expected here, but this is one",
    }


async def test_the_memory_of_garbage_is_freed_at_once(
    autojump_clock: MockClock, here: Here
) -> None:
    """The memory must not wait for Python's cycle collector, which the daemon rarely runs."""
    channel = await here.enter(hello_of("peer"))
    gc.collect()
    gc.disable()
    try:
        await channel.send(FrameKind.MESSAGE, b"\x05" + bytes(MAX_PLAIN_BYTES))
        await ends(channel)
        await trio.testing.wait_all_tasks_blocked()
        left = [each for each in gc.get_objects() if isinstance(each, Frame)]
    finally:
        gc.enable()
    assert here.reasons("garbage")
    assert not left


async def test_large_messages_take_turns(autojump_clock: MockClock, here: Here) -> None:
    """However many peers send one at the same time, other tasks run between any two."""
    heard: list[int] = []
    rounds = 0

    async def note(_: Sequence[Message]) -> None:
        heard.append(rounds)

    here.node.events.before_receive = note
    here.node.mesh.set_peers({f"peer{n}": PeerTarget("nowhere:1") for n in range(8)})
    channels = [await here.enter(hello_of(f"peer{n}")) for n in range(8)]
    async with trio.open_nursery() as nursery:
        for n, channel in enumerate(channels):
            message = MESSAGES.encode(large(f"peer{n}", "here", size_bytes=MEMBER_ROUND_BYTES))
            nursery.start_soon(partial(channel.send, FrameKind.MESSAGE, message))
        while len(heard) < len(channels):
            rounds += 1
            await trio.lowlevel.checkpoint()
    assert len(set(heard)) == len(channels)


@pytest.mark.release
@pytest.mark.parametrize("guests", [0, 3])
async def test_unfinished_frames_of_strangers_are_bounded(
    autojump_clock: MockClock, here: Here, guests: int
) -> None:
    """The bound covers all strangers together. The one that has sent most is dropped first."""
    book = AddressBook("here", here.node.mesh.set_peers)
    for n in range(guests):
        book.add_guest(f"stranger{n}", "nowhere:1")
    largest = bytes(MAX_FRAME_BYTES - 1)
    begun = header(FrameKind.MESSAGE, largest) + largest[: MAX_UNFINISHED_BYTES // 3 + 1]
    for n in range(3):
        hello = encode(hello_of(f"stranger{n}"))
        await here.dial(header(FrameKind.HANDSHAKE, hello) + hello + begun)
    await eventually(lambda: len(here.reasons("stranger_cut")) == 1)
    assert here.connection_count == 2


async def test_small_messages_of_strangers_take_turns(
    autojump_clock: MockClock, here: Here
) -> None:
    with counted_rounds() as rounds:

        async def note(messages: Sequence[Message]) -> None:
            for _ in messages:
                rounds.note()

        here.node.events.before_receive = note
        for n in range(8):
            hello, body = encode(hello_of(f"s{n}")), MESSAGES.encode(small(f"s{n}", "here"))
            many = (header(FrameKind.MESSAGE, body) + body) * 10 * MAX_BATCH_FRAMES
            await here.dial(header(FrameKind.HANDSHAKE, hello) + hello + many)
        await eventually(lambda: rounds.done.total() == 80 * MAX_BATCH_FRAMES)
    assert rounds.most == MAX_BATCH_FRAMES
