"""Snapshot transfers: flow control, refusals, and peers that stall, lie or send garbage."""

from collections.abc import Awaitable, Callable

import pytest
import trio
from attrs import evolve
from trio.testing import MockClock

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import DataDamaged, NefiaError, NotLeader, PeerUnreachable
from nefia.net import transfer
from nefia.net.channel import MAX_FRAME_BYTES, Channel, Disconnected, FrameKind
from nefia.net.handshake import SNAPSHOT, encode
from nefia.net.interfaces import SnapshotSink
from tests.net.net_driver import TIMEOUT_SECONDS, Meshes
from tests.waiting import eventually

DATA = bytes(range(256)) * 400
BLOCK_BYTES = 10_000


class Sink:
    """A `SnapshotSink` that keeps the data, and can be slow or refuse it at the end."""

    def __init__(self, staged: bytes = b"", total_bytes: int = len(DATA)) -> None:
        self.data = bytearray(staged)
        self.staged_bytes = len(staged)
        self.total_bytes = total_bytes
        self.finishing: Callable[[], Awaitable[object]] = trio.lowlevel.checkpoint
        self.pause_seconds = 0.0
        self.finished = False

    async def add(self, data: bytes) -> None:
        await trio.sleep(self.pause_seconds)
        self.data += data
        self.staged_bytes = len(self.data)
        if len(self.data) > self.total_bytes:
            raise DataDamaged("too much")

    async def finish(self) -> None:
        await self.finishing()
        self.finished = True


