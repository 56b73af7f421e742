"""Limits the rate of a beacon's events and WebSocket frames (RFC 6455, 5.2).

A message may come in any number of frames, even empty ones, and each costs the event loop as much
as an event does. trio-websocket counts only the bytes of messages, so the frames are counted here,
between it and the socket.
"""

from typing import Any

import trio
from trio.abc import Stream

from nefia.base.clock import NodeClock
from nefia.base.fairness import YieldBudget

FRAMES_PER_EVENT = 8
"""The rate limit for frames is this many times that for events."""
MAX_FRAMES_PER_MESSAGE = 1024
FRAME_COST_BYTES = 512
"""What each frame, read and event costs in the `YieldBudget` that all beacons share."""
BURST_SECONDS = 2.0
"""A burst may use up this many seconds of the rate at once."""

_END_OF_REQUEST = b"\r\n\r\n"
_FINAL = 0x80
_CONTROL = 0x08
_MASKED = 0x80
_LENGTH_BYTES = {126: 2, 127: 8}
_MASK_BYTES = 4


class TokenBucket:
    """Allows `per_second` items on average, and `BURST_SECONDS` worth of them at once."""

    def __init__(self, per_second: float, now: float) -> None:
        self._interval = 1 / per_second
        self._earliest = now - BURST_SECONDS
        """When the last item was due at the steady rate. It lags by at most the burst."""

    def reserve(self, now: float, count: int = 1) -> float:
        """Take `count` tokens, and return the time from which the items may be processed."""
        self._earliest = max(self._earliest, now - BURST_SECONDS) + count * self._interval
        return max(self._earliest, now)


class FrameCounter:
    """Counts the frames in the bytes that a client sends after its HTTP request."""

    def __init__(self) -> None:
        self.parts = 0
        """The number of frames of the current, unfinished message."""
        self._begun = False
        """True once the HTTP request has ended, and frames follow."""
        self._rest = b""
        """An incomplete frame header, or the bytes that may begin the end of the request."""
        self._payload_bytes = 0
        """How much of the last frame's payload is still to come."""

    def feed(self, data: bytes | bytearray) -> int:
        """Return the number of frames whose headers end in `data`."""
        data = self._rest + data
        if not self._begun:
            request, end, data = data.partition(_END_OF_REQUEST)
            self._begun = bool(end)
            if not end:
                self._rest = request[1 - len(_END_OF_REQUEST) :]
                return 0
        position = self._payload_bytes
        count = 0
        while (end_of_frame := self._frame(data, position)) is not None:
            position = end_of_frame
            count += 1
        self._rest = data[position:]
        self._payload_bytes = max(position - len(data), 0)
        return count

    def _frame(self, data: bytes, start: int) -> int | None:
        """Return the end of the frame at `start`, or None if its header is incomplete."""
        if len(data) < start + 2:
            return None
        first = data[start]
        second = data[start + 1]
        length = second & ~_MASKED
        begin = start + 2
        if extended := _LENGTH_BYTES.get(length):
            length = int.from_bytes(data[begin : begin + extended], "big")
            begin += extended
        if second & _MASKED:
            begin += _MASK_BYTES
        if len(data) < begin:
            return None
        if not first & _CONTROL:
            self.parts = 0 if first & _FINAL else self.parts + 1
        return begin + length


class RateLimitedStream(Stream):
    """A beacon's connection, read no faster than the rate limit for frames.

    All connections share `budget`. A message in too many frames breaks the connection.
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
