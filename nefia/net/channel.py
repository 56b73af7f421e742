"""One connection, as a sequence of frames that are read and written in batches.

A frame is a length (4 bytes, big-endian, of what follows), a kind (1 byte) and a body. Every end of
a connection, including a local close, raises `Disconnected` with the reason. Input that a peer must
not send raises `Malformed`. The owner of the connection catches both. Any other exception from a
connection's tasks is a bug.
"""

import struct
from collections.abc import Awaitable, Callable
from enum import IntEnum

import trio
from msgspec import Struct
from trio.abc import Stream

from nefia.base.clock import NodeClock
from nefia.base.streams import (
    DatagramPath,
    PeerCertificate,
    certificate_of,
    datagram_path,
    receive,
    send_now,
)
from nefia.net import congestion
from nefia.state.codec import Malformed

MAX_FRAME_BYTES = 8 * 1024 * 1024
"""The limit on the kind and body of one frame."""

MAX_HELLO_BYTES = 4 * 1024
"""The frame limit before the handshake, and wherever frames are always small."""

MAX_ASK_BYTES = 2 * 1024 * 1024
"""The frame limit for a request, which is a line of the admin protocol and its caller."""

MAX_WELCOME_BYTES = 256 * 1024
"""The frame limit for the answer to a probe, which may list all members."""

TLS_PREFIX = 0x1603
"""The first bytes of a TLS connection (RFC 8446, 5.1). As a length they exceed every limit here."""

_HEADER = struct.Struct(">IB")
_LENGTH_BYTES = 4
FRAME_OVERHEAD_BYTES = _HEADER.size

TERM_BYTES = 8

RECEIVE_BYTES = 64 * 1024
MAX_BATCH_FRAMES = 128
"""The limit on the frames of one batch. `RECEIVE_BYTES` alone could hold 13,000 empty ones."""
MAX_QUEUE_BYTES = 16 * 1024 * 1024
MAX_QUEUE_FRAMES = 4096


class FrameKind(IntEnum):
    """The kind of a frame. A number is never reused for another kind."""

    HANDSHAKE = 1
    MESSAGE = 2
    """One Raft message. Only the dialling side sends these."""
    REQUEST = 3
    ANSWER = 4
    PING = 5
    """Keeps an idle lane alive. The dialling side sends it, and each batch gets one answer."""
    PONG = 6
    """Answers a ping or a message of an earlier term, or says that other data arrives while the
    pings are held up. Its body is the sender's term in `TERM_BYTES`."""
    GOODBYE = 7
    """Says that the sender's process is about to exit on purpose."""
    DATA = 8
    """A block of a snapshot."""
    KEY = 9
    """The key for the dialling side's datagrams (`datagram_keys`), from feature level 4."""
    NOTE = 10
    """A few bytes from the dialling side, which get no answer. It needs feature level 4."""
    PIECE = 11
    """A part of a call or of its answer (`call_wire`), from feature level 4."""


_KINDS = {int(kind): kind for kind in FrameKind}


class Frame(Struct, frozen=True):
    kind: FrameKind
    body: bytes


def header(kind: FrameKind, body: bytes) -> bytes:
    """Return the header of the frame for `body`."""
    assert len(body) < MAX_FRAME_BYTES, f"a body of {len(body)} bytes fits no frame"
    return _HEADER.pack(len(body) + 1, kind)


class FrameReader:
    """Splits bytes into frames. It buffers at most one frame plus the last `feed`.

    `max_frame_bytes` may be changed between two frames.
    """

    def __init__(self, max_frame_bytes: int) -> None:
        self.max_frame_bytes = max_frame_bytes
        self._buffer = bytearray()
        self._offset = 0
        """The start of the next frame in `_buffer`. The bytes before it have been returned."""

    def feed(self, data: bytes | bytearray) -> None:
        self._buffer += data

    @property
    def held_bytes(self) -> int:
        return len(self._buffer) - self._offset

    def next(self) -> Frame | None:
        """Return the next frame, or None if more bytes are needed.

        Raises `Malformed` for an unknown kind, and for an excessive length as soon as it is seen.
        The reader is unusable afterwards.
        """
        if not self._buffer:
            return None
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
        """Free the buffer. The reader is unusable afterwards."""
        self._buffer = bytearray()
        self._offset = 0

    def _forget_returned(self) -> None:
        """Drop the returned bytes. This moves the rest of the buffer, so it runs once a batch."""
        del self._buffer[: self._offset]
        self._offset = 0


