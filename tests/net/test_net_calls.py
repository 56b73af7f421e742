"""Calls between members: their results, limits and order, and what faults of the network do."""

import math
from random import Random

import msgspec
import pytest
import trio
from attrs import evolve, frozen

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import (
    NefiaError,
    NotFound,
    NotMember,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
    Permission,
    TooLarge,
)
from nefia.net import callee
from nefia.net.call import RAW, Call, UnknownCall
from nefia.net.call_wire import MAX_CALLS, OPENINGS, WINDOW_BYTES, Opening, Piece, Wire
from nefia.net.caller import BLACK_HOLE_SECONDS
from nefia.net.channel import Disconnected, FrameKind
from nefia.net.dialer import PeerBusy, reach
from nefia.net.handshake import CALLS
from nefia.net.interfaces import DialContext, PeerTarget
from nefia.net.trust import Trust
from tests.net.net_driver import ECHO, LANES, LONE, POLL, TIMEOUT_SECONDS, connect, small
from tests.tiers import mostly_for_release
from tests.waiting import eventually

pytestmark = pytest.mark.slow

MTU = 1400


async def pair(meshes, **fields):
    one, two = meshes.node("one", **fields), meshes.node("two")
    await connect(meshes.nursery, one, two)
    return one, two


def begin(node, request, seconds=20.0, call=ECHO, order=None):
    """Start a call to "two", and return the list that gets its result."""
    results = []
    node.mesh.calls.start("two", call, request, seconds, results.append, order)
    return results


class Slow:
    """Answers with the request, at once if that is `b"quick"` and otherwise when `go` is set."""

    def __init__(self, node):
        self.go, self.running = trio.Event(), 0
        node.events.answering = self

    async def __call__(self, peer, request):
        self.running += 1
        try:
            if request != b"quick":
                await self.go.wait()
            return request
        finally:
            self.running -= 1


@frozen
class Sum:
    terms: tuple[int, ...]


async def test_a_call_is_typed_and_may_fail(autojump_clock, meshes):
    def add(peer, request):
        if not request.terms:
            raise NotFound("no \x1b[2J terms", hint="give some", asker=peer)
        return sum(request.terms)

    one, two = await pair(meshes)
    call = Call(17, Sum, int, level=1, max_bytes=64)
    with pytest.raises(UnknownCall):
        await one.ask("two", Sum((1,)), call=call)
    two.mesh.calls.serve(call, add)
    assert await one.ask("two", Sum((1, 2)), call=call) == 3
    with pytest.raises(NotFound, match=r"no \ufffd\[2J terms") as failed:
        await one.ask("two", Sum(()), call=call)
    assert (failed.value.hint, failed.value.details) == ("give some", {"asker": "one"})
    with pytest.raises(TooLarge):
        await one.ask("two", Sum((1,) * 99), call=call)
    with pytest.raises(OutcomeUnknown, match="malformed") as failed:
        await one.ask("two", Sum((1,)), call=Call(17, Sum, str, level=1))
    assert failed.value.changed is False
    assert await one.ask("two", b"x" * 1_000_000) == b"answer to " + b"x" * 1_000_000


async def test_only_members_may_ask_even_on_an_open_connection(autojump_clock, meshes):
    one, two = await pair(meshes)
    await one.ask("two", b"member")
    two.mesh.set_peers({"one": PeerTarget(one.address, is_guest=True)})
    with pytest.raises(NotMember):
        await one.ask("two", b"removed", call=LONE)
    with pytest.raises(NotMember):
        await one.ask("two", bytes(100_000))
    assert two.events.requests == [("one", b"member")]


async def test_a_witness_may_be_refused(autojump_clock, meshes):
    one, two = meshes.nodes("one", "two")
    one.me = evolve(one.me, may_lead=False)
    await connect(meshes.nursery, one, two)
    call = Call(22, RAW, RAW, level=1, witness_may_ask=False)
    for node in (one, two):
        node.mesh.calls.serve(call, lambda peer, request: b"secret")
    assert await two.ask("one", b"", call=call) == b"secret"
    with pytest.raises(Permission):
        await one.ask("two", b"", call=call)


