"""What a beacon's frames cost, whatever is in them (RFC 6455, 5.2).

A message may come in any number of frames, empty ones too, and each costs the event loop as much as
an event does. trio-websocket counts only the bytes of messages, so the frames are counted here,
between the connection and it.
"""

from __future__ import annotations

from typing import Any

import trio
from trio.abc import Stream

from nefia.base.clock import NodeClock
from nefia.base.fairness import YieldBudget

FRAMES_PER_EVENT = 8
"""How many frames may come in place of one event, without being slowed down."""
MAX_FRAMES_PER_MESSAGE = 1024
FRAME_COST_BYTES = 512
"""What a frame, a read and an event each count in the allowance of all beacons."""
BURST_SECONDS = 2.0
"""So much of the rate may come at once."""

_END_OF_REQUEST = b"\r\n\r\n"
_FINAL = 0x80
_CONTROL = 0x08
_MASKED = 0x80
_LENGTH_BYTES = {126: 2, 127: 8}
_MASK_BYTES = 4


class TokenBucket:
    """How fast a connection may send: a token bucket.

    `per_second` events on average, `BURST_SECONDS` worth of them at once.
    """

    def __init__(self, per_second: float, now: float) -> None:
        self._interval = 1 / per_second
        self._earliest = now - BURST_SECONDS
        """When the next event would be due if all came at the rate; it lags behind by the burst."""

    def reserve(self, now: float, count: int = 1) -> float:
        """From when on what has come may be looked at: an event, or `count` of them."""
        self._earliest = max(self._earliest, now - BURST_SECONDS) + count * self._interval
        return max(self._earliest, now)


class FrameCounter:
    """How many frames begin in what a client sends behind the request that opens its connection."""

    def __init__(self) -> None:
        self.parts = 0
        """Frames of the message that has not ended yet."""
        self._begun = False
        self._rest = b""
        """The beginning of a header, or the end of what may be the request's."""
        self._payload_bytes = 0
        """Of the last frame, still to come."""

    def feed(self, data: bytes | bytearray) -> int:
        data = self._rest + data
        if not self._begun:
            request, end, data = data.partition(_END_OF_REQUEST)
            self._begun = bool(end)
            if not end:
                self._rest = request[1 - len(_END_OF_REQUEST) :]
                return 0
        position, count = self._payload_bytes, 0
        while (end_of_frame := self._frame(data, position)) is not None:
            position, count = end_of_frame, count + 1
        self._rest = data[position:]
        self._payload_bytes = max(position - len(data), 0)
        return count

    def _frame(self, data: bytes, start: int) -> int | None:
        """Where the frame ends whose header is at `start`; None if that is not whole."""
        if len(data) < start + 2:
            return None
        first, second = data[start], data[start + 1]
        length, begin = second & ~_MASKED, start + 2
        if extended := _LENGTH_BYTES.get(length):
            length = int.from_bytes(data[begin : begin + extended], "big")
            begin += extended
        begin += _MASK_BYTES if second & _MASKED else 0
        if len(data) < begin:
            return None
        if not first & _CONTROL:
            self.parts = 0 if first & _FINAL else self.parts + 1
        return begin + length


class RateLimitedStream(Stream):
    """A beacon's connection, read no faster than its frames may come.

    `budget` are those of all connections. A message in too many frames breaks the connection.
    """

    def __init__(
        self, stream: Stream, clock: NodeClock, bucket: TokenBucket, budget: YieldBudget
    ) -> None:
        self._stream = stream
        self._clock = clock
        self._bucket = bucket
        self._budget = budget
        self._counter = FrameCounter()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data = await self._stream.receive_some(max_bytes)
        count = self._counter.feed(data)
        if self._counter.parts > MAX_FRAMES_PER_MESSAGE:
            raise trio.BrokenResourceError(f"a message in over {MAX_FRAMES_PER_MESSAGE} frames")
        now = self._clock.now()
        due = self._bucket.reserve(now, count)
        if due > now:
            await self._clock.sleep_until(due)
        await self._budget.spend(FRAME_COST_BYTES * (1 + count))
        return data

    async def send_all(self, data: Any) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()
