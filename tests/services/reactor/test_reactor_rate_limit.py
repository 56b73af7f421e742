"""WebSocket frames count against the rate limit, even empty ones."""

from random import Random

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair
from wsproto.frame_protocol import FrameProtocol, Opcode

from nefia.base.clock import TrioNodeClock
from nefia.base.fairness import YieldBudget
from nefia.services.reactor.rate_limit import (
    BURST_SECONDS,
    MAX_FRAMES_PER_MESSAGE,
    FrameCounter,
    RateLimitedStream,
    TokenBucket,
)

REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
EMPTY = b"\x00\x80mask"
"""An empty continuation frame."""


@pytest.mark.parametrize("seed", range(20))
def test_frames_are_counted_wherever_the_bytes_are_split(seed: int) -> None:
    """wsproto generates the frames, and serves as the reference."""
    random = Random(seed)
    frames = FrameProtocol(client=True, extensions=[])
    sent, count = bytearray(REQUEST), 0
    for _ in range(random.randrange(1, 40)):
        size = random.choice([0, 1, 125, 126, 127, 65535, 65536])
        sent += frames.send_data(random.randbytes(size), fin=random.random() < 0.5)
        sent += frames.ping(b"!")
        count += 2
    counter, found = FrameCounter(), 0
    while sent:
        size = random.choice([1, 2, 3, 7, 4096, 100_000])
        found += counter.feed(sent[:size])
        del sent[:size]
    assert found == count


async def test_a_flood_of_frames_is_slowed_down(autojump_clock: MockClock) -> None:
    mine, theirs = memory_stream_pair()
    clock = TrioNodeClock()
    limited = RateLimitedStream(theirs, clock, TokenBucket(100, clock.now()), YieldBudget(1 << 20))
    await mine.send_all(REQUEST + bytes([Opcode.TEXT]) + EMPTY[1:] + 499 * EMPTY)
    await limited.receive_some()
    assert trio.current_time() == pytest.approx(500 / 100 - BURST_SECONDS)
    await mine.send_all((MAX_FRAMES_PER_MESSAGE - 499) * EMPTY)
    with pytest.raises(trio.BrokenResourceError):
        await limited.receive_some()