@pytest.mark.release
async def test_an_error_says_whether_the_request_was_sent(autojump_clock, meshes):
    one, two = await pair(meshes)
    Slow(two)
    with pytest.raises(PeerUnreachable, match="no address of three is known"):
        await one.ask("three", b"")
    with pytest.raises(OutcomeUnknown, match="no answer within 5 s") as failed:
        await one.ask("two", b"first")
    assert failed.value.changed == "unknown"
    meshes.net.cut("one", "two")
    await eventually(lambda: not one.lanes_up)
    with pytest.raises(PeerUnreachable, match=r"two:9700 did not answer within 5\.0 s"):
        await one.ask("two", b"unsent")
    meshes.net.heal()

    async def kill():
        await eventually(lambda: len(two.events.requests) == 2)
        meshes.kill(two)

    meshes.nursery.start_soon(kill)
    with pytest.raises(OutcomeUnknown, match="closed by the other side"):
        await one.ask("two", b"second")
    with pytest.raises(PeerUnreachable, match="nothing listens there"):
        await one.ask("two", b"unsent")
    assert [request for _, request in two.events.requests] == [b"first", b"second"]


@pytest.mark.parametrize(("max_pool", "lasting"), [(3, LANES + 1), (2, LANES)])
async def test_calls_share_one_connection_within_the_pool(
    autojump_clock, meshes, max_pool, lasting
):
    one, _ = await pair(meshes, max_pool=max_pool)
    dials = len(meshes.net.dials)
    for _ in range(30):
        await one.ask("two", b"hi")
    assert len(meshes.net.dials) == dials + 1
    await trio.sleep(3 * TIMEOUT_SECONDS)
    assert len(meshes.net.between("one", "two")) == lasting


async def test_a_large_call_delays_neither_a_small_one_nor_raft(autojump_clock, meshes):
    meshes.net.delay_seconds = 0.01
    one, two = await pair(meshes)
    await one.ask("two", b"first")
    large = begin(one, bytes(1_900_000))
    await trio.sleep(0.05)
    began = trio.current_time()
    one.mesh.send(small("one", "two"))
    await one.ask("two", b"small")
    assert trio.current_time() - began < 0.1
    assert two.events.messages
    assert not large
    await eventually(lambda: large)
    assert len(large[0]) == 1_900_010


async def test_calls_beyond_the_limit_wait_and_block_no_other_kind(autojump_clock, meshes):
    one, two = await pair(meshes)
    slow = Slow(two)
    results = [begin(one, b"slow") for _ in range(ECHO.max_running + 1)]
    with pytest.raises(PeerBusy):
        await one.ask("two", b"quick", 1.0)
    assert slow.running == ECHO.max_running
    assert await one.ask("two", b"quick", call=POLL) == b"quick"
    slow.go.set()
    await eventually(lambda: all(each == [b"slow"] for each in results))


async def test_abandoned_calls_run_on_and_still_count(autojump_clock, meshes):
    one, two = await pair(meshes)
    slow = Slow(two)
    for _ in range(16):
        with pytest.raises(OutcomeUnknown):
            await one.ask("two", b"slow", 0.1)
    with pytest.raises(Overloaded):
        await one.ask("two", b"quick")
    assert slow.running == 16
    slow.go.set()
    await trio.sleep(0.1)
    assert await one.ask("two", b"quick") == b"quick"


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("how", ["cancel", "kill", "cut"])
async def test_a_long_poll_ends_with_its_caller(autojump_clock, meshes, how):
    one, two = await pair(meshes)
    slow = Slow(two)
    cancel = one.mesh.calls.start("two", POLL, b"", 600, lambda _: None)
    await trio.sleep(3 * TIMEOUT_SECONDS)
    assert slow.running == 1
    if how == "cancel":
        cancel()
    elif how == "kill":
        meshes.kill(one)
    else:
        meshes.net.cut("one", "two")
    await trio.sleep(TIMEOUT_SECONDS + 0.1 if how == "cut" else 0.01)
    assert slow.running == 0