class Pair:
    """`leader` sends `DATA` to `follower`, which stores it in `sink`."""

    def __init__(self, meshes: Meshes) -> None:
        self.net = meshes.net
        self.leader, self.follower = meshes.nodes("leader", "follower")
        self.sink = Sink()
        self.offers: list[tuple[str, bytes]] = []
        self.reads: list[int] = []
        self.follower.events.accept = self.accept

    async def accept(self, peer: str, offer: bytes) -> SnapshotSink:
        await trio.lowlevel.checkpoint()
        self.offers.append((peer, offer))
        return self.sink

    async def read(self, offset: int, size_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        self.reads.append(offset)
        return DATA[offset : offset + size_bytes]

    async def send(self) -> None:
        await self.leader.mesh.send_snapshot("follower", b"offer", len(DATA), self.read)


@pytest.fixture
async def pair(meshes: Meshes, monkeypatch: pytest.MonkeyPatch) -> Pair:
    monkeypatch.setattr(transfer, "BLOCK_BYTES", BLOCK_BYTES)
    monkeypatch.setattr(transfer, "WINDOW_BYTES", 3 * BLOCK_BYTES)
    pair = Pair(meshes)
    await meshes.start(pair.leader, pair.follower)
    pair.leader.knows(pair.follower)
    pair.follower.knows(pair.leader)
    return pair


async def test_the_data_arrive(pair: Pair, autojump_clock: MockClock) -> None:
    await pair.send()
    assert pair.offers == [("leader", b"offer")]
    assert bytes(pair.sink.data) == DATA
    assert pair.sink.finished


async def test_it_resumes_at_the_followers_offset(pair: Pair, autojump_clock: MockClock) -> None:
    pair.sink = Sink(DATA[:70_001])
    await pair.send()
    assert pair.reads[0] == 70_001
    assert bytes(pair.sink.data) == DATA


async def test_data_that_is_already_there_is_not_sent(
    pair: Pair, autojump_clock: MockClock
) -> None:
    pair.sink = Sink(DATA)
    await pair.send()
    assert pair.reads == []
    assert pair.sink.finished


async def test_no_more_than_a_window_is_in_flight(pair: Pair, autojump_clock: MockClock) -> None:
    pair.sink.pause_seconds = 1.0
    with trio.move_on_after(0.5):
        await pair.send()
    assert max(pair.reads) < 3 * BLOCK_BYTES


@pytest.mark.release
async def test_a_slow_finish_is_no_timeout(pair: Pair, autojump_clock: MockClock) -> None:
    async def take_long() -> None:
        await trio.sleep(10 * TIMEOUT_SECONDS)

    pair.sink.finishing = take_long
    await pair.send()
    assert pair.sink.finished


@pytest.mark.parametrize("at_once", [True, False])
async def test_a_refusal_is_reported(pair: Pair, autojump_clock: MockClock, at_once: bool) -> None:
    async def refuse(*_: object) -> SnapshotSink:
        await trio.lowlevel.checkpoint()
        raise NotLeader("not you") if at_once else DataDamaged("spoilt")

    if at_once:
        pair.follower.events.accept = refuse
    else:
        pair.sink.finishing = refuse
    with pytest.raises(NotLeader if at_once else DataDamaged):
        await pair.send()


async def test_a_frozen_follower_is_noticed(pair: Pair, autojump_clock: MockClock) -> None:
    pair.sink.pause_seconds = 5 * TIMEOUT_SECONDS
    began = trio.current_time()
    with pytest.raises(PeerUnreachable, match="timed out"):
        await pair.send()
    assert trio.current_time() - began < 2 * TIMEOUT_SECONDS


@pytest.mark.release
async def test_a_network_partition_is_noticed(
    pair: Pair, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    pair.sink.pause_seconds = 0.1
    nursery.start_soon(_after, 0.3, lambda: pair.net.cut("leader", "follower"))
    with pytest.raises(PeerUnreachable):
        await pair.send()
    pair.net.heal()
    await trio.sleep(3 * TIMEOUT_SECONDS)
    pair.sink = Sink(bytes(pair.sink.data))
    await pair.send()
    assert bytes(pair.sink.data) == DATA


async def _after(seconds: float, act: Callable[[], object]) -> None:
    await trio.sleep(seconds)
    act()


async def test_data_that_end_too_soon_are_an_error(pair: Pair, autojump_clock: MockClock) -> None:
    async def nothing(offset: int, size_bytes: int) -> bytes:
        await trio.lowlevel.checkpoint()
        return b""

    with pytest.raises(PeerUnreachable, match="is truncated"):
        await pair.leader.mesh.send_snapshot("follower", b"offer", len(DATA), nothing)


async def test_an_unknown_peer_is_an_error(pair: Pair, autojump_clock: MockClock) -> None:
    with pytest.raises(PeerUnreachable, match="no address"):
        await pair.leader.mesh.send_snapshot("stranger", b"offer", 1, pair.read)


@pytest.mark.release
async def test_a_new_one_ends_the_old(
    pair: Pair, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    """One at a time is taken in: the leader has restarted it, or there is another."""
    pair.sink.pause_seconds = 1.0
    ended: list[NefiaError] = []

    async def first() -> None:
        try:
            await pair.send()
        except NefiaError as error:
            ended.append(error)

    nursery.start_soon(first)
    await eventually(lambda: pair.sink.data)
    pair.sink = Sink()
    await pair.send()
    await eventually(lambda: ended)
    assert bytes(pair.sink.data) == DATA


# Untrusted senders.


async def outsider(pair: Pair) -> Channel:
    stream = await pair.net.of("leader").dial("follower:9700")
    channel = Channel(stream, TrioNodeClock(), MAX_FRAME_BYTES)
    await channel.send(FrameKind.HANDSHAKE, encode(pair.leader.hello(SNAPSHOT)))
    await channel.receive_one()
    return channel


@pytest.mark.release
async def test_a_stranger_does_not_end_the_transfer_of_a_peer(
    pair: Pair, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    pair.sink.pause_seconds = 0.1
    nursery.start_soon(pair.send)
    await eventually(lambda: pair.sink.data)
    stream = await pair.net.of("removed").dial("follower:9700")
    channel = Channel(stream, TrioNodeClock(), MAX_FRAME_BYTES)
    hello = evolve(pair.leader.hello(SNAPSHOT), node_id="removed")
    await channel.send(FrameKind.HANDSHAKE, encode(hello))
    await eventually(lambda: pair.sink.finished)
    assert pair.offers == [("leader", b"offer")]
    await channel.close()


@pytest.mark.parametrize("kind", [FrameKind.DATA, FrameKind.MESSAGE, FrameKind.HANDSHAKE])
async def test_an_unexpected_frame_ends_it(
    pair: Pair, autojump_clock: MockClock, kind: FrameKind
) -> None:
    channel = await outsider(pair)
    await channel.send(kind, b"x")
    await eventually(lambda: pair.follower.events.reported("garbage"))
    await channel.close()
    channel = await outsider(pair)
    await channel.send(FrameKind.REQUEST, b"offer")
    await channel.receive_one()
    await channel.send(FrameKind.GOODBYE if kind is FrameKind.DATA else kind, b"x")
    await eventually(lambda: len(pair.follower.events.reported("garbage")) == 2)
    await channel.close()


async def test_more_than_was_offered_is_refused(pair: Pair, autojump_clock: MockClock) -> None:
    channel = await outsider(pair)
    await channel.send(FrameKind.REQUEST, b"offer")
    await channel.receive_one()
    await channel.send(FrameKind.DATA, DATA + b"x")
    answer = await channel.receive_one()
    assert b"data_damaged" in answer.body
    await channel.close()


async def test_a_silent_sender_is_disconnected(pair: Pair, autojump_clock: MockClock) -> None:
    channel = await outsider(pair)
    await trio.sleep(TIMEOUT_SECONDS + 1)
    with pytest.raises(Disconnected, match="closed by the other side"):
        await channel.receive_one()
    await channel.close()
