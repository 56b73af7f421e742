"""One connection: bytes fall into frames, frames are read in batches and written together.

A frame is a length (4 bytes, big-endian, of what follows), a kind (1 byte) and a body. Whatever
ends a connection, our own closing included, is a `Disconnected` with a sentence that says how;
what a peer
must not send is a `Malformed`. Both are the world's faults and are caught where the connection is
owned; everything else that comes out of a connection's tasks is a bug of ours.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable
from enum import IntEnum

import trio
from attrs import frozen
from trio.abc import Stream

from nefia.base.clock import NodeClock
from nefia.base.streams import PeerCertificate, certificate_of, receive, send_now
from nefia.state.codec import Malformed

MAX_FRAME_BYTES = 8 * 1024 * 1024
"""Kind and body of one frame, at most."""

MAX_HELLO_BYTES = 4 * 1024
"""The same for a peer that has not introduced itself yet, and wherever little is to be said."""

MAX_ASK_BYTES = 2 * 1024 * 1024
"""The same for a request: a line of the admin protocol, and who asks."""

MAX_WELCOME_BYTES = 256 * 1024
"""The same for the answer to a probe, which may list all members."""

TLS_PREFIX = 0x1603
"""What a TLS connection begins with (RFC 8446, 5.1): a length that is beyond every limit here."""

_HEADER = struct.Struct(">IB")
_LENGTH_BYTES = 4
FRAME_OVERHEAD_BYTES = _HEADER.size

RECEIVE_BYTES = 64 * 1024
MAX_BATCH_FRAMES = 128
"""That are received at once: `RECEIVE_BYTES` can hold 13,000 empty ones."""
MAX_QUEUE_BYTES = 16 * 1024 * 1024
MAX_QUEUE_FRAMES = 4096


class FrameKind(IntEnum):
    """What a frame is for. A number is never given to another kind."""

    HANDSHAKE = 1
    MESSAGE = 2
    """One Raft message; only from the dialling side."""
    REQUEST = 3
    ANSWER = 4
    PING = 5
    """"Do you hear me?", from the dialling side. It needs no answer of its own: see PONG."""
    PONG = 6
    """"I have heard something from you since my last pong.\""""
    GOODBYE = 7
    """The sender's process is about to end on purpose."""
    DATA = 8
    """A block of a snapshot."""


_KINDS = {int(kind): kind for kind in FrameKind}


@frozen
class Frame:
    kind: FrameKind
    body: bytes


def header(kind: FrameKind, body: bytes) -> bytes:
    """What precedes `body` on the connection."""
    assert len(body) < MAX_FRAME_BYTES, f"a body of {len(body)} bytes fits no frame"
    return _HEADER.pack(len(body) + 1, kind)