async def test_a_revocation_ends_running_calls(autojump_clock, meshes, monkeypatch):
    one, two = await pair(meshes)
    slow = Slow(two)
    result = begin(one, b"slow")
    await eventually(lambda: slow.running)
    monkeypatch.setattr(Trust, "refuse", lambda *_: PeerUnreachable("revoked"))
    two.mesh.apply_trust()
    await trio.sleep(0.01)
    assert slow.running == 0
    assert isinstance(result[0], OutcomeUnknown)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("cut_seconds", "both"), [(0.7, True), (0.7, False), (1.5, True), (1.5, False), (3.1, True)]
)
async def test_after_a_cut_calls_continue_at_once_in_order_and_only_once(
    autojump_clock, meshes, cut_seconds, both
):
    meshes.net.backs_off, meshes.net.delay_seconds = True, 0.001
    one, two = await pair(meshes)
    performed = []
    call = Call(41, RAW, RAW, level=4, max_bytes=99_999, max_running=99)
    two.mesh.calls.serve(call, lambda peer, request: performed.append(request) or request)
    slow = Slow(two)
    running = begin(one, b"slow")
    await trio.sleep(1.9)
    meshes.net.cut("two", "one", both)
    requests = [bytes([n]) * (40_000 if n % 3 == 0 else 9) for n in range(10)]
    results = [begin(one, request, call=call, order="client") for request in requests]
    slow.go.set()
    await trio.sleep(cut_seconds)
    meshes.net.heal()
    await trio.sleep(0.2)
    assert results == [[request] for request in requests]
    assert performed == requests
    assert (running, len(two.events.requests)) == ([b"slow"], 1)


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("way", ["outgoing", "incoming"])
async def test_a_stall_of_one_connection_fails_no_call(autojump_clock, meshes, way):
    one, two = await pair(meshes)
    request = bytes(9 * MTU)
    for _ in range(2):
        await one.ask("two", b"first")
        pipe = getattr(meshes.net.between("one", "two")[-1], way)
        pipe.arriving.append((math.inf, 0))  # Nothing overtakes a lost packet.
        assert await one.ask("two", request) == b"answer to " + request
        await trio.sleep(BLACK_HOLE_SECONDS)
    assert two.events.requests.count(("one", request)) == 2


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("large", ["request", "answer"])
async def test_a_black_hole_fails_only_the_large_call(autojump_clock, meshes, large):
    one, two = await pair(meshes)

    async def answer(peer, request):
        return bytes(9 * MTU) if request == b"large" else b"small"

    two.events.answering = answer
    await one.ask("two", b"first")
    meshes.net.set_mtu("one", "two", MTU)
    lost = begin(one, b"large" if large == "answer" else bytes(9 * MTU))
    await trio.sleep(0.01)
    assert await one.ask("two", b"behind", 3.1) == b"small"
    assert await one.ask("two", b"later", 0.1) == b"small"
    assert isinstance(lost[0], OutcomeUnknown)
    assert "suspect the MTU" in lost[0].message
    assert one.events.failed_connects


async def test_a_call_that_is_alone_blocks_nothing(autojump_clock, meshes):
    one, _ = await pair(meshes)
    meshes.net.set_mtu("one", "two", MTU)

    async def probe():
        with pytest.raises(OutcomeUnknown, match="no answer within 3 s"):
            await one.ask("two", bytes(9 * MTU), 3.0, LONE)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(probe)
        await trio.sleep(0.1)
        await one.ask("two", b"small", 0.1)
    assert len(meshes.net.between("one", "two")) == LANES + 1


@pytest.mark.parametrize("seed", mostly_for_release(range(8), landing=1))
async def test_random_faults_neither_repeat_nor_reorder_nor_leak(autojump_clock, meshes, seed):
    random, net = Random(seed), meshes.net
    net.backs_off, net.delay_seconds, net.jitter_seconds = True, 0.001, 0.004
    one, two = await pair(meshes)
    performed, results = [], []
    call = Call(41, RAW, RAW, level=4, changes=True, max_bytes=99_999)

    def perform(peer, request):
        performed.append(int.from_bytes(request[:2]))
        return request[:2] * random.choice([1, 20_000])

    two.mesh.calls.serve(call, perform)
    faults = [
        lambda: net.cut(*random.sample(["one", "two"], 2), random.random() < 0.5),
        lambda: net.set_mtu("one", "two", random.choice([MTU, math.inf, math.inf])),
        lambda: net.reset("one", "two"),
        *[net.heal] * 3,
    ]
    for number in range(200):
        request = number.to_bytes(2) * random.choice([1, 1, 20_000])
        results.append(begin(one, request, random.choice([0.3, 5.0]), call, "client"))
        if random.random() < 0.2:
            random.choice(faults)()
        await trio.sleep(random.choice([0, 0.01, 0.4]))
    net.heal()
    net.set_mtu("one", "two", math.inf)
    await trio.sleep(3 * TIMEOUT_SECONDS)
    assert performed == sorted(set(performed))
    for number, [result] in enumerate(results):
        if not isinstance(result, NefiaError):
            assert (number in performed, int.from_bytes(result[:2])) == (True, number)
        elif result.changed is False:
            assert number not in performed
    assert performed
    assert not +two.mesh._callee._running
    assert not two.mesh._callee._held_bytes