# The connection.


class Disconnected(Exception):
    """The connection has ended."""


class Channel:
    """Frames over a stream. One task reads, and one task either sends or runs `write_loop`."""

    def __init__(self, stream: Stream, clock: NodeClock, max_frame_bytes: int) -> None:
        self.heard_at = clock.now()
        """When bytes last arrived, on the node's clock."""
        self.on_data: Callable[[], None] = lambda: None
        """Called whenever bytes arrive."""
        self._stream = stream
        self._clock = clock
        self._reader = FrameReader(max_frame_bytes)
        self._queue: list[bytes] = []
        self._queue_bytes = 0
        self._posted = trio.Event()
        self._written = trio.Event()
        self._writing = False
        self._writing_bytes = 0

    @property
    def certificate(self) -> PeerCertificate | None:
        """The other side's certificate. It is known once any data has arrived."""
        return certificate_of(self._stream)

    @property
    def unfinished_bytes(self) -> int:
        """The buffered bytes of an incomplete frame."""
        return self._reader.held_bytes

    def undelivered_bytes(self) -> int:
        """Return how much is queued here, or in the kernel, or under way."""
        return (
            self._queue_bytes + self._writing_bytes + congestion.unacknowledged_bytes(self._stream)
        )

    def queue_seconds(self) -> float:
        """Return how long the latest packets and their acknowledgements have waited on the way."""
        return congestion.queue_seconds(self._stream)

    def prepare_for_bulk(self) -> None:
        """Keep large frames from delaying other connections' packets. Both ends call it."""
        congestion.use_bbr(self._stream)
        congestion.limit_window(self._stream)

    def datagram_path(self) -> DatagramPath | None:
        return datagram_path(self._stream)

    def set_limit(self, max_frame_bytes: int) -> None:
        """Set the size limit for the frames that have not been received yet."""
        self._reader.max_frame_bytes = max_frame_bytes

    async def receive(self) -> list[Frame]:
        """Wait for a frame, and return all that have arrived. Raises Disconnected and Malformed."""
        frames = [await self.receive_one()]
        while (frame := self._reader.next()) is not None:
            frames.append(frame)
            if len(frames) == MAX_BATCH_FRAMES:
                await trio.lowlevel.checkpoint()  # The next call would not yield otherwise.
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
        """Send a frame now, or queue it for `write_loop`. Return False if the queue is full."""
        size_bytes = FRAME_OVERHEAD_BYTES + len(body)
        if self._queue_bytes + size_bytes > MAX_QUEUE_BYTES or len(self._queue) >= MAX_QUEUE_FRAMES:
            return False
        frame = header(kind, body) + body
        if not (self._queue or self._writing):
            if (rest := send_now(self._stream, frame)) is None:
                return True
            frame = rest
        self._queue.append(frame)
        self._queue_bytes += size_bytes
        self._posted.set()
        return True

    async def write_loop(self) -> None:
        """Write the queued frames in batches. Raises Disconnected."""
        while True:
            await self._posted.wait()
            self._posted = trio.Event()
            data = b"".join(self._queue)
            self._queue = []
            self._queue_bytes = 0
            self._writing = True
            self._writing_bytes = len(data)
            await self._send_all(data)
            self._writing = False
            self._writing_bytes = 0
            self._written.set()
            self._written = trio.Event()

    async def flush(self) -> None:
        """Wait until all queued frames are written, or the channel is closed."""
        while self._queue or self._writing:
            await self._written.wait()

    async def close(self) -> None:
        """Close at once, and drop the queued frames."""
        self._queue = []
        self._writing = False
        self._written.set()
        self._reader.clear()  # Do not wait for the cycle collector.
        await trio.aclose_forcefully(self._stream)

    async def _send_all(self, data: bytes) -> None:
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise Disconnected(_why(error)) from error


def _why(error: Exception) -> str:
    """Describe the error's cause. Trio's own message says only that the stream broke."""
    return str(error.__cause__ or error) or "broken"


def _forget_tracebacks(error: BaseException | None) -> None:
    """Clear the tracebacks of `error` and of its causes."""
    while error is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__


async def run_until_disconnected(*parts: Callable[[], Awaitable[None]]) -> Disconnected | Malformed:
    """Run a connection's tasks until one fails, cancel the others, and return the failure.

    Its traceback is cleared, because it would keep the last frames alive until the cycle collector
    runs.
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