class FrameReader:
    """Bytes in, frames out. Holds at most one frame, and what the last `feed` brought beyond it.

    `max_frame_bytes` may be changed between two frames.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._buffer = bytearray()
        self._offset = 0
        """Where in `_buffer` the next frame begins; what is before it has been returned."""

    def feed(self, data: bytes | bytearray) -> None:
        self._buffer += data

    @property
    def held_bytes(self) -> int:
        return len(self._buffer) - self._offset

    def next(self) -> Frame | None:
        """The next frame, or None until more bytes come.

        Raises `Malformed` for a length beyond the limit, as soon as it is seen, and for an unknown
        kind; the reader is of no use afterwards.
        """
        start = self._offset + _LENGTH_BYTES
        if len(self._buffer) < start:
            self._forget_returned()
            return None
        length = int.from_bytes(self._buffer[self._offset : start], "big")
        end = start + length
        if length >> 16 == TLS_PREFIX and length > self.max_frame_bytes:
            raise Malformed("this is TLS, which this node does not speak (tls_enabled is false)")
        if not 1 <= length <= self.max_frame_bytes:
            raise Malformed(f"a frame of {length} bytes; 1 to {self.max_frame_bytes} are allowed")
        if len(self._buffer) < end:
            self._forget_returned()
            return None
        kind = _KINDS.get(self._buffer[start])
        if kind is None:
            raise Malformed(f"a frame of the unknown kind {self._buffer[start]}")
        with memoryview(self._buffer) as view:
            body = bytes(view[start + 1 : end])
        self._offset = end
        return Frame(kind, body)

    def clear(self) -> None:
        """Give back the memory; the reader is of no use afterwards."""
        self._buffer = bytearray()
        self._offset = 0

    def _forget_returned(self) -> None:
        """Once per batch and not once per frame, since it moves the rest of the buffer."""
        del self._buffer[: self._offset]
        self._offset = 0


# The connection.


class Disconnected(Exception):
    """The connection has ended."""


class Channel:
    """Frames over a stream. One task reads; either one task runs `write_loop`, or one sends.

    `heard_at` is when bytes last came in, on the clock's time.
    """

    def __init__(self, stream: Stream, clock: NodeClock, max_frame_bytes: int) -> None:
        self.heard_at = clock.now()
        self.on_data: Callable[[], None] = lambda: None
        """Called when bytes have come in."""
        self._stream = stream
        self._clock = clock
        self._reader = FrameReader(max_frame_bytes)
        self._queue: list[bytes] = []
        """Headers and bodies in turn, so that a body is not copied before it is written."""
        self._queue_bytes = 0
        self._posted = trio.Event()
        self._written = trio.Event()
        self._writing = False

    @property
    def certificate(self) -> PeerCertificate | None:
        """What the other side has shown, once anything has come from it."""
        return certificate_of(self._stream)

    @property
    def unfinished_bytes(self) -> int:
        """What has come of a frame whose end has not."""
        return self._reader.held_bytes

    def set_limit(self, max_frame_bytes: int) -> None:
        """For the frames that have not been received yet."""
        self._reader.max_frame_bytes = max_frame_bytes

    async def receive(self) -> list[Frame]:
        """Frames that have arrived; waits for the first. Raises `Disconnected` and `Malformed`."""
        frames = [await self.receive_one()]
        while (frame := self._reader.next()) is not None:
            frames.append(frame)
            if len(frames) == MAX_BATCH_FRAMES:
                await trio.lowlevel.checkpoint()  # the rest is there without any waiting
                break
        return frames

    async def receive_one(self) -> Frame:
        while (frame := self._reader.next()) is None:
            try:
                data = await receive(self._stream, RECEIVE_BYTES)
            except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
                raise Disconnected(_why(error)) from error
            if not data:
                raise Disconnected("closed by the other side")
            self.heard_at = self._clock.now()
            self._reader.feed(data)
            self.on_data()
        return frame

    async def send(self, kind: FrameKind, body: bytes) -> None:
        await self._send_all(header(kind, body) + body)

    def post(self, kind: FrameKind, body: bytes = b"") -> bool:
        """Send this, at once or by `write_loop`. False, and it is dropped, if too much waits."""
        size_bytes = FRAME_OVERHEAD_BYTES + len(body)
        if (
            self._queue_bytes + size_bytes > MAX_QUEUE_BYTES
            or len(self._queue) >= 2 * MAX_QUEUE_FRAMES
        ):
            return False
        frame = (header(kind, body), body)
        if not (self._queue or self._writing):
            sent_bytes = send_now(self._stream, frame)
            if sent_bytes == size_bytes:
                return True
            if sent_bytes:
                frame = (b"".join(frame)[sent_bytes:], b"")
        self._queue += frame
        self._queue_bytes += size_bytes
        self._posted.set()
        return True

    async def write_loop(self) -> None:
        """Send what is posted, all that has gathered at a time. Raises `Disconnected`."""
        while True:
            await self._posted.wait()
            self._posted = trio.Event()
            data = b"".join(self._queue)
            self._queue = []
            self._queue_bytes = 0
            self._writing = True
            await self._send_all(data)
            self._writing = False
            self._written.set()
            self._written = trio.Event()

    async def flush(self) -> None:
        """Return when all that was posted has been handed to the stream, or the channel closed."""
        while self._queue or self._writing:
            await self._written.wait()

    async def close(self) -> None:
        """At once: nothing that is queued is sent."""
        self._queue = []
        self._writing = False
        self._written.set()
        self._reader.clear()  # now, and not when Python comes to look for cycles
        await trio.aclose_forcefully(self._stream)

    async def _send_all(self, data: bytes) -> None:
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise Disconnected(_why(error)) from error


def _why(error: Exception) -> str:
    """trio's own text says only that something broke; its cause says what."""
    return str(error.__cause__ or error) or "broken"


def _forget_tracebacks(error: BaseException | None) -> None:
    """That of the error, and of all that it comes from."""
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


async def run_until_disconnected(*parts: Callable[[], Awaitable[None]]) -> Disconnected | Malformed:
    """Run the tasks of one connection until the first is cut; cancel the others; return why.

    Tracebacks stay behind: they would keep what was heard last until Python looks for cycles.
    """
    ends: list[Disconnected | Malformed] = []

    async def run(part: Callable[[], Awaitable[None]]) -> None:
        try:
            await part()
        except (Disconnected, Malformed) as end:
            _forget_tracebacks(end)
            ends.append(end)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for part in parts:
            nursery.start_soon(run, part)
    return ends[0]