# Lying members.


async def open_raw(one, opening=None):
    context = DialContext(
        clock=TrioNodeClock(), network=one.network, local=lambda: one.me, trust=Trust
    )
    channel, _ = await reach(context, "two:9700", one.hello(CALLS), math.inf)
    await channel.send(FrameKind.REQUEST, OPENINGS.encode(opening or Opening(9, 9, [], False)))
    return channel


async def send(channel, *pieces):
    for piece in pieces:
        await channel.send(FrameKind.PIECE, msgspec.msgpack.encode(piece))


async def drain(channel):
    received_bytes = 0
    with trio.move_on_after(1.0):
        while True:
            received_bytes += len((await channel.receive_one()).body)
    return received_bytes


@pytest.mark.landing(first=4)
@pytest.mark.parametrize(
    "pieces",
    [
        ["junk"],
        [Piece(1, [])],
        [Piece(0, [], 1, ECHO.number, b"", ECHO.max_bytes + 1)],
        [Piece(0, [], 1, ECHO.number, b"a", 1), Piece(0, [], 1, ECHO.number, b"b", 1)],
        [Piece(0, [], n + 1, 99) for n in range(MAX_CALLS + 1)],
    ],
    ids=["junk", "false confirmation", "too large", "endless", "too many"],
)
async def test_a_caller_that_breaks_the_rules_is_disconnected(autojump_clock, meshes, pieces):
    one, two = await pair(meshes)
    channel = await open_raw(one)
    with pytest.raises(Disconnected):  # noqa: PT012 - either may notice it
        await send(channel, *pieces)
        await drain(channel)
    assert two.mesh.garbage.connections == 1
    assert await one.ask("two", b"hi") == b"answer to hi"


async def test_unread_answers_are_bounded(autojump_clock, meshes, monkeypatch):
    monkeypatch.setattr(callee, "MAX_HELD_BYTES", 3_000_000)
    one, two = await pair(meshes)
    two.mesh.calls.serve(ECHO, lambda peer, request: bytes(1_000_000))
    channel = await open_raw(one)
    await send(channel, *[Piece(0, [], n + 1, ECHO.number) for n in range(50)])
    assert await drain(channel) < 1.1 * WINDOW_BYTES
    assert two.mesh._callee._held_bytes["one"] == 3_000_000
    await channel.close()
    await eventually(lambda: not two.mesh._callee._held_bytes)


@pytest.mark.parametrize("opening", [Opening(8, 8, [], False), Opening(10, 3, [1], False)])
async def test_a_late_connection_or_an_ended_session_performs_nothing(
    autojump_clock, meshes, opening
):
    one, two = await pair(meshes)
    await drain(await open_raw(one))
    channel = await open_raw(one, opening)
    with pytest.raises(Disconnected):  # noqa: PT012 - either may notice it
        await send(channel, Piece(0, [], 1, ECHO.number))
        await drain(channel)
    assert not two.events.requests


@pytest.mark.parametrize(
    ("tag", "data", "left_bytes"),
    [(0, b"", ECHO.max_bytes + 1), (1, b"[]", 0), (1, b'{"code":1}', 0), (77, b"", 0)],
)
async def test_a_lying_answer_is_an_unknown_outcome(
    autojump_clock, meshes, monkeypatch, tag, data, left_bytes
):
    one, _ = await pair(meshes)
    honest = Wire.send

    def lie(wire, call_id, its_tag, its_data, order):
        if its_tag == ECHO.number:
            return honest(wire, call_id, its_tag, its_data, order)
        return wire._post_piece(call_id, tag, data, left_bytes)

    with monkeypatch.context() as patch:
        patch.setattr(Wire, "send", lie)
        with pytest.raises(OutcomeUnknown):
            await one.ask("two", b"hi")
    assert await one.ask("two", b"hi") == b"answer to hi"
